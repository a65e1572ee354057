/** Reads the dry run of a rollback. */
import type { ActionResponse, ChangeReport, CommitInfo, Deployment, Key } from "../../api/types";
import { commitLabel } from "../deployments/commit";

/** A workload that a rollback changes. */
export interface Step {
  workload: string;
  /** The retained release that is restored. */
  target: number;
  isHeld: boolean;
  report?: ChangeReport;
}

export interface RollbackPlan {
  /** The requested workload comes first. There are no steps if its rollback is already under way. */
  steps: Step[];
  leftAlone: { workload: string; release: number; reason: string }[];
}

/** A rollout in progress is reversed instead of replaced, and ends in one of these phases. */
const REVERSED = ["rolling_back", "rolled_back", "cancelled", "failed"];

function step(workload: string, release?: number | null, deployment?: Deployment | null, report?: ChangeReport | null): Step[] {
  // A rollback that keeps settings runs under a new number, which does not exist yet.
  const target = report?.restored_from ?? release;
  return target == null ? [] : [{ workload, target, isHeld: deployment?.phase === "held", report: report ?? undefined }];
}

export function rollbackPlan({ workload }: Key, { deployment, report, others = [] }: ActionResponse): RollbackPlan {
  const release = deployment && REVERSED.includes(deployment.phase) ? deployment.from_release : deployment?.release;
  return {
    steps: [...step(workload, release, deployment, report), ...others.flatMap((other) => step(other.key.workload, other.to, other.deployment, other.report))],
    leftAlone: others.flatMap(({ key, release, left_alone: reason }) => (reason ? [{ workload: key.workload, release, reason }] : [])),
  };
}

/** Identifies the effect of a plan. It ignores the ids and times that differ between two dry runs. */
export const planDigest = ({ steps }: RollbackPlan) => JSON.stringify(steps.map(({ workload, target, report }) => [workload, target, report?.changes]));

/** Replaces the digests of two uploads with their commits. Without commits, the heading has already said that the code changes. */
export function withCommits(changes: ChangeReport["changes"], from?: CommitInfo | null, to?: CommitInfo | null): ChangeReport["changes"] {
  const label = (commit?: CommitInfo | null) => commit && `${commitLabel(commit)} ${commit.message}`;
  const commits = label(from) === label(to) ? [] : [{ field: "commit", from: label(from), to: label(to) }];
  return [...commits, ...changes.filter(({ field }) => field !== "artifact")];
}

const tomlStrings = (value?: string | null) => [...(value ?? "").matchAll(/"([^"]*)"/g)].map(([, text]) => text);

/** Returns a sentence for each secret that changes. */
export function secretChanges(changes: ChangeReport["changes"]): string[] {
  return changes.flatMap(({ field, from, to }) => {
    if (field.startsWith("secrets.")) return [`Secret \`${field.slice("secrets.".length)}\` will change from ${from} to ${to}.`];
    if (field !== "secrets") return [];
    const [before, after] = [tomlStrings(from), tomlStrings(to)];
    const added = after.filter((name) => !before.includes(name));
    const removed = before.filter((name) => !after.includes(name));
    return [...added.map((name) => `Secret \`${name}\` will be added.`), ...removed.map((name) => `Secret \`${name}\` will no longer be passed.`)];
  });
}
