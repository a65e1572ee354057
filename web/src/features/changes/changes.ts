/** Names the states of a change, and loads the last one of a workload. */
import type { Change, Key, Page } from "../../api/types";
import type { Tone } from "../../lib/phases";
import { useGet } from "../../ui/query";

export const STATUSES: Record<Change["status"], { label: string; tone: Tone }> = {
  waiting: { label: "Waiting", tone: "busy" },
  deploying: { label: "Deploying", tone: "busy" },
  live: { label: "Live", tone: "good" },
  failing: { label: "Failing", tone: "bad" },
  failed: { label: "Failed", tone: "bad" },
  rolling_back: { label: "Rolling back", tone: "warn" },
  rolled_back: { label: "Rolled back", tone: "warn" },
  partly_rolled_back: { label: "Partly live", tone: "warn" },
  cancelled: { label: "Cancelled", tone: "idle" },
  replaced: { label: "Replaced", tone: "idle" },
  done: { label: "Done", tone: "idle" },
};

const MAX_NAMED = 3;

export function workloadNames({ workloads, workloads_more }: Pick<Change, "workloads" | "workloads_more">): string {
  const names = workloads.slice(0, MAX_NAMED).map(({ workload }) => workload);
  const more = workloads.length - names.length + workloads_more;
  return names.join(", ") + (more > 0 ? ` and ${more} more` : "");
}

type Outline = Pick<Change, "kind" | "status">;

/** Whether the last change to what a workload runs was a deploy. `changes` are its own, newest first. */
export function endsWithDeploy(changes: Outline[]): boolean {
  const last = changes.find(({ kind, status }) => kind !== "scale" && kind !== "restart" && !["waiting", "cancelled", "rolled_back"].includes(status));
  return last?.kind === "deploy" || last?.kind === "retry";
}

export const useChangeOutlines = ({ project, environment, workload }: Key) => useGet<Page<Outline>>("/v1/changes", { project, environment, workload, fields: "kind,status", page_size: 100 });
