import type { Backups } from "../../api/types";
import type { Tone } from "../../lib/phases";
import { isAboutBackups, type WorkloadReport } from "../problems/problems";

const TASKS: Record<string, string> = { backup: "backing up", restore: "restoring", check: "verifying", forget: "pruning", drill: "testing restore", copy: "replicating" };

export type BackupStateInput = Pick<Backups, "last_run" | "newest" | "concern" | "policy" | "local_only" | "protection" | "unprotected_paths">;

/** Summarizes how well a workload's data is protected, regardless of a running operation. */
export function protection({ last_run: run, newest, concern, policy, local_only, protection: verdict, unprotected_paths: paths }: BackupStateInput, { problems, notices, known }: WorkloadReport): { status: string; tone: Tone; message?: string } {
  const problem = problems.find(isAboutBackups);
  if (run?.phase === "failed") return { status: "failed", tone: "bad", message: run.message };
  if (problem || concern) return { status: "at risk", tone: "warn", message: problem?.summary ?? concern ?? undefined };
  if (paths?.length) return { status: "not protected", tone: "warn", message: `No backup contains ${paths.join(", ")}.` };
  if (!newest) return { status: "no backup", tone: "warn" };
  if (!known) return { status: "unknown", tone: "idle" };
  if (notices.some(({ code }) => code === "backup_empty")) return { status: "empty", tone: "idle", message: "The latest backup contains no data." };
  if (local_only) return { status: "local only", tone: "idle", message: "The backups would be lost with the node that has the data." };
  if (verdict?.state === "no_recovery_key") return { status: "no recovery key", tone: "warn", message: "The backups cannot be decrypted after the loss of this host." };
  if (verdict && verdict.state !== "protected") return { status: verdict.state.replace("_", " "), tone: "warn" };
  return policy?.schedule || policy?.continuous ? { status: "protected", tone: "good" } : { status: "manual", tone: "idle" };
}

export const runningTask = ({ last_run: run }: BackupStateInput) => (run && !run.ended_at ? (TASKS[run.task] ?? run.task) : undefined);

/** Returns whether the message of a restore says that its WAL replay stopped at a gap, or before the `previewed` change. */
export function endedEarly(message: string, previewed?: string): boolean {
  if (message.includes("later changes are lost")) return true;
  if (!previewed) return false;
  const delivered = /the last included change is from ([^,;]+)/.exec(message)?.[1];
  return delivered ? Date.parse(delivered) < Date.parse(previewed) : message.includes("no changes were archived");
}
