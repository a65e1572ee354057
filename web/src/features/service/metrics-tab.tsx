import { useSearch } from "@tanstack/react-router";
import type { Workload } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { Card } from "../../ui/card";
import { ALL_RANGES, isLongRange, RANGES, useRange } from "../metrics/range";
import { RangePicker } from "../metrics/range-picker";
import { WorkloadTrafficHistory, WorkloadUsageHistory } from "../metrics/workload-history";
import { ReplicaMetrics, WorkloadMetrics } from "../metrics/workload-metrics";
import { WorkloadTraffic } from "../traffic/workload-traffic";
import { WorkloadLink } from "../workloads/links";
import { isRouted } from "../workloads/network";
import { LimitsCard } from "./limits-card";

export function MetricsTab({ workload }: { workload: Workload }) {
  const setSearch = useSetSearch();
  const { replica } = useSearch({ strict: false });
  const ranges = replica ? RANGES : ALL_RANGES;
  const [range] = useRange(ranges);
  const isLong = isLongRange(range);
  // Detailed request counts are kept for an hour.
  const Traffic = isLong || range === "6h" ? WorkloadTrafficHistory : WorkloadTraffic;
  const showLogs = (since: Date) => setSearch({ tab: "logs", since: since.toISOString() });
  const showAll = replica && (
    <WorkloadLink workload={workload} tab="metrics" inline>
      Show all replicas
    </WorkloadLink>
  );
  return (
    <div className="grid grid-cols-1 items-start gap-4 xl:grid-cols-[minmax(0,1fr)_20rem]">
      <Card title={replica ? `Usage of ${replica}` : isLong ? "Usage" : "Usage per replica"} description={showAll} actions={<RangePicker ranges={ranges} />}>
        {replica && <ReplicaMetrics workload={workload} replica={replica} onShowLogs={showLogs} />}
        {!replica && (isLong ? <WorkloadUsageHistory workload={workload} range={range} /> : <WorkloadMetrics workload={workload} onShowLogs={showLogs} />)}
      </Card>
      <LimitsCard key={`${workload.release} ${workload.replicas_desired}`} workload={workload} />
      {!replica && isRouted(workload) && (
        <Card title="Traffic" description="Through the ingress" className="col-span-full">
          <Traffic workload={workload} range={range} />
        </Card>
      )}
    </div>
  );
}
