import { SegmentedControl } from "../../ui/tabs";
import { type AnyRange, RANGES, useRange } from "./range";

export function RangePicker({ ranges = RANGES }: { ranges?: readonly AnyRange[] }) {
  const [range, setRange] = useRange(ranges);
  return <SegmentedControl label="Time range" options={ranges.map((value) => ({ value, label: value }))} value={range} onChange={setRange} />;
}
