import type { Page, Workload } from "../../api/types";
import { is } from "../../lib/filter";
import { TimeChart } from "../../ui/chart/time-chart";
import type { Threshold } from "../../ui/chart/types";
import { useGet } from "../../ui/query";
import { useMarkers } from "./markers";
import { METRICS, metricInfo } from "./metrics";
import { ChartGrid, loadError } from "./metrics-grid";
import { alignHistories, trimStart, usageHistory } from "./timeline";

/** Agents report usage at this interval. */
const REFRESH_MS = 10_000;
const MIN_POINTS = 6;

/** Returns the limits of one replica, multiplied by `replicas`. */
export function resourceThresholds({ cpu, cpu_request, memory_limit, memory_request }: Workload["spec"]["resources"], replicas = 1): Record<"cpu" | "memory_working", Threshold[]> {
  const threshold = (name: string, value: number, kind: Threshold["kind"]) => (value * replicas > 0 ? [{ name, value: value * replicas, kind }] : []);
  return {
    cpu: [...threshold("Reserved", cpu_request ?? 0, "reference"), ...threshold("Limit", cpu, "limit")],
    memory_working: [...(memory_request < memory_limit ? threshold("Reserved", memory_request, "reference") : []), ...threshold("Limit", memory_limit, "limit")],
  };
}

const TOTALS = ["cpu", "memory_working"] as const;

/** Compact charts of the CPU and memory that all replicas of a workload used together in the last 30 minutes. */
export function WorkloadTotals({ workload }: { workload: Workload }) {
  const { project, environment } = workload;
  // Only the list of workloads includes their usage.
  const query = { project, environment, filter: is("workload", workload.workload), fields: "project,environment,workload,usage", page_size: 1 };
  const { data, dataUpdatedAt, isPending, isPlaceholderData, error } = useGet<Page<Workload>>("/v1/workloads", query, REFRESH_MS);
  const markers = useMarkers(workload);
  // Placeholder data belongs to the workload that was shown before.
  const usage = isPlaceholderData ? undefined : data?.items[0]?.usage;
  const { times, values } = trimStart(alignHistories([usage ? usageHistory(usage, dataUpdatedAt) : undefined], "30m"), "memory_working", MIN_POINTS);
  const thresholds = resourceThresholds(workload.spec.resources, Math.max(workload.replicas_desired, workload.replicas_running));
  return (
    <ChartGrid>
      {TOTALS.map((metric) => (
        <TimeChart
          key={metric}
          compact
          title={METRICS[metric].name}
          unit={METRICS[metric].unit}
          times={times}
          series={[{ name: "All replicas", values: values(metric), color: metricInfo(metric).color }]}
          thresholds={thresholds[metric]}
          markers={markers}
          loading={isPending || isPlaceholderData}
          empty={loadError(error) ?? "No usage in the last 30 minutes"}
        />
      ))}
    </ChartGrid>
  );
}
