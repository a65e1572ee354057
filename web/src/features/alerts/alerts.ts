/** Classifies and groups alerts. */
import type { Alert, AlertScope, AlertSeverity } from "../../api/types";
import type { Tone } from "../../lib/phases";

export const SEVERITIES: Record<AlertSeverity, { label: string; tone: Tone }> = {
  critical: { label: "Critical", tone: "bad" },
  warning: { label: "Warning", tone: "warn" },
  info: { label: "Info", tone: "idle" },
};

/** The servers evaluate the rules this often. A pending alert emits no event, so lists of alerts are polled. */
export const EVALUATION_MS = 10_000;

/** An alert keeps firing for a while after its condition has cleared, and its summary says so. */
export const isRecovering = ({ state, summary }: Pick<Alert, "state" | "summary">) => state === "firing" && summary.startsWith("recovering;");

export const alertScope = ({ project, environment, workload }: Alert): AlertScope => (project ? { project, environment, workload } : { nodes: true });

/** Returns the name in a subject or group of the form `node/NAME`. */
export const nodeName = (subject: string) => /^node\/([^/]+)$/.exec(subject)?.[1];

/** Groups alerts in the order of each group's most urgent one. A dead node's own alerts come before those that it caused. */
export function groupAlerts(alerts: Alert[]): { group: string; alerts: Alert[] }[] {
  const isCaused = (alert: Alert) => Number(alert.subject !== alert.group);
  return [...new Set(alerts.map(({ group }) => group))].map((group) => ({ group, alerts: alerts.filter((alert) => alert.group === group).sort((a, b) => isCaused(a) - isCaused(b)) }));
}
