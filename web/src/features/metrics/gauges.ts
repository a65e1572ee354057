/** Converts the servers' 30-day history to chart data. */
import type { Gauge, GaugeHistory, GaugeUnit } from "../../api/types";
import { milliseconds } from "../../lib/format";
import type { Unit, Values } from "../../ui/chart/types";
import { UNITS } from "../../ui/chart/units";
import { toSeconds } from "./timeline";

/** The chart unit of each API unit. Dividing an API value by `divisor` converts it. */
export const GAUGE_UNITS: Record<GaugeUnit, { unit: Unit; divisor: number }> = {
  millicores: { unit: UNITS.cores, divisor: 1000 },
  bytes: { unit: UNITS.bytes, divisor: 1 },
  percent: { unit: UNITS.ratio, divisor: 100 },
  count: { unit: UNITS.count, divisor: 1 },
  per_second: { unit: UNITS.perSecond, divisor: 1 },
  milliseconds: { unit: UNITS.milliseconds, divisor: 1 },
};

/** Returns one metric of a history in its chart unit. It is empty if the history is not loaded or lacks the metric. */
export function gaugeTimeline(history: GaugeHistory | undefined, metric: Gauge): { times: number[]; unit: Unit; mean: Values; peak: Values } {
  const series = history?.series.find((candidate) => candidate.metric === metric);
  if (!history || !series) return { times: [], unit: UNITS.count, mean: [], peak: [] };
  const { unit, divisor } = GAUGE_UNITS[series.unit];
  const [from, step] = [toSeconds(history.from), milliseconds(history.step) / 1000];
  const convert = (values: Values) => values.map((value) => (value === null ? null : value / divisor));
  return { times: series.mean.map((_, i) => from + i * step), unit, mean: convert(series.mean), peak: convert(series.max) };
}
