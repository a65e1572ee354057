import { useMemo } from "react";
import type { Gauge, GaugeHistory } from "../../api/types";
import { TimeChart } from "../../ui/chart/time-chart";
import type { Threshold } from "../../ui/chart/types";
import { useGet } from "../../ui/query";
import { SegmentedControl } from "../../ui/tabs";
import { GAUGE_UNITS, gaugeTimeline } from "../metrics/gauges";
import { loadError } from "../metrics/metrics-grid";

export const CHART_RANGES = ["1h", "6h", "1d", "7d", "30d"] as const;
export type ChartRange = (typeof CHART_RANGES)[number];

/** The history's latest point follows the evaluation of the rules closely enough at this interval. */
const REFRESH_MS = 30_000;

export function ChartRangePicker({ range, onChange }: { range: ChartRange; onChange: (range: ChartRange) => void }) {
  return <SegmentedControl label="Time range" options={CHART_RANGES.map((value) => ({ value, label: value }))} value={range} onChange={onChange} />;
}

interface ThresholdChartProps {
  /** The API path of a workload or node. */
  path: string;
  metric: Gauge;
  /** In the API's unit of the metric. */
  threshold?: number | null;
  range: ChartRange;
}

/** The history of one metric, with a rule's threshold drawn over it. */
export function ThresholdChart({ path, metric, threshold, range }: ThresholdChartProps) {
  const { data, isPending, isPlaceholderData, error } = useGet<GaugeHistory>(`${path}/history`, { metrics: metric, from: range }, REFRESH_MS);
  const chart = useMemo(() => {
    const { times, unit, mean, peak } = gaugeTimeline(data, metric);
    const apiUnit = data?.series.find((series) => series.metric === metric)?.unit;
    const thresholds: Threshold[] = apiUnit && threshold != null ? [{ name: "Threshold", value: threshold / GAUGE_UNITS[apiUnit].divisor, kind: "limit" }] : [];
    const series = [
      { name: "Mean", values: mean },
      { name: "Peak", values: peak },
    ];
    // The axis always reaches the threshold, however far above the data it is.
    return { times, series, thresholds, unit: { ...unit, minAxis: Math.max(unit.minAxis, thresholds[0]?.value ?? 0) } };
  }, [data, metric, threshold]);
  return <TimeChart title={metric} {...chart} loading={isPending || isPlaceholderData} empty={loadError(error)} />;
}
