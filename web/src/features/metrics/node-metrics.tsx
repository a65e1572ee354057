import { nodePath } from "../../api/client";
import type { Node } from "../../api/types";
import type { Threshold } from "../../ui/chart/types";
import { HistoryCharts } from "./history-charts";
import { MetricsGrid } from "./metrics-grid";
import { ALL_RANGES, isLongRange, useRange } from "./range";

export const capacityThresholds = (capacity: number, reserved: number): Threshold[] => [
  { name: "Reserved", value: reserved, kind: "reference" },
  { name: "Capacity", value: capacity, kind: "limit" },
];

export function NodeMetrics({ node }: { node: Node }) {
  const [range] = useRange(ALL_RANGES);
  if (isLongRange(range)) {
    return (
      <HistoryCharts
        path={nodePath(node.name)}
        range={range}
        charts={[
          { title: "CPU", metric: "cpu", thresholds: capacityThresholds(node.cpu, node.cpu_reserved) },
          { title: "Memory", metric: "memory", thresholds: capacityThresholds(node.memory, node.memory_reserved) },
          { title: "Reserved capacity", metric: "reserved_percent" },
          { title: "Disk usage", metric: "disk_percent" },
          { title: "Processes and threads", metric: "pids" },
          { title: "CPU pressure", metric: "cpu_pressure", optional: true },
        ]}
      />
    );
  }
  return (
    <MetricsGrid
      sources={[{ name: node.name, path: `${nodePath(node.name)}/metrics` }]}
      charts={[
        { metrics: ["cpu"], thresholds: capacityThresholds(node.cpu, node.cpu_reserved) },
        { metrics: ["memory_working"], thresholds: capacityThresholds(node.memory, node.memory_reserved) },
        { title: "Pressure", metrics: ["pressure_cpu", "pressure_memory", "pressure_io"] },
        { title: "Network", metrics: ["net_receive", "net_transmit"] },
        { metrics: ["load"] },
        { metrics: ["disk"], thresholds: node.disk ? [{ name: "Capacity", value: node.disk, kind: "limit" }] : [] },
      ]}
    />
  );
}
