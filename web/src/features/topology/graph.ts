/** Derives the graph of an environment from its workloads and volumes. */
import type { Key, Volume, Workload } from "../../api/types";
import { HEALTH_FIELDS, type HealthInput } from "../workloads/health";
import type { Edge } from "./layout";

type Spec = Workload["spec"];

export interface GraphWorkload extends HealthInput, Key {
  endpoints?: string[];
  spec: Pick<Spec, "kind" | "ports" | "inside" | "placement"> & { update?: Pick<Spec["update"], "after"> };
}

/** The `fields` that a list must request for `buildGraph`. */
export const GRAPH_FIELDS = `${HEALTH_FIELDS},endpoints,spec.ports,spec.update.after,spec.inside.files,spec.placement.volumes`;

export interface VolumeRef {
  name: string;
  /** Unset if the volume does not exist, or the user may not list volumes. */
  volume?: Volume;
}

export type GraphNode = { id: string; name: string } & (
  | { kind: "entry"; endpoints: string[] }
  | { kind: "workload"; workload: GraphWorkload; dependencies: string[]; volumes: VolumeRef[] }
  | { kind: "unknown" }
  | { kind: "volume"; volume: Volume }
);

export interface GraphEdge extends Edge {
  /** `template` means that a config file refers to the target. `after` only orders deployments. */
  kind: "entry" | "template" | "after";
}

function dependenciesOf({ workload, spec }: GraphWorkload): GraphEdge[] {
  const kinds = new Map<string, GraphEdge["kind"]>();
  for (const name of spec.update?.after ?? []) kinds.set(name, "after");
  for (const file of Object.values(spec.inside?.files ?? {})) for (const name of file.services ?? []) kinds.set(name, "template");
  kinds.delete(workload);
  return [...kinds].map(([to, kind]) => ({ from: workload, to, kind }));
}

export function buildGraph(workloads: GraphWorkload[], volumes: Volume[]): { nodes: GraphNode[]; edges: GraphEdge[] } {
  const byName = new Map(workloads.map((workload) => [workload.workload, workload]));
  const edges = workloads.flatMap(dependenciesOf);
  const backends = new Set(edges.filter(({ from }) => byName.get(from)?.spec.kind !== "job").map(({ to }) => to));
  const nodes: GraphNode[] = [];
  for (const [name, workload] of byName) {
    const { spec, endpoints = [] } = workload;
    // Every port is reachable from outside. Only those that are evidently meant for it are drawn.
    const isEntry = spec.ports?.some((port) => port.fixed) || !backends.has(name);
    if (isEntry && endpoints.length > 0) {
      nodes.push({ kind: "entry", id: `entry:${name}`, name, endpoints });
      edges.push({ from: `entry:${name}`, to: name, kind: "entry" });
    }
    nodes.push({
      kind: "workload",
      id: name,
      name,
      workload,
      dependencies: edges.filter(({ from }) => from === name).map(({ to }) => to),
      volumes: (spec.placement?.volumes ?? []).map((name) => ({ name, volume: volumes.find((volume) => volume.name === name) })),
    });
  }
  for (const name of new Set(edges.map(({ to }) => to))) if (!byName.has(name)) nodes.push({ kind: "unknown", id: name, name });
  for (const volume of volumes) if (volume.orphan) nodes.push({ kind: "volume", id: `volume:${volume.name}`, name: volume.name, volume });
  return { nodes, edges };
}
