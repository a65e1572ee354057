import { useMemo } from "react";
import type { Gauge, GaugeHistory } from "../../api/types";
import { milliseconds, short } from "../../lib/format";
import { TimeChart } from "../../ui/chart/time-chart";
import type { Marker, Threshold } from "../../ui/chart/types";
import { useGet } from "../../ui/query";
import { gaugeTimeline } from "./gauges";
import { ChartGrid, loadError } from "./metrics-grid";

/** The shortest step of the servers' history. */
const REFRESH_MS = 60_000;

export interface HistoryChartSpec {
  title: string;
  metric: Gauge;
  thresholds?: Threshold[];
  /** Hides the chart if it has no data, for a metric that only some workloads or nodes have. */
  optional?: boolean;
}

interface HistoryChartsProps {
  /** The API path of a workload or node. */
  path: string;
  /** A duration of up to `30d`. */
  range: string;
  charts: HistoryChartSpec[];
  markers?: Marker[];
}

/** Charts of the mean and peak that the servers have recorded for a workload or node. */
export function HistoryCharts({ path, range, charts, markers }: HistoryChartsProps) {
  const { data, isPending, error } = useGet<GaugeHistory>(`${path}/history`, { metrics: charts.map(({ metric }) => metric).join(), from: range }, REFRESH_MS);
  const start = lateStart(data);
  return (
    <>
      {start && <p className="mb-4 text-sm text-soft">No metrics were recorded in this range before {short(start)}.</p>}
      <ChartGrid>
        {charts.map((chart) => (
          <HistoryChart key={chart.metric} {...chart} history={data} markers={markers} loading={isPending} empty={loadError(error)} />
        ))}
      </ChartGrid>
    </>
  );
}

/** Returns the time of the first point if the first half of the range is empty, as it is for a new workload or node. */
function lateStart(history?: GaugeHistory): number | undefined {
  if (!history) return undefined;
  const first = history.series[0]?.mean.findIndex((_, i) => history.series.some(({ mean }) => mean[i] != null)) ?? -1;
  const points = history.series[0]?.mean.length ?? 0;
  return first > points / 2 ? Date.parse(history.from) + first * milliseconds(history.step) : undefined;
}

function HistoryChart({ metric, optional, history, ...chart }: HistoryChartSpec & { history?: GaugeHistory; markers?: Marker[]; loading: boolean; empty?: string }) {
  const { times, unit, mean, peak } = useMemo(() => gaugeTimeline(history, metric), [history, metric]);
  if (optional && mean.every((value) => value === null)) return null;
  const series = [
    { name: "Mean", values: mean },
    { name: "Peak", values: peak },
  ];
  return <TimeChart {...chart} times={times} unit={unit} series={series} />;
}
