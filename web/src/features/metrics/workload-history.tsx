import { workloadPath } from "../../api/client";
import type { Workload } from "../../api/types";
import { HistoryCharts, type HistoryChartSpec } from "./history-charts";
import { useMarkers } from "./markers";
import { resourceThresholds } from "./workload-totals";

const TRAFFIC_CHARTS: HistoryChartSpec[] = [
  { title: "Request rate", metric: "request_rate" },
  { title: "Error rate (5xx)", metric: "error_percent" },
  { title: "Latency (p95)", metric: "latency_p95" },
  { title: "Concurrent requests", metric: "concurrency" },
];

/** A workload's usage over `range`, across its deployments. The limits are those of the current release. */
export function WorkloadUsageHistory({ workload, range }: { workload: Workload; range: string }) {
  const thresholds = resourceThresholds(workload.spec.resources);
  const charts: HistoryChartSpec[] = [
    { title: "CPU of all replicas", metric: "cpu" },
    { title: "Memory of all replicas", metric: "memory" },
    { title: "Top replica CPU", metric: "replica_cpu", thresholds: thresholds.cpu },
    { title: "Top replica memory", metric: "replica_memory", thresholds: thresholds.memory_working },
    { title: "CPU throttling", metric: "throttled_percent" },
    { title: "Ready replicas", metric: "ready_replicas" },
    { title: "Fullest volume", metric: "disk_percent", optional: true },
  ];
  return <HistoryCharts path={workloadPath(workload)} range={range} charts={charts} markers={useMarkers(workload)} />;
}

export function WorkloadTrafficHistory({ workload, range }: { workload: Workload; range: string }) {
  return <HistoryCharts path={workloadPath(workload)} range={range} charts={TRAFFIC_CHARTS} markers={useMarkers(workload)} />;
}
