import { Link } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Deployment, Page, TrafficSide } from "../../api/types";
import type { Scope } from "../../app/scope";
import { percent, share } from "../../lib/format";
import { Card } from "../../ui/card";
import { Loaded, useGet } from "../../ui/query";

/** Routers report every few seconds, without an event. */
const REFRESH_MS = 10_000;
const MAX_DEPLOYMENTS = 3;

interface Measure {
  title: string;
  value: (side: TrafficSide) => number | null | undefined;
  format: (value: number) => string;
  /** The smallest full scale, so that a negligible value does not fill its bar. */
  minScale: number;
}

const MEASURES: Measure[] = [
  { title: "Requests", value: ({ requests }) => requests, format: (value) => value.toLocaleString("en"), minScale: 1 },
  { title: "Error rate", value: ({ errors, requests }) => (requests > 0 ? errors / requests : undefined), format: percent, minScale: 0.05 },
  { title: "Latency (p95)", value: ({ p95_ms }) => p95_ms, format: (value) => `${value.toLocaleString("en")} ms`, minScale: 200 },
];

function Comparison({ deployment }: { deployment: Deployment }) {
  const { traffic, from_release: previous, release, id } = deployment;
  if (!traffic) return null;
  const sides = [
    { name: previous ? `Release ${previous} (stable)` : "Stable", counts: traffic.old, colour: "bg-chart-2" },
    { name: `Release ${release} (${deployment.strategy === "canary" ? "canary" : "new"})`, counts: traffic.new, colour: "bg-chart-1" },
  ];
  return (
    <li className="@container space-y-3 p-4">
      <div className="flex flex-wrap items-center gap-x-4 gap-y-1 text-xs text-soft">
        <Link to="/deployments/$id" params={{ id }} className="name-link mr-auto truncate text-sm">
          {address(deployment)}
        </Link>
        {sides.map(({ name, colour }) => (
          <span key={name} className="flex items-center gap-1.5">
            <span data-shape className={`size-2 rounded-xs ${colour}`} />
            {name}
          </span>
        ))}
      </div>
      <div className="grid grid-cols-1 gap-x-8 gap-y-3 @lg:grid-cols-3">
        {MEASURES.map(({ title, value, format, minScale }) => {
          const scale = Math.max(minScale, ...sides.map(({ counts }) => value(counts) ?? 0));
          return (
            <figure key={title} className="grid grid-cols-[minmax(0,1fr)_minmax(3.25rem,auto)] items-center gap-x-2 gap-y-0.5 text-sm">
              <figcaption className="col-span-2 text-soft">{title}</figcaption>
              {sides.map(({ name, counts, colour }) => {
                const amount = value(counts);
                return (
                  <div key={name} className="contents">
                    <span className="h-2.5 overflow-hidden rounded-xs bg-idle-soft">
                      <span data-shape className={`block h-full rounded-xs ${colour}`} style={{ width: `${100 * share(amount ?? 0, scale)}%` }} />
                    </span>
                    <span className="text-right font-medium tabular-nums">
                      <span className="sr-only">{name}: </span>
                      {amount == null ? "–" : format(amount)}
                    </span>
                  </div>
                );
              })}
            </figure>
          );
        })}
      </div>
    </li>
  );
}

/** Requests, errors and latency. The API has them only for running deployments that a router reports on. */
export function TrafficCard({ scope }: { scope: Scope }) {
  const query = { ...scope, page_size: MAX_DEPLOYMENTS, filter: "NOT ended_at:* AND traffic:*", fields: "id,project,environment,workload,release,from_release,strategy,traffic" };
  const deployments = useGet<Page<Deployment>>("/v1/deployments", query, REFRESH_MS);
  return (
    <Card title="Traffic and errors" actions={!!deployments.data?.items.length && <span className="text-sm text-soft">Current rollout step</span>} flush>
      <Loaded of={deployments} lines={1}>
        {({ items }) =>
          items.length === 0 ? (
            <p className="px-4 py-3.5 text-sm text-soft">No router metrics. Requests, errors and latency appear here while a router reports them for a running deployment.</p>
          ) : (
            <ul className="divide-y divide-line">
              {items.map((deployment) => (
                <Comparison key={deployment.id} deployment={deployment} />
              ))}
            </ul>
          )
        }
      </Loaded>
    </Card>
  );
}
