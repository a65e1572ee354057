import { workloadPath } from "../../api/client";
import type { Allocation, Key, Page, UsageList, Workload } from "../../api/types";
import type { TimeAction } from "../../ui/chart/time-chart";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useGet } from "../../ui/query";
import { useMarkers } from "./markers";
import { MetricsGrid, type Source } from "./metrics-grid";
import { resourceThresholds } from "./workload-totals";

/** More series than this cannot be told apart. */
const MAX_REPLICAS = 6;
/** The busiest replicas change all the time. A slow refresh keeps the series stable. */
const RANKING_REFRESH_MS = 60_000;

interface MetricsProps {
  workload: Workload;
  /** Opens the logs from the time that the user clicked in a chart. */
  onShowLogs?: (since: Date) => void;
}

const metricsPath = (workload: Key, replica: string) => `${workloadPath(workload)}/allocations/${encodeURIComponent(replica)}/metrics`;

const logsAction = (onSelect: MetricsProps["onShowLogs"]): TimeAction | undefined => onSelect && { hint: "Click to view logs", onSelect };

/** During a deployment, an old and a new replica can have the same name. */
function replicaSources(workload: Key, replicas: { id: string; name: string; release?: number }[]): Source[] {
  const sorted = [...replicas].sort((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }) || a.id.localeCompare(b.id));
  return sorted.map(({ id, name, release }) => {
    const namesakes = replicas.filter((other) => other.id !== id && other.name === name);
    const suffix = namesakes.some((other) => other.release === release) ? id.slice(-8) : `release ${release}`;
    return { name: namesakes.length > 0 ? `${name} (${suffix})` : name, path: metricsPath(workload, id) };
  });
}

/** Charts with one series for each replica, or for the busiest replicas of a large workload. */
export function WorkloadMetrics({ workload, onShowLogs }: MetricsProps) {
  const replicas = useGet<Page<Allocation>>(`${workloadPath(workload)}/allocations`, { page_size: MAX_REPLICAS + 1, fields: "id,name,release,node" });
  const isLarge = (replicas.data?.items.length ?? 0) > MAX_REPLICAS;
  const ranking = { of: "allocations", by: "cpu", project: workload.project, environment: workload.environment, workload: workload.workload, limit: MAX_REPLICAS };
  const usage = useGet<UsageList>(isLarge ? "/v1/usage" : undefined, ranking, RANKING_REFRESH_MS);
  const busiest = isLarge && !usage.isPlaceholderData ? (usage.data?.items ?? []).flatMap(({ allocation }) => allocation ?? []) : [];
  const markers = useMarkers(workload);
  const thresholds = resourceThresholds(workload.spec.resources);
  return (
    <Loaded of={replicas}>
      {({ items }) => {
        const sources = replicaSources(workload, busiest.length > 0 ? busiest : items.filter(({ node }) => node).slice(0, MAX_REPLICAS));
        if (sources.length === 0) return <EmptyState title="No metrics">Charts appear when a replica is running on a node.</EmptyState>;
        return (
          <>
            {isLarge && <p className="mb-4 text-sm text-soft">Showing {sources.length} of {workload.replicas_desired} replicas{busiest.length > 0 && ", by highest CPU usage"}.</p>}
            <MetricsGrid
              sources={sources}
              charts={[{ metrics: ["cpu"], thresholds: thresholds.cpu }, { metrics: ["memory_working"], thresholds: thresholds.memory_working }, { metrics: ["cpu_throttled"] }, { metrics: ["io_write"] }]}
              markers={markers}
              action={logsAction(onShowLogs)}
            />
          </>
        );
      }}
    </Loaded>
  );
}

/** Charts of one replica. `replica` is its name or ID; only the ID tells a canary from its stable namesake. */
export function ReplicaMetrics({ workload, replica, name = replica, onShowLogs }: MetricsProps & { replica: string; name?: string }) {
  const thresholds = resourceThresholds(workload.spec.resources);
  const markers = useMarkers(workload).filter((marker) => marker.kind !== "oom" || marker.label.startsWith(`${name} `));
  return (
    <MetricsGrid
      sources={[{ name, path: metricsPath(workload, replica) }]}
      charts={[
        { metrics: ["cpu"], thresholds: thresholds.cpu },
        { metrics: ["memory_working"], thresholds: thresholds.memory_working },
        { metrics: ["cpu_throttled"] },
        { metrics: ["pids"] },
        { metrics: ["io_read"] },
        { metrics: ["io_write"] },
      ]}
      markers={markers}
      action={logsAction(onShowLogs)}
    />
  );
}
