import type { ReactNode } from "react";
import type { Node, Page } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { count } from "../../lib/format";
import { Card } from "../../ui/card";
import { Loaded, useGet } from "../../ui/query";
import { SegmentedControl } from "../../ui/tabs";
import { NodeLink } from "../workloads/links";
import { NodeCards } from "./node-cards";
import { NodeTiles, TileLegend } from "./node-tiles";
import { NodeStatusBadge, nodeStatus } from "./status";

const ZOOMS = [
  { value: "detailed", label: "Detailed" },
  { value: "compact", label: "Compact" },
  { value: "dense", label: "Dense" },
] as const;

const QUERY = { page_size: 1000, order_by: "name", fields: "id,name,pool,phase,cordoned,drain,cpu,cpu_reserved,memory,memory_reserved,replicas" };
const MAX_UNAVAILABLE = 12;

/** Returns the most detailed zoom level at which the nodes still fit on a screen or two. */
const defaultZoom = (nodes: number) => (nodes <= 16 ? "detailed" : nodes <= 150 ? "compact" : "dense");

/** Draws the nodes by pool: as cards with their replicas, or as tiles that show hundreds at once. */
export function NodeMap({ filter, zoom: requestedZoom, empty }: { filter?: string; zoom?: string; empty: ReactNode }) {
  const query = useGet<Page<Node>>("/v1/nodes", { ...QUERY, filter });
  const setSearch = useSetSearch();
  const nodes = query.data?.items ?? [];
  if (nodes.length === 0) {
    return (
      <Card flush>
        <Loaded of={query} lines={8}>
          {() => empty}
        </Loaded>
      </Card>
    );
  }
  const zoom = ZOOMS.find(({ value }) => value === requestedZoom)?.value ?? defaultZoom(nodes.length);
  const pools = [...new Set(nodes.map((node) => node.pool))].sort();
  return (
    <Card
      title="Node map"
      description={query.data?.next_page_token && `Showing the first ${count(nodes.length, "node", "nodes")}. Search to see the others.`}
      actions={<SegmentedControl label="Zoom" options={ZOOMS} value={zoom} onChange={(next) => setSearch({ zoom: next })} />}
      footer={zoom !== "detailed" && <TileLegend numbered={zoom === "compact"} />}
    >
      <Loaded of={query}>
        {() => (
          <div className="space-y-5">
            {pools.map((pool) => {
              const members = nodes.filter((node) => node.pool === pool);
              return (
                <div key={pool}>
                  <h3 className="mb-2 text-sm text-soft">
                    Pool{" "}
                    <button type="button" className="name-link min-h-6" onClick={() => setSearch({ find: pool, zoom: undefined })}>
                      {pool}
                    </button>{" "}
                    · {count(members.length, "node", "nodes")}
                  </h3>
                  {zoom === "detailed" ? <NodeCards nodes={members} /> : <NodeTiles nodes={members} dense={zoom === "dense"} />}
                </div>
              );
            })}
            {zoom !== "detailed" && <UnavailableNodes nodes={nodes.filter((node) => nodeStatus(node) !== "up")} />}
          </div>
        )}
      </Loaded>
    </Card>
  );
}

/** Tiles have no names, so the nodes that accept no replicas are listed below them. */
function UnavailableNodes({ nodes }: { nodes: Node[] }) {
  if (nodes.length === 0) return null;
  const downFirst = nodes.toSorted((a, b) => Number(b.phase === "down") - Number(a.phase === "down"));
  return (
    <ul className="flex flex-wrap items-center gap-x-5 gap-y-2 text-sm" aria-label="Unavailable nodes">
      {downFirst.slice(0, MAX_UNAVAILABLE).map((node) => (
        <li key={node.id}>
          <NodeLink name={node.name} /> <NodeStatusBadge node={node} />
        </li>
      ))}
      {nodes.length > MAX_UNAVAILABLE && <li className="text-soft">and {nodes.length - MAX_UNAVAILABLE} more</li>}
    </ul>
  );
}
