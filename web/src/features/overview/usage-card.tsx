import { useMay } from "../../api/me";
import type { Page, Workload } from "../../api/types";
import type { Scope } from "../../app/scope";
import { Card } from "../../ui/card";
import { TimeChart } from "../../ui/chart/time-chart";
import { useGet } from "../../ui/query";
import { FleetCharts } from "../metrics/fleet-charts";
import { useMarkers } from "../metrics/markers";
import { METRICS, metricInfo } from "../metrics/metrics";
import { ChartGrid, loadError } from "../metrics/metrics-grid";
import { FLEET_RANGES } from "../metrics/range";
import { RangePicker } from "../metrics/range-picker";
import { alignHistories, trimStart, usageHistory } from "../metrics/timeline";
import { MAX_WORKLOADS, scopeName } from "./totals";
import { ViewAll } from "./view-all";

/** Agents report usage at this interval. */
const REFRESH_MS = 10_000;
const MIN_POINTS = 6;
const CHARTS = [
  { metric: "cpu", request: "cpu_request" },
  { metric: "memory_working", request: "memory_request" },
] as const;

/** Adds series that end at the same time. A point is null only if it is null in every series. */
function sumSeries(all: (number | null)[][]) {
  const length = Math.max(0, ...all.map((values) => values.length));
  return Array.from({ length }, (_, point) => {
    const samples = all.flatMap((values) => values.at(point - length) ?? []);
    return samples.length > 0 ? samples.reduce((sum, sample) => sum + sample) : null;
  });
}

/** The server has no history for a project, so the usage of its workloads is added up here. */
function ScopeUsage({ scope }: { scope: Scope }) {
  const query = { ...scope, page_size: MAX_WORKLOADS, fields: "project,environment,workload,usage,replicas_desired,spec.resources.cpu,spec.resources.cpu_request,spec.resources.memory_request" };
  const { data, dataUpdatedAt, isPending, error } = useGet<Page<Workload>>("/v1/workloads", query, REFRESH_MS);
  const markers = useMarkers(scope);
  const workloads = data?.items ?? [];
  const usages = workloads.flatMap(({ usage }) => usage ?? []);
  const total = usages[0] && { step: usages[0].step, cpu: sumSeries(usages.map(({ cpu }) => cpu)), memory: sumSeries(usages.map(({ memory }) => memory)) };
  const { times, values } = trimStart(alignHistories([total && usageHistory(total, dataUpdatedAt)], "30m"), "memory_working", MIN_POINTS);
  const name = scopeName(scope) || "your projects";
  return (
    <Card title={`Resource usage of ${name}`} actions={<ViewAll link={{ to: "/resources" }}>Details</ViewAll>} footer={data?.next_page_token && `Includes only the first ${MAX_WORKLOADS.toLocaleString("en")} workloads.`}>
      <ChartGrid>
        {CHARTS.map(({ metric, request }) => (
          <TimeChart
            key={metric}
            compact
            title={METRICS[metric].name}
            unit={METRICS[metric].unit}
            times={times}
            series={[{ name, values: values(metric), color: metricInfo(metric).color }]}
            thresholds={data && [{ name: "Reserved", kind: "reference", value: workloads.reduce((sum, { replicas_desired, spec }) => sum + replicas_desired * (spec.resources[request] ?? spec.resources.cpu), 0) }]}
            markers={markers}
            loading={isPending}
            empty={loadError(error) ?? "No usage in the last 30 minutes"}
          />
        ))}
      </ChartGrid>
    </Card>
  );
}

export function UsageCard({ scope }: { scope: Scope }) {
  const seesNodes = useMay(["nodes"]);
  if (scopeName(scope) || !seesNodes) return <ScopeUsage key={scopeName(scope)} scope={scope} />;
  const actions = (
    <>
      <RangePicker ranges={FLEET_RANGES} />
      <ViewAll link={{ to: "/resources" }}>Details</ViewAll>
    </>
  );
  return (
    <Card title="Resource usage" actions={actions}>
      <FleetCharts compact />
    </Card>
  );
}
