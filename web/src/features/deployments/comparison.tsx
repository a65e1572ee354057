/** The old and the new release side by side. */
import type { ReactNode } from "react";
import type { Deployment, TrafficSide } from "../../api/types";
import { percent } from "../../lib/format";
import { isOver } from "../../lib/phases";
import { Banner } from "../../ui/banner";
import { ReplicaCount } from "../workloads/replica-count";
import { MIN_REQUESTS, passedUnjudged } from "./analysis";
import { isWaitingToStart, sideNames } from "./deployment";
import { useReplicas } from "./replicas";

/** The server rolls back if the error rate rises by more than this, and the rise is statistically significant. */
const ERROR_RATE_MARGIN = 0.005;

const errorRate = (side?: TrafficSide) => (side && side.requests > 0 ? side.errors / side.requests : undefined);
const formatLatency = (ms?: number | null) => (ms == null ? undefined : `${ms} ms`);

export function LowTrafficWarning({ deployment }: { deployment: Deployment }) {
  if (!passedUnjudged(deployment)) return null;
  return (
    <Banner tone="warn" title="Too little traffic to judge the canary">
      With fewer than {MIN_REQUESTS} requests to each release, the analysis can detect only large differences. Raise the weight or the bake time of the steps.
    </Banner>
  );
}

export function Comparison({ deployment }: { deployment: Deployment }) {
  const { release, from_release, phase, weight, traffic, desired, ready } = deployment;
  const page = useReplicas(deployment).data;
  const ended = isOver(phase);
  if (!from_release || from_release === release || isWaitingToStart(deployment) || (ended && !traffic)) return null;

  // The deployment counts the release that it is moving towards, which is the old one during a rollback.
  const target = phase === "rolling_back" ? from_release : release;
  const replicasOf = (number: number) => {
    if (number === target) return { ready, desired: desired };
    const replicas = (page?.items ?? []).filter((replica) => replica.release === number && replica.desired_run);
    return { ready: replicas.filter((replica) => replica.ready).length, desired: replicas.length };
  };
  const totalReady = replicasOf(release).ready + replicasOf(from_release).ready;
  const totalRequests = traffic ? traffic.old.requests + traffic.new.requests : 0;
  const oldRate = errorRate(traffic?.old);
  const threshold = oldRate === undefined ? undefined : oldRate + ERROR_RATE_MARGIN;
  const [oldName, newName] = sideNames(deployment);
  const sides = [
    { name: oldName, number: from_release, metrics: traffic?.old, share: weight == null ? undefined : 1 - weight / 100, fill: "bg-chart-2" },
    { name: newName, number: release, metrics: traffic?.new, share: weight == null ? undefined : weight / 100, fill: "bg-chart-1" },
  ];

  return (
    <div className="space-y-3">
      <div className="grid grid-cols-2 gap-3 md:gap-4">
        {sides.map(({ name, number, metrics, share, fill }) => {
          const replicas = replicasOf(number);
          const partial = number !== target && !!page?.next_page_token;
          const effectiveShare = share ?? (page && !page.next_page_token && totalReady > 0 ? replicas.ready / totalReady : undefined);
          const rate = errorRate(metrics);
          const isNew = number === release;
          return (
            <section key={name} aria-label={name} className="min-w-0 overflow-clip rounded-lg border border-line bg-card shadow-card">
              <header className="flex min-h-12 flex-wrap items-center gap-x-2 border-b border-line px-4 py-2">
                <span data-shape className={`size-2.5 rounded-xs ${fill}`} />
                <h2 className="font-semibold">{name}</h2>
                <span className="text-sm text-soft">Release {number}</span>
              </header>
              <dl className="grid grid-cols-1 gap-4 p-4 sm:grid-cols-2 xl:grid-cols-3">
                {!ended && (
                  <>
                    <Metric label="Traffic weight" detail={share === undefined ? "By replica count" : metrics && totalRequests > 0 ? `${percent(metrics.requests / totalRequests)} measured` : "Not measured"}>
                      {effectiveShare !== undefined && percent(effectiveShare)}
                    </Metric>
                    <Metric label="Replicas" detail={partial ? "Ready, at least" : "Ready"}>
                      {(page || number === target) && <ReplicaCount ready={replicas.ready} desired={replicas.desired} />}
                    </Metric>
                  </>
                )}
                <Metric label="Requests" detail={metrics && (ended ? "In the last step" : "In this step")}>
                  {metrics?.requests.toLocaleString("en")}
                </Metric>
                <Metric label="Error rate" bad={isNew && rate !== undefined && threshold !== undefined && rate > threshold} detail={metrics && `${metrics.errors.toLocaleString("en")} failed`}>
                  {rate !== undefined && percent(rate)}
                </Metric>
                <Metric label="p50 latency">{formatLatency(metrics?.p50_ms)}</Metric>
                <Metric label="p95 latency">{formatLatency(metrics?.p95_ms)}</Metric>
              </dl>
              {!ended && (
                <div className="h-1 bg-idle-soft">
                  <div className={`h-full ${fill}`} style={{ width: `${100 * (effectiveShare ?? 0)}%` }} />
                </div>
              )}
            </section>
          );
        })}
      </div>
      {traffic ? (
        <Banner title={traffic.verdict ? `Analysis: ${traffic.verdict}` : "Analysis"}>
          <span className="text-sm text-soft">
            Release {release} fails if its error rate is significantly higher{threshold !== undefined && ` and above ${percent(threshold)}`}, or if significantly more of its requests are slow.
          </span>
        </Banner>
      ) : (
        <Banner title="No request metrics">
          <span className="text-sm text-soft">No requests have been measured, so only health checks are evaluated.{weight != null && " Traffic weights apply only to requests through the ingress, or through a router that follows them."}</span>
        </Banner>
      )}
    </div>
  );
}

function Metric({ label, detail, bad, children }: { label: string; detail?: string; bad?: boolean; children: ReactNode }) {
  return (
    <div className="min-w-0">
      <dt className="text-sm text-soft">{label}</dt>
      <dd>
        {children ? <div className={`text-xl font-semibold tracking-tight ${bad ? "text-bad" : ""}`}>{children}</div> : <div className="text-sm leading-7.5 text-soft">No data</div>}
        {detail && <div className="text-xs text-soft">{detail}</div>}
      </dd>
    </div>
  );
}
