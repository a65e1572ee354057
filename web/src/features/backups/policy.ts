/** Converts between the `backup` table of a project file and the fields of the schedule editor. */
import type { Backups } from "../../api/types";

export type Policy = NonNullable<Backups["policy"]>;

export const RETENTION_RULES = ["last", "hourly", "daily", "weekly", "monthly", "yearly"] as const;

export const PRESETS = [
  { cron: "*/15 * * * *", label: "Every 15 minutes" },
  { cron: "0 * * * *", label: "Every hour" },
  { cron: "0 */6 * * *", label: "Every 6 hours" },
  { cron: "0 3 * * *", label: "Daily at 03:00" },
  { cron: "0 3 * * 0", label: "Sundays at 03:00" },
  { cron: "0 3 1 * *", label: "Monthly on the 1st at 03:00" },
];

/** The keys of the `backup` table that the editor reads. */
export interface BackupTable extends Record<string, unknown> {
  schedule?: string;
  timezone?: string;
  window?: string;
  jitter?: string;
  keep?: Partial<Policy["keep"]>;
  to?: string;
  secondary_destinations?: string[];
}

const DEFAULT_CRON = "0 3 * * *";
const DEFAULT_KEEP: NonNullable<BackupTable["keep"]> = { last: 3, daily: 7, weekly: 4, monthly: 6 };

/** The editor's fields, as typed. */
export type Draft = Record<(typeof RETENTION_RULES)[number] | "cron" | "timezone" | "within" | "to" | "secondary", string> & { scheduled: boolean };

/** Returns the editor's first values. Default destinations are left out, because they also apply to the saved table. */
export function draftOf(table?: BackupTable, inForce: BackupTable = table ?? { schedule: DEFAULT_CRON }): Draft {
  const { schedule = inForce.schedule, timezone = "UTC", keep = inForce.keep ?? DEFAULT_KEEP, to = "", secondary_destinations = [] } = table ?? {};
  const counts = Object.fromEntries(RETENTION_RULES.map((rule) => [rule, String(keep[rule] ?? 0)])) as Record<(typeof RETENTION_RULES)[number], string>;
  return { ...counts, scheduled: !!schedule, cron: schedule ?? DEFAULT_CRON, timezone, within: keep.within ?? "", to, secondary: secondary_destinations.join("\n") };
}

/** Returns the table with the draft applied. Keys that the editor does not show are kept. */
export function applyDraft(table: BackupTable | undefined, draft: Draft): BackupTable {
  const counts = Object.fromEntries(RETENTION_RULES.map((rule) => [rule, Number(draft[rule]) || undefined]));
  const secondary = draft.secondary.split("\n").flatMap((line) => line.trim() || []);
  // The server rejects these keys without a schedule.
  const manual = { schedule: undefined, timezone: undefined, window: undefined, jitter: undefined, missed: undefined };
  return {
    ...table,
    ...(draft.scheduled ? { schedule: draft.cron.trim(), timezone: draft.timezone } : manual),
    keep: { ...counts, within: draft.within.trim() || undefined },
    to: draft.to.trim() || undefined,
    secondary_destinations: secondary.length > 0 ? secondary : undefined,
  };
}

/** Returns the writable `container.mounts` whose data no backup will contain. Project files and sockets hold no data. */
export function uncoveredMounts(mounts: string[] = [], table?: BackupTable): string[] {
  return table?.dump || table?.directories ? [] : mounts.filter((mount) => !/^\.|(:ro|\.sock)$/.test(mount));
}

export function describeSchedule(table?: BackupTable): string {
  if (!table) return "None";
  const { schedule, timezone = "UTC", to, secondary_destinations = [] } = table;
  const places = [to ? `\`${to}\`` : "the same node", ...secondary_destinations.map((place) => `\`${place}\``)];
  const frequency = PRESETS.find(({ cron }) => cron === schedule)?.label ?? `Cron \`${schedule}\``;
  return `${schedule ? `${frequency} (${timezone})` : "Manual only"}, to ${places.join(" and ")}`;
}

export function describeRetention({ keep }: Policy): string {
  const rules = RETENTION_RULES.filter((rule) => keep[rule] > 0).map((rule) => (rule === "last" ? `Latest ${keep.last}` : `${keep[rule]} ${rule}`));
  return [...rules, keep.within && `all from the last ${keep.within}`].filter(Boolean).join(", ");
}
