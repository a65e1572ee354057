import type { Verdict } from "../../api/types";
import { StatusBadge } from "../../ui/badge";
import { Text } from "../../ui/prose";
import { Time } from "../../ui/time";
import { pastCause } from "../events/events";
import { describeVerdict } from "./releases";

interface Props {
  verdict: Verdict;
  isReplaced?: boolean;
}

export function VerdictBadge({ verdict, isReplaced }: Props) {
  const { label, tone } = describeVerdict(verdict, isReplaced);
  return <StatusBadge status={verdict.status} label={label} tone={tone} />;
}

/** Shows the reason for a verdict, and its time. */
export function VerdictReason({ verdict, isReplaced }: Props) {
  const { explanation, since } = describeVerdict(verdict, isReplaced);
  return (
    <span className="text-sm text-soft wrap-anywhere">
      <Text>{pastCause(explanation) ?? ""}</Text>
      {since && <> · <Time at={since} /></>}
    </span>
  );
}

export function VerdictDetails({ verdict, isReplaced }: Props) {
  return (
    <span className="flex flex-wrap items-center gap-x-2.5 gap-y-1">
      <VerdictBadge verdict={verdict} isReplaced={isReplaced} />
      <VerdictReason verdict={verdict} isReplaced={isReplaced} />
    </span>
  );
}
