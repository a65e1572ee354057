/** The history of changes: one row for each push or command, which opens to its workloads. */
import { Link } from "@tanstack/react-router";
import { type ReactNode, useState } from "react";
import type { Change, ChangedWorkload, Page } from "../../api/types";
import type { Scope } from "../../app/scope";
import { humane, person } from "../../lib/format";
import { StatusBadge } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Icon } from "../../ui/icons";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { deploymentLink } from "../deployments/deployment";
import { RehearsalSummary } from "../deployments/rehearsal";
import { capitalize, pastCause } from "../events/events";
import { workloadLink } from "../workloads/links";
import { STATUSES, workloadNames } from "./changes";

const MAX_ROWS = 500;

const Status = ({ status }: Pick<Change, "status">) => <StatusBadge status={status} {...STATUSES[status]} />;

const cause = ({ reason }: ChangedWorkload) => reason && capitalize(humane(pastCause(reason.message) ?? ""));

function WorkloadRow({ change: { project, environment }, row }: { change: Change; row: ChangedWorkload }) {
  const { workload, from_release, release, deployment, details } = row;
  const releases = `release ${from_release && from_release !== release ? `${from_release} → ` : ""}${release}`;
  return (
    <li className="flex items-start justify-between gap-3 py-2">
      <div className="min-w-0 wrap-anywhere">
        <Link {...(deployment ? deploymentLink(deployment) : workloadLink({ project, environment, workload }))} className="name-link inline-block py-0.5">
          {workload}, {releases}
        </Link>
        <p className="text-xs text-soft">
          <bdi>{cause(row) ?? details.summary}</bdi>
        </p>
        {row.rehearsal && (
          <div className="mt-1 text-xs text-soft">
            Rehearsal: {row.rehearsal.result}
            <RehearsalSummary rehearsal={row.rehearsal} />
          </div>
        )}
      </div>
      <Status status={row.status} />
    </li>
  );
}

function ChangeRow({ change, showsPlace }: { change: Change; showsPlace: boolean }) {
  const { project, environment, summary, author, requested_by, created_at, workloads, workloads_more } = change;
  const failed = workloads.find((row) => row.failed);
  // A commit can name any author, so the account that deployed it is shown too.
  const account = person(requested_by);
  const by = author && `by ${author}${account && account !== author ? ` via ${account}` : ""}`;
  return (
    <li>
      <details className="group">
        <summary className="flex list-none items-start gap-2 px-4 py-2.5 -outline-offset-2 hover:bg-subtle">
          <Icon name="right" className="mt-1 size-3.5 shrink-0 text-soft group-open:rotate-90" />
          <span className="grid min-w-0 flex-1 grid-cols-1">
            <bdi className="font-medium wrap-anywhere md:truncate">{summary}</bdi>
            <span className="text-xs text-soft wrap-anywhere">
              <bdi>{[showsPlace && `${project}/${environment}`, workloadNames(change), by].filter(Boolean).join(" · ")}</bdi> · <Time at={created_at} />
            </span>
            {failed && <bdi className="line-clamp-2 text-xs text-soft wrap-anywhere group-open:hidden">{`${failed.workload}: ${cause(failed)}`}</bdi>}
          </span>
          <Status status={change.status} />
        </summary>
        <ul aria-label="Workloads of the change" className="mr-4 mb-1 ml-9.5 divide-y divide-line border-t border-line">
          {workloads.map((row) => (
            <WorkloadRow key={row.workload} change={change} row={row} />
          ))}
          {workloads_more > 0 && <li className="py-2 text-soft">And {workloads_more} more</li>}
        </ul>
      </details>
    </li>
  );
}

/** Lists the newest `size` changes. With `isExtensible`, a button loads further ones. */
export function ChangeList({ label, scope, size, isExtensible, empty }: { label: string; scope: Scope; size: number; isExtensible?: boolean; empty: ReactNode }) {
  const [limit, setLimit] = useState(size);
  const query = useGet<Page<Change>>("/v1/changes", { ...scope, page_size: limit });
  return (
    <Loaded of={query}>
      {({ items, next_page_token }) =>
        items.length === 0 ? (
          empty
        ) : (
          <>
            <ul aria-label={label} className="divide-y divide-line text-sm">
              {items.map((change) => (
                <ChangeRow key={`${change.project}/${change.environment}/${change.number}`} change={change} showsPlace={!scope.project || !scope.environment} />
              ))}
            </ul>
            {isExtensible && next_page_token && limit < MAX_ROWS && (
              <Button className="m-4" onClick={() => setLimit(Math.min(limit + size, MAX_ROWS))}>
                Show older changes
              </Button>
            )}
          </>
        )
      }
    </Loaded>
  );
}
