import { Link } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Alert, Key, Page } from "../../api/types";
import { useScope } from "../../app/scope";
import { all, is } from "../../lib/filter";
import { StatusBadge, Tag } from "../../ui/badge";
import { useGet } from "../../ui/query";

const MAX_COUNT = 99;

/** Counts the firing alerts that are not silenced: those of a workload as a link, or else those of the selected scope. */
export function FiringAlerts({ workload }: { workload?: Key }) {
  const scope = useScope();
  const { project, environment } = workload ?? scope;
  const filter = all(is("state", "firing"), "NOT silenced_until:*", is("workload", workload?.workload));
  const page = useGet<Page<Pick<Alert, "id" | "severity">>>("/v1/alerts", { project, environment, filter, fields: "id,severity", page_size: MAX_COUNT }).data;
  // The API lists the most severe alert first.
  const [worst, second] = page?.items ?? [];
  if (!page || !worst) return null;
  const tone = worst.severity === "critical" ? "bad" : "warn";
  const total = `${page.items.length}${page.next_page_token ? "+" : ""}`;
  if (!workload) {
    return (
      <span className="ml-auto flex">
        <Tag tone={tone}>
          {total}
          <span className="sr-only"> firing</span>
        </Tag>
      </span>
    );
  }
  return (
    <Link to="/alerts" search={second ? { find: address(workload) } : { id: worst.id }} className="inline-flex min-h-6 items-center rounded-full hover:brightness-95">
      <StatusBadge status="firing" tone={tone} label={`${total} ${second ? "alerts" : "alert"} firing`} />
    </Link>
  );
}
