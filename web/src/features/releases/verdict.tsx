import type { Verdict } from "../../api/types";
import { StatusBadge } from "../../ui/badge";
import { Text } from "../../ui/prose";
import { Time } from "../../ui/time";
import { pastCause } from "../events/events";
import { describeVerdict } from "./releases";

export function VerdictBadge({ verdict }: { verdict: Verdict }) {
  const { label, tone } = describeVerdict(verdict);
  return <StatusBadge status={verdict.status} label={label} tone={tone} />;
}

/** Shows the reason for a verdict, and its time. */
export function VerdictReason({ verdict }: { verdict: Verdict }) {
  const { explanation, since } = describeVerdict(verdict);
  return (
    <span className="text-sm text-soft wrap-anywhere">
      <Text>{pastCause(explanation) ?? ""}</Text>
      {since && <> · <Time at={since} /></>}
    </span>
  );
}

export function VerdictDetails({ verdict }: { verdict: Verdict }) {
  return (
    <span className="flex flex-wrap items-center gap-x-2.5 gap-y-1">
      <VerdictBadge verdict={verdict} />
      <VerdictReason verdict={verdict} />
    </span>
  );
}
