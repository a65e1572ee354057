import type { ReactNode } from "react";
import type { Page, Pool } from "../../api/types";
import { bytes, cores, count } from "../../lib/format";
import { Stat, StatGrid } from "../../ui/card";
import { Meter } from "../../ui/meter";
import { useGet } from "../../ui/query";
import { type Capacity, RESOURCE_NAMES, reservation } from "./status";

/** Two tiles with the reserved CPU and memory. */
export function ReservationStats({ capacity }: { capacity?: Capacity }): ReactNode {
  return (["cpu", "memory"] as const).map((resource) => {
    const format = resource === "cpu" ? cores : bytes;
    return (
      <Stat key={resource} label={`${RESOURCE_NAMES[resource]} reserved`} value={capacity && format(capacity[`${resource}_reserved`])} detail={capacity ? `of ${format(capacity[resource])}` : "\u00a0"}>
        <Meter {...(capacity ? reservation(capacity, resource) : { value: 0, label: "Unknown" })} />
      </Stat>
    );
  });
}

/** The totals of all nodes. They come from the pools, which are far fewer. */
export function ClusterStats() {
  const pools = useGet<Page<Pool>>("/v1/pools", { page_size: 1000, fields: "name,nodes,nodes_up,replicas,cpu,cpu_reserved,memory,memory_reserved" }).data?.items;
  const total = (field: keyof Capacity | "nodes" | "nodes_up" | "replicas") => (pools ?? []).reduce((sum, pool) => sum + pool[field], 0);
  const down = total("nodes") - total("nodes_up");
  return (
    <StatGrid>
      <Stat label="Nodes up" value={pools && `${total("nodes_up")} of ${total("nodes")}`} tone={down > 0 ? "bad" : undefined} detail={pools && (down > 0 ? `${count(down, "node", "nodes")} down` : `In ${count(pools.length, "pool", "pools")}`)} />
      <Stat label="Replicas" value={pools && total("replicas").toLocaleString("en")} detail={pools && "On all nodes"} />
      <ReservationStats capacity={pools && { cpu: total("cpu"), cpu_reserved: total("cpu_reserved"), memory: total("memory"), memory_reserved: total("memory_reserved") }} />
    </StatGrid>
  );
}
