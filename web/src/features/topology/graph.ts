/** Derives the graph of an environment from its workloads and volumes. */
import type { Key, Volume, Workload } from "../../api/types";
import { HEALTH_FIELDS, type HealthInput } from "../workloads/health";
import { withoutScheme } from "../workloads/network";
import type { Edge } from "./layout";

type Spec = Workload["spec"];

export interface GraphWorkload extends HealthInput, Key {
  replicas_ready: number;
  endpoints?: string[];
  urls?: string[];
  spec: Pick<Spec, "kind" | "ports" | "inside" | "placement"> & { network?: Partial<Spec["network"]>; env?: Spec["env"]; update?: Pick<Spec["update"], "after"> };
}

/** The `fields` that a list must request for `buildGraph`. */
export const GRAPH_FIELDS = `${HEALTH_FIELDS},endpoints,urls,spec.network,spec.env,spec.ports,spec.update.after,spec.inside.files,spec.placement.volumes`;

export interface VolumeRef {
  name: string;
  /** Unset if the volume does not exist, or the user may not list volumes. */
  volume?: Volume;
}

/** An address at which a workload is reached from outside. */
interface Entry {
  title: string;
  detail: string;
  url?: string;
}

export type GraphNode = { id: string; name: string } & (
  | ({ kind: "entry" } & Entry)
  | { kind: "workload"; workload: GraphWorkload; dependencies: string[]; volumes: VolumeRef[] }
  | { kind: "unknown" }
  | { kind: "volume"; volume: Volume }
);

export interface GraphEdge extends Edge {
  /** `template` means that a config file or a variable refers to the target. `after` only orders deployments. */
  kind: "entry" | "template" | "after";
}

const SERVICE_REFERENCE = /\{\{\s*services\.([\w-]+)(?:\.host|\.port)?\s*\}\}/g;
const DATABASE_REFERENCE = /\{\{\s*databases\.([\w-]+)\.\w+\s*\}\}/g;
const MAX_DOMAINS = 3;

function dependenciesOf({ workload, spec }: GraphWorkload): GraphEdge[] {
  const kinds = new Map<string, GraphEdge["kind"]>();
  for (const name of spec.update?.after ?? []) kinds.set(name, "after");
  for (const file of Object.values(spec.inside?.files ?? {})) for (const name of file.services ?? []) kinds.set(name, "template");
  const values = Object.values(spec.env ?? {}).join();
  for (const [, name = ""] of [...values.matchAll(SERVICE_REFERENCE), ...values.matchAll(DATABASE_REFERENCE)]) kinds.set(name.replaceAll("_", "-"), "template");
  kinds.delete(workload);
  return [...kinds].map(([to, kind]) => ({ from: workload, to, kind }));
}

/** Returns a workload's published ports and domains. Without a domain, it has its default URL, or else its replicas' endpoints. */
function entriesOf({ spec, urls = [], endpoints = [] }: GraphWorkload, isBackend: boolean): Entry[] {
  const { domains = [], publish = {} } = spec.network ?? {};
  const entries: Entry[] = domains.slice(0, MAX_DOMAINS).map(({ host, path = "" }, index) => ({
    title: host,
    detail: index === MAX_DOMAINS - 1 && domains.length > MAX_DOMAINS ? `and ${domains.length - MAX_DOMAINS} more` : path ? `Path ${path}` : "Domain",
    url: urls.find((url) => withoutScheme(url).replace(/:\d+/, "") === host + path),
  }));
  const [defaultUrl, endpoint] = [urls[0], endpoints[0]];
  if (domains.length === 0 && defaultUrl) entries.push({ title: withoutScheme(defaultUrl), detail: "Default URL", url: defaultUrl });
  // Only the host ports that are evidently meant for clients are drawn.
  if (entries.length === 0 && endpoint && (!isBackend || spec.ports?.some((port) => port.fixed))) {
    entries.push({ title: withoutScheme(endpoint), detail: endpoints.length > 1 ? `and ${endpoints.length - 1} more` : "Endpoint", url: endpoint });
  }
  return [...entries, ...Object.values(publish).map((port) => ({ title: `TCP ${port}`, detail: "Published port" }))];
}

export function buildGraph(workloads: GraphWorkload[], volumes: Volume[]): { nodes: GraphNode[]; edges: GraphEdge[] } {
  const byName = new Map(workloads.map((workload) => [workload.workload, workload]));
  const edges = workloads.flatMap(dependenciesOf);
  const backends = new Set(edges.filter(({ from }) => byName.get(from)?.spec.kind !== "job").map(({ to }) => to));
  const nodes: GraphNode[] = [];
  for (const [name, workload] of byName) {
    const { spec } = workload;
    for (const [index, entry] of entriesOf(workload, backends.has(name)).entries()) {
      const id = `entry:${name}${index > 0 ? `:${index}` : ""}`;
      nodes.push({ kind: "entry", id, name, ...entry });
      edges.push({ from: id, to: name, kind: "entry" });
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
