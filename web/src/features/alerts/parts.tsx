/** Badges, links and queries that the alert pages share. */
import type { Alert, AlertSeverity, Gauge, GaugeInfo } from "../../api/types";
import type { Tone } from "../../lib/phases";
import { StatusBadge, Tag } from "../../ui/badge";
import { useGet } from "../../ui/query";
import { SubjectLink } from "../workloads/links";
import { isRecovering, SEVERITIES } from "./alerts";

/** The list of metrics changes only with an upgrade. */
const GAUGES_REFRESH_MS = 600_000;

export const useGauges = () => useGet<{ items: GaugeInfo[] }>("/v1/gauges", {}, GAUGES_REFRESH_MS);

export const findGauge = (gauges: GaugeInfo[] | undefined, metric?: Gauge | null) => gauges?.find((gauge) => gauge.metric === metric);

export function AlertBadge({ alert }: { alert: Alert }) {
  const { state, severity, silenced_until } = alert;
  if (isRecovering(alert)) return <StatusBadge status="recovering" />;
  const tones: Record<Alert["state"], Tone> = { firing: severity === "critical" ? "bad" : "warn", no_data: "idle", pending: "busy", resolved: "good" };
  return <StatusBadge status={state} tone={silenced_until ? "idle" : tones[state]} />;
}

export function SeverityTag({ severity = "warning" }: { severity?: AlertSeverity }) {
  return <Tag tone={SEVERITIES[severity].tone}>{SEVERITIES[severity].label}</Tag>;
}

export function SeverityOptions() {
  return Object.entries(SEVERITIES).map(([value, { label }]) => (
    <option key={value} value={value}>
      {label}
    </option>
  ));
}

export const AlertSubject = ({ subject }: { subject: string }) => <SubjectLink event={{ subject, kind: "" }} />;
