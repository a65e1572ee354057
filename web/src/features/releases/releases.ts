/** Loads a workload's releases, and names their verdicts. */
import { workloadPath } from "../../api/client";
import type { Key, Page, Release, Verdict, Workload } from "../../api/types";
import type { Tone } from "../../lib/phases";
import { useGet } from "../../ui/query";

export type ReleaseSummary = Pick<Release, "number" | "created_at" | "current" | "verdict" | "deployed_with" | "commit" | "secrets">;

/** Loads the retained releases, newest first. */
export const useReleases = (workload?: Key) => useGet<Page<ReleaseSummary>>(workload && `${workloadPath(workload)}/releases`, { page_size: 100, fields: "number,created_at,current,verdict,deployed_with,commit,secrets" });

export const useRelease = (workload: Key | undefined, number?: number) => useReleases(workload).data?.items.find((release) => release.number === number);

/** Returns the commit of the current release. After a failed or waiting deployment, that is not the deployment's commit. */
export function useCurrentCommit(workload?: Workload) {
  const deployment = workload?.deployment;
  const isSame = deployment?.release === workload?.release;
  const release = useRelease(isSame ? undefined : workload, workload?.release);
  return isSame ? deployment?.commit : release?.commit;
}

export interface VerdictView {
  label: string;
  tone: Tone;
  explanation: string;
  /** The time from which the verdict has applied. */
  since?: string | null;
}

export function describeVerdict({ status, at, reason, served_requests, failing_since }: Verdict, isReplaced = false): VerdictView {
  if (status === "rejected") return { label: "Rejected", tone: "bad", explanation: reason ?? "It failed", since: at };
  if (failing_since) return { label: "Failing", tone: "bad", explanation: "Its latest requests have all failed", since: failing_since };
  if (status === "unverified" && isReplaced) return { label: "Replaced", tone: "idle", explanation: "It was replaced before its watch period had ended" };
  if (status === "unverified") return { label: "Unverified", tone: "idle", explanation: "It has not passed a watch period" };
  if (served_requests) return { label: "Working", tone: "good", explanation: "It passed a watch period and served requests", since: at };
  return { label: "Working, no requests", tone: "good", explanation: "It passed a watch period, but the ingress saw no requests", since: at };
}
