/** Describes who changed what in a deployment. */
import { workloadPath } from "../../api/client";
import type { Deployment, Key, Page, Workload } from "../../api/types";
import { person } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import { useGet } from "../../ui/query";
import { shortSha } from "./commit";

export type HistoryEntry = Pick<Deployment, "id" | "release" | "trigger" | "triggered_by" | "commit" | "change" | "phase" | "from_release" | "way" | "build">;

const FIELDS = "id,release,trigger,triggered_by,commit,change.summary,phase,from_release,way,build";

/** Loads a workload's recent deployments, newest first. */
export function useHistory(key?: Key): HistoryEntry[] {
  const { data, isPlaceholderData } = useGet<Page<HistoryEntry>>(key && "/v1/deployments", { project: key?.project, environment: key?.environment, workload: key?.workload, changes: true, fields: FIELDS, page_size: 100 });
  return (!isPlaceholderData && data?.items) || [];
}

/** Returns the commit that a deployment introduced. The summary does not name a commit that a change of settings only carries along. */
export const newCommit = ({ trigger, change, commit }: HistoryEntry) => (trigger === "deploy" && commit && change?.summary.includes(shortSha(commit)) ? commit : undefined);

export const changeSummary = ({ change, trigger }: HistoryEntry) => change?.summary ?? statusLabel(trigger);

export const changeAuthor = (entry: HistoryEntry) => newCommit(entry)?.author || person(entry.triggered_by);

/** Describes the change that created a release, if its deployment is still retained. */
export function releaseOrigin(history: HistoryEntry[], release: number): string | undefined {
  const entry = history.findLast((candidate) => candidate.release === release);
  return entry && [changeSummary(entry), changeAuthor(entry)].filter(Boolean).join(" by ");
}

/** The phases in which a deployment can be without having started a rollout, each with the state of its release. */
const UNSTARTED: Partial<Record<Deployment["phase"], string>> = { held: "Waiting to start", building: "Building", failed: "Failed, never ran", cancelled: "Cancelled, never ran", superseded: "Superseded, never ran" };

/** A deployment that an early release stored has no phase history, so it may have started. */
const isUnstarted = ({ phase, way = [] }: HistoryEntry) => way.length > 0 && phase in UNSTARTED && way.every((step) => step.phase in UNSTARTED);

/** Returns a label for a release that has never run, and so is no rollback target. Its verdict says only "Unverified". */
export function neverRanLabel(history: HistoryEntry[], release: number): string | undefined {
  const entries = history.filter((entry) => entry.release === release);
  const [latest] = entries;
  if (!latest || !entries.every(isUnstarted)) return undefined;
  return latest.phase === "failed" && latest.build ? "Build failed" : UNSTARTED[latest.phase];
}

/** Returns a label for a release whose last rollout did not finish, or that a rollback has left since. */
export function abandonedLabel(history: HistoryEntry[], release: number): string | undefined {
  const latest = history.find((entry) => entry.release === release || (entry.trigger === "rollback" && entry.phase === "done" && entry.from_release === release));
  if (!latest) return undefined;
  if (latest.release !== release) return "Rolled back";
  return latest.phase === "done" ? undefined : statusLabel(latest.phase);
}

/** Returns the release that a deployment replaces, or would have replaced. The API reports it only once the rollout starts. */
export function previousRelease({ id, phase, release, from_release }: HistoryEntry, history: HistoryEntry[], running?: number): number | undefined {
  if ((phase === "held" || phase === "building") && running && running !== release) return running;
  const index = history.findIndex((entry) => entry.id === id);
  const earlier = history.find((entry, position) => index >= 0 && position > index && entry.phase === "done")?.release;
  return from_release ?? (earlier === release ? undefined : earlier);
}

export const usePreviousRelease = (deployment: Deployment) => previousRelease(deployment, useHistory(deployment), useGet<Workload>(workloadPath(deployment)).data?.release);
