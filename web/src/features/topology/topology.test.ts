import { describe, expect, test } from "vitest";
import type { Volume } from "../../api/types";
import { buildGraph, type GraphWorkload } from "./graph";
import { type LayoutOptions, layoutGraph } from "./layout";

const SIZE = { width: 100, height: 40 };

/** Lays out edges written as `a>b`. */
function layout(text: string, direction: LayoutOptions["direction"] = "right") {
  const edges = text.split(" ").map((edge) => ({ from: edge.split(">")[0] ?? "", to: edge.split(">")[1] ?? "" }));
  const nodes = [...new Set(edges.flatMap(({ from, to }) => [from, to]))].map((id) => ({ id, ...SIZE }));
  return layoutGraph(nodes, edges, { direction, layerGap: 50, nodeGap: 10 });
}

const corners = ({ nodes }: ReturnType<typeof layout>) => Object.fromEntries(nodes.map(({ id, x, y }) => [id, [x, y]]));

describe("layoutGraph", () => {
  test("draws a chain as a straight line in either direction", () => {
    expect(corners(layout("a>b b>c"))).toEqual({ a: [0, 0], b: [150, 0], c: [300, 0] });
    expect(corners(layout("a>b b>c", "down"))).toEqual({ a: [0, 0], b: [0, 90], c: [0, 180] });
  });

  test("centres a parent on its children", () => {
    expect(corners(layout("a>b a>c"))).toEqual({ a: [0, 25], b: [150, 0], c: [150, 50] });
  });

  test("places a root next to its child", () => {
    expect(corners(layout("a>b b>c worker>c")).worker?.[0]).toBe(150);
  });

  test("orders a layer to avoid crossings", () => {
    const nodes = ["a", "b", "y", "x"].map((id) => ({ id, ...SIZE }));
    const result = layoutGraph(nodes, [{ from: "a", to: "x" }, { from: "b", to: "y" }], { direction: "right", layerGap: 50, nodeGap: 10 });
    for (const { points } of result.edges) expect(points[0]?.y).toBe(points[1]?.y);
  });

  test("keeps the direction of an edge that closes a cycle, and drops loops", () => {
    const { edges } = layout("a>b b>a a>a");
    expect(edges.map(({ points }) => points.map(({ x }) => x))).toEqual([[100, 150], [150, 100]]);
  });

  test("returns an empty layout for no nodes", () => {
    expect(layoutGraph([], [{ from: "a", to: "b" }], { direction: "down", layerGap: 1, nodeGap: 1 })).toEqual({ width: 0, height: 0, nodes: [], edges: [] });
  });

  test("never overlaps nodes or routes an edge through one, in random graphs", () => {
    let seed = 1;
    const random = () => {
      seed = (seed * 48_271) % 2_147_483_647;
      return seed % 9;
    };
    for (let round = 0; round < 100; round++) {
      const { nodes, edges, width, height } = layout(Array.from({ length: 12 }, () => `${random()}>${random()}`).join(" "), round % 2 ? "down" : "right");
      const midpoints = edges.flatMap(({ points }) => points.slice(1).map(({ x, y }, index) => ({ x: (x + (points[index]?.x ?? 0)) / 2, y: (y + (points[index]?.y ?? 0)) / 2 })));
      for (const a of nodes) {
        expect(a.x >= 0 && a.y >= 0 && a.x + a.width <= width && a.y + a.height <= height).toBe(true);
        expect(nodes.filter((b) => Math.abs(a.x - b.x) < a.width && Math.abs(a.y - b.y) < a.height)).toEqual([a]);
        expect(midpoints.filter(({ x, y }) => x > a.x && x < a.x + a.width && y > a.y && y < a.y + a.height)).toEqual([]);
      }
    }
  });
});

describe("buildGraph", () => {
  const workload = (name: string, spec: Partial<GraphWorkload["spec"]> = {}): GraphWorkload => ({
    project: "shop",
    environment: "prod",
    workload: name,
    phase: "ready",
    replicas_ready: 1,
    replicas_desired: 1,
    endpoints: spec.kind === "job" ? [] : ["http://127.0.0.1:20000"],
    spec: { kind: "service", ...spec },
  });
  const edges = (...workloads: GraphWorkload[]) => buildGraph(workloads, []).edges.map(({ from, to, kind }) => `${from} ${kind} ${to}`);

  test("merges a template reference and an `after` into one edge", () => {
    const web = workload("web", { update: { after: ["api", "db"] }, inside: { files: { conf: { template: "", services: ["api", "web"] } } } });
    expect(edges(web, workload("api"), workload("db"))).toEqual(["web template api", "web after db", "entry:web entry web"]);
  });

  test("gives a backend an entry point only if it has a fixed port", () => {
    expect(edges(workload("web", { update: { after: ["db"] } }), workload("db", { ports: [{ name: "sql", fixed: 5432 }] }))).toContain("entry:db entry db");
  });

  test("keeps the entry point of a service that only a job depends on", () => {
    expect(edges(workload("smoke", { kind: "job", update: { after: ["web"] } }), workload("web"))).toContain("entry:web entry web");
  });

  test("draws domains and published ports instead of endpoints", () => {
    const network = { domains: [{ host: "shop.test", path: "/api" }, { host: "*.shop.test" }], publish: { main: 15432 } };
    const { nodes } = buildGraph([{ ...workload("web", { network }), urls: ["https://shop.test:8443/api", "http://web.prod.shop.localhost"] }], []);
    expect(nodes).toMatchObject([{ title: "shop.test", detail: "Path /api", url: "https://shop.test:8443/api" }, { title: "*.shop.test", url: undefined }, { title: "TCP 15432" }, { kind: "workload" }]);
  });

  test("connects a service to those that its variables refer to", () => {
    expect(edges(workload("web", { env: { URL: "postgres://{{ services.main_db.host }}/shop" } }), workload("main-db"))).toContain("web template main-db");
  });

  test("shows missing dependencies and unused volumes", () => {
    const volumes = [{ name: "data", orphan: false }, { name: "old", orphan: true }] as Volume[];
    const { nodes } = buildGraph([workload("web", { update: { after: ["gone"] }, placement: { volumes: ["data"] } })], volumes);
    expect(nodes).toMatchObject([{ kind: "entry" }, { name: "web", volumes: [{ volume: volumes[0] }] }, { kind: "unknown", name: "gone" }, { kind: "volume", name: "old" }]);
  });
});
