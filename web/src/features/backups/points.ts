/** Pure helpers for a workload's backups. Lists of backups are in the API's order, newest first. */
import type { Backups, RecoveryPoint } from "../../api/types";
import { milliseconds } from "../../lib/format";

/** The data to restore: one backup, a point in time, or the latest backup if neither is set. */
export interface RestoreTarget {
  backup?: string;
  time?: number;
  /** The transaction at `time`, just before which the restore stops. */
  before?: string;
}

/** Parses the URL's `at` parameter, which is a timestamp or a backup ID. */
export const parseTarget = (at?: string): RestoreTarget => (at && /^\d{4}-\d\d-/.test(at) ? { time: Date.parse(at) || undefined } : { backup: at });

/** Times are entered in whole seconds, so a backup from within that second counts. */
const SECOND_MS = 999;

/** Returns the backup that a restore starts from. */
export function resolveTarget(points: RecoveryPoint[], { backup, time = Infinity }: RestoreTarget) {
  return backup ? points.find(({ id }) => id.startsWith(backup)) : points.find(({ at }) => Date.parse(at) <= time + SECOND_MS);
}

export const shortId = ({ id }: RecoveryPoint) => id.slice(0, 8);

export const describeContents = ({ volumes, directories = [] }: RecoveryPoint) => [...volumes.map((name) => `Volume ${name}`), ...directories].join(", ") || "Command output";

export const missesRpo = ({ newest, policy }: Backups, now: number) => !!newest && !!policy?.rpo && now - Date.parse(newest.at) > milliseconds(policy.rpo);

/** Returns the fraction of the original size that deduplication and compression save. */
export const savings = (stored: number, original: number) => (original > 0 ? Math.max(0, 1 - stored / original) : 0);

/** Returns chart series with one value for each backup, oldest first, and a last value at `now`. Times are in seconds. */
export function storageHistory(points: RecoveryPoint[], now: number) {
  const history = { times: [] as number[], original: [] as number[], added: [] as number[], total: [] as number[] };
  const push = (time: number, { bytes, stored_bytes }: RecoveryPoint, growth: number) => {
    history.times.push(time / 1000);
    history.original.push(bytes);
    history.added.push(stored_bytes);
    history.total.push((history.total.at(-1) ?? 0) + growth);
  };
  for (const point of points.toReversed()) push(Date.parse(point.at), point, point.stored_bytes);
  // The extra value gives the last step a width, even if the browser's clock is behind the server's.
  if (points[0]) push(Math.max(now, Date.parse(points[0].at) + 60_000), points[0], 0);
  return history;
}
