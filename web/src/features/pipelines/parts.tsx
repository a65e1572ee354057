/** Small components that the pipeline pages share. */
import type { PipelineRun } from "../../api/types";
import { took } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import { StatusBadge } from "../../ui/badge";
import { useNow } from "../../ui/time";
import { withoutScheme } from "../workloads/network";
import { heldStage, pendingApproval, statusTone, wasRolledBack } from "./runs";

export function runStatusLabel(run: PipelineRun) {
  if (heldStage(run.stages)) return "Held";
  if (run.status === "waiting" && pendingApproval(run.stages)) return "Awaiting approval";
  return statusLabel(wasRolledBack(run) ? "rolled_back" : run.status);
}

export function RunBadge({ run }: { run: PipelineRun }) {
  return <StatusBadge status={run.status} tone={statusTone(run.status)} label={runStatusLabel(run)} />;
}

/** Shows a duration, which keeps counting until there is an end. */
export function Elapsed({ start, end }: { start: string; end?: string | null }) {
  const now = useNow(end ? 3_600_000 : 1000);
  return took(end ? Date.parse(end) - Date.parse(start) : Math.round((now - Date.parse(start)) / 1000) * 1000);
}

/** Links to a deployed application. The URL derives from a pushed file, so only HTTP and HTTPS become links. */
export function AppLink({ url }: { url: string }) {
  if (!/^https?:\/\//.test(url)) return url;
  return (
    <a href={url} target="_blank" rel="noreferrer" className="link wrap-anywhere">
      {withoutScheme(url)}
    </a>
  );
}
