/** Classifies and filters events. */
import type { Event } from "../../api/types";
import type { Scope } from "../../app/scope";
import { any, is } from "../../lib/filter";
import type { Tone } from "../../lib/phases";

export type FeedEvent = Omit<Event, "reason"> & { reason?: { message: string } | null };

export const EVENT_FIELDS = "index,n,at,kind,subject,message,reason.message";
export const NEWEST_FIRST = "index desc,n desc";

export const eventId = ({ index, n }: FeedEvent) => `${index}/${n}`;

export const isReplicaEvent = ({ kind }: FeedEvent) => kind.startsWith("copy_");

/** Returns the workload of a replica's event, and the subject of any other event. */
export const ownerOf = (event: FeedEvent) => (isReplicaEvent(event) ? event.subject.replace(/-(\d+|release)$/, "") : event.subject);

/** A `filter` that selects the events of a project or an environment. */
export function scopeFilter({ project, environment }: Scope) {
  if (!environment) return project && is("subject", `${project}/*`);
  const subject = `${project ?? "*"}/${environment}`;
  return any(is("subject", subject), is("subject", `${subject}/*`));
}

/** Rules for `kind message`, of which the first match applies. One kind covers both outcomes of a deployment, run or backup. */
const TONE_RULES: [RegExp, Tone][] = [
  [/^deployment_ended .*roll(ing|ed) back/, "warn"],
  [/^alert_firing [^:]*\(critical\)|^council [^:]* failed:/, "bad"],
  [/^(alert_firing|autoscale_limited) |^council (automatic actions paused|[^:]* undone:)/, "warn"],
  [/^alert_resolved |^council [^:]* succeeded:/, "good"],
  [/^council [^:]* applied by /, "busy"],
  [/^pipeline pipeline run \d+ of (pull )?\w+ \S+ failed/, "bad"],
  [/^pipeline pipeline run \d+ of (pull )?\w+ \S+ waiting/, "warn"],
  [/^pipeline pipeline run \d+ of (pull )?\w+ \S+ succeeded/, "good"],
  [/^database_failover |^database_standby .*(did not take over|cannot fail over)/, "warn"],
  [/^database_standby .*is in sync$/, "good"],
  [/^copy_exited exited with status 0\b/, "idle"],
  [/^(copy_exited|copy_failed|node_down|token_refused|certificate_failed) /, "bad"],
  [/^(deployment_ended|run_ended|backup|build) [^:]*(failed|could not be|may be lost|database changes since)/, "bad"],
  [/^(copy_not_ready|copy_oom_kill|run_skipped|deployment_held|node_draining) |^deployment_paused .*paused$|^clock_skew (?!.*in sync)|^backup [^:]*(skipped|older than|longer than)/, "warn"],
  [/^(copy_ready|node_up|certificate_issued) |^deployment_ended .*is deployed|^run_ended .*succeeded|^build built|^backup (backed up|restored|backups verified|restore test passed)/, "good"],
  [/^(run_started|deployment_(started|shifted|promoted|approved|paused)) /, "busy"],
];

export const eventTone = ({ kind, message }: FeedEvent): Tone => TONE_RULES.find(([pattern]) => pattern.test(`${kind} ${message}`))?.[1] ?? "idle";

export const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** Removes the time of a crash loop's next restart, which is misleading once the deployment has ended. */
export const pastCause = (message?: string) => message?.replace(/, next start at [^;\s]+/, "");

const TRIGGERS: Record<string, string> = { deploy: "Deploying", restart: "Restarting with", scale: "Scaling", retry: "Retrying", rollback: "Rolling back with" };

/** Returns an event's message as a sentence. */
export function eventText({ kind, message }: FeedEvent): string {
  if (kind === "deployment_started") return message.replace(/^(\w+):/, (prefix, trigger: string) => TRIGGERS[trigger] ?? capitalize(prefix));
  return capitalize(kind === "run_started" ? message.replace(/^run \d+/, "$& started") : message);
}
