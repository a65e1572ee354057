import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { address, type Query } from "../../api/client";
import type { Deployment } from "../../api/types";
import { humane, person } from "../../lib/format";
import { ActionButton, type ActionList } from "../../ui/action";
import { Tag } from "../../ui/badge";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { DEPLOY_ACTION } from "../new/sources";
import { VerdictBadge } from "../releases/verdict";
import { workloadLink } from "../workloads/links";
import { capitalize, pastCause } from "../events/events";
import { deploymentActions } from "./actions";
import { DeploymentBadge, deploymentLink, isRollingOut } from "./deployment";
import { changeAuthor, changeSummary } from "./history";

const releases = ({ from_release, release }: Deployment) => (from_release && from_release !== release ? `${from_release} → ${release}` : `${release}`);

/** The API reports the workload's present replica counts on every deployment, so they are shown only during a rollout. */
function details(deployment: Deployment) {
  const { ready, desired, reason, change } = deployment;
  const cause = reason?.message ?? change?.verdict?.reason;
  return capitalize([isRollingOut(deployment) && `${ready}/${desired} ready`, cause && humane(pastCause(cause) ?? "")].filter(Boolean).join(" · "));
}

/** The part of the address that all rows share, and that is therefore left out. */
type Shared = "nothing" | "workload";

function ChangeCell({ row, shared }: { row: Deployment; shared: Shared }) {
  const release = { nothing: `${address(row)}, release`, workload: "Release" }[shared];
  const [summary, note] = [changeSummary(row), [`${release} ${releases(row)}`, details(row)].filter(Boolean).join(" · ")];
  return (
    <>
      <Link {...deploymentLink(row.id)} title={`${summary}\n${note}`} className="group grid grid-cols-1 -outline-offset-2">
        <span className="flex items-center gap-x-2 max-md:flex-wrap">
          <bdi className="min-w-0 font-medium wrap-anywhere group-hover:underline md:truncate">{summary}</bdi> {shared === "workload" && row.change?.current && <Tag>Current</Tag>}
        </span>
        <span className="text-xs text-soft wrap-anywhere max-md:line-clamp-3 md:truncate">{note}</span>
      </Link>
      <span className="mt-1 flex flex-wrap items-center gap-x-2 text-xs text-soft md:hidden">
        <Result row={row} /> <bdi>{changeAuthor(row)}</bdi> <Time at={row.created_at} />
      </span>
    </>
  );
}

/** A commit can name any author, so the account that deployed it is shown too. */
function Author({ row }: { row: Deployment }) {
  const [author, actor] = [changeAuthor(row), person(row.triggered_by)];
  return (
    <span className="grid grid-cols-1 *:truncate">
      <bdi title={author}>{author}</bdi>
      {actor && actor !== author && <span title={actor} className="text-xs text-soft">via {actor}</span>}
    </span>
  );
}

/** A release can fail after its rollout, so a finished deployment shows the release's verdict. */
function Result({ row }: { row: Deployment }) {
  const verdict = row.phase === "done" && row.change?.verdict;
  return verdict ? <VerdictBadge verdict={verdict} isReplaced={!row.change?.current && row.trigger !== "scale"} /> : <DeploymentBadge deployment={row} />;
}

const historyColumns = (shared: Shared): Column<Deployment>[] => [
  { header: "Change", cell: (row) => <ChangeCell row={row} shared={shared} /> },
  { header: "By", showFrom: "md", width: "10rem", cell: (row) => <Author row={row} /> },
  { header: "Result", showFrom: "md", width: "11.5rem", cell: (row) => <Result row={row} /> },
  { header: "Started", showFrom: "md", align: "right", width: "6.5rem", cell: (row) => <Time at={row.created_at} /> },
];

export const NO_DEPLOYMENTS = (
  <EmptyState icon="deployments" title="No deployments yet" action={<ActionButton action={DEPLOY_ACTION} />}>
    Every deploy, restart, scale and rollback is listed here.
  </EmptyState>
);

/** Lists deployments, newest first. */
export function DeploymentList({ query, singleWorkload, rowActions, empty }: { query: Query; singleWorkload?: boolean; rowActions?: (row: Deployment) => ActionList; empty?: ReactNode }) {
  return (
    <List<Deployment>
      label="Deployments"
      path="/v1/deployments"
      query={{ ...query, changes: true }}
      rowKey={(row) => row.id}
      columns={historyColumns(singleWorkload ? "workload" : "nothing")}
      rowMenu={{
        name: (row) => `${address(row)} release ${row.release}`,
        actions: (row) => [
          { label: "View deployment", icon: "deployments", link: deploymentLink(row.id) },
          !singleWorkload && { label: "View workload", icon: "services", link: workloadLink(row) },
          ...(rowActions?.(row) ?? []),
          ...Object.values(deploymentActions(row)),
        ],
      }}
      empty={empty || NO_DEPLOYMENTS}
    />
  );
}
