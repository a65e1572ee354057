import { Choice } from "../../ui/parts";
import { RANGES, type Range, useRange } from "./range";

export function RangePicker({ ranges = RANGES }: { ranges?: readonly Range[] }) {
  const [range, setRange] = useRange(ranges);
  return <Choice label="Time range" of={ranges} at={range} to={setRange} />;
}
