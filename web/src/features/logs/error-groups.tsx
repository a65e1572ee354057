import type { ErrorGroup } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { plain } from "../../lib/ansi";
import { count } from "../../lib/format";
import { Tag } from "../../ui/badge";
import { buttonClass } from "../../ui/button";
import { CodeBlock } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { Icon } from "../../ui/icons";
import { Time } from "../../ui/time";
import { LogLink, type LogScope, useLogParameters } from "./log-scope";

/** A group's ID is the same in every environment. */
const groupKey = ({ environment, workload, id }: ErrorGroup) => `${environment}.${workload}.${id}`;

/** Keeps a file's name and directory. The trace has the full path. */
const shortLocation = (location: string) => plain(location).replace(/^\/\S+\/([^/\s]+\/[^/\s]+)/, "…/$1");

/** The exceptions of the selected range, grouped by cause. The URL names the group whose trace is shown. */
export function ErrorList({ groups, scope }: { groups: ErrorGroup[]; scope: LogScope }) {
  const [{ error }] = useLogParameters();
  const setSearch = useSetSearch();
  if (groups.length === 0) {
    return (
      <EmptyState icon="success" title="No errors in this range">
        Exceptions and error lines in the logs will appear here, grouped by their cause.
      </EmptyState>
    );
  }
  return (
    <ul aria-label="Errors" className="divide-y divide-line">
      {groups.map((group) => {
        const key = groupKey(group);
        const isOpen = key === error;
        return (
          <li key={key}>
            <button type="button" aria-expanded={isOpen} onClick={() => setSearch({ error: isOpen ? undefined : key }, true)} className="flex w-full items-start gap-2 px-4 py-3 text-left -outline-offset-2 hover:bg-subtle/60">
              <Icon name={isOpen ? "down" : "right"} className="mt-1 size-3.5 text-soft" />
              <span className="min-w-0 flex-1 space-y-0.5 wrap-anywhere">
                <span className="block">
                  <b className="mr-1">{plain(group.kind)}</b> {group.is_new && <Tag tone="bad">New</Tag>}
                </span>
                <span className="line-clamp-2 font-mono text-xs leading-5">{plain(group.message)}</span>
                <span className="block text-xs text-soft">
                  {[!scope.workload && `${group.environment}/${group.workload}`, group.location && shortLocation(group.location), `First seen in release ${group.first_release}`].filter(Boolean).join(" · ")}, <Time at={group.first_at} />
                </span>
              </span>
              <span className="shrink-0 text-right">
                <b className="block">{count(group.count, "time", "times")}</b>
                <span className="text-xs text-soft">
                  <Time at={group.last_at} />
                </span>
              </span>
            </button>
            {isOpen && (
              <div className="space-y-2 px-4 pt-1 pb-4 md:pl-9.5">
                <CodeBlock label="trace">{group.sample.map(plain).join("\n")}</CodeBlock>
                <div className="flex flex-wrap items-center gap-x-3 gap-y-2 text-xs text-soft">
                  <LogLink patch={{ view: undefined, error: undefined, around: group.sample_id }} className={buttonClass("secondary", "sm")}>
                    Show surrounding lines
                  </LogLink>
                  Latest occurrence, in release {group.last_release}
                </div>
              </div>
            )}
          </li>
        );
      })}
    </ul>
  );
}
