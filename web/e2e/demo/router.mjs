// A minimal router: sends requests to one service by its endpoint weights, and reports the results for canary analysis.
import { readdirSync, readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
import { join } from "node:path";
import { json } from "node:stream/consumers";

const REQUEST_INTERVAL_MS = 200;
const REPORT_INTERVAL_MS = 5000;
const LATENCY_BUCKETS = 16;
const PATHS = ["/", "/products", "/products/42", "/cart", "/checkout"];

function apiClient(world) {
  const contexts = join(world.env.XDG_CONFIG_HOME, "optimus/contexts");
  const file = readdirSync(contexts).find((name) => name.endsWith(".json"));
  const { ca_pem: ca, token } = JSON.parse(readFileSync(join(contexts, file), "utf8"));
  const headers = { authorization: `Bearer ${token}`, "content-type": "application/json" };
  const agent = new https.Agent({ ca, keepAlive: true, timeout: 60_000 });
  return (method, path, body) =>
    new Promise((resolve, reject) => {
      const request = https.request(world.origin + path, { method, headers, agent }, (response) => {
        if (response.statusCode >= 400) reject(new Error(`${method} ${path} returned ${response.statusCode}`));
        json(response).then(resolve, () => resolve(undefined));
      });
      request.on("error", reject).end(body && JSON.stringify(body));
    });
}

function pickByWeight(endpoints) {
  let rest = Math.random() * endpoints.reduce((sum, { weight }) => sum + weight, 0);
  return endpoints.find(({ weight }) => {
    rest -= weight;
    return rest < 0;
  });
}

/** Starts routing, and returns a function that stops it. */
export function startRouter(world, project, environment, workload) {
  const api = apiClient(world);
  let endpoints = [];
  let counts = new Map();

  const record = (alloc, failed, ms) => {
    const entry = counts.get(alloc) ?? { alloc, requests: 0, errors: 0, latency: new Array(LATENCY_BUCKETS).fill(0) };
    entry.requests += 1;
    entry.errors += Number(failed);
    entry.latency[Math.min(LATENCY_BUCKETS - 1, Math.max(0, Math.ceil(Math.log2(ms))))] += 1;
    counts.set(alloc, entry);
  };
  const sendRequest = () => {
    const endpoint = pickByWeight(endpoints);
    if (!endpoint) return;
    const started = performance.now();
    const finish = (failed) => record(endpoint.alloc, failed, performance.now() - started);
    const target = { host: "127.0.0.1", port: Object.values(endpoint.ports)[0], path: PATHS[Math.floor(Math.random() * PATHS.length)] };
    http.get(target, (response) => finish(response.resume().statusCode >= 500)).on("error", () => finish(true));
  };
  const report = async () => {
    const { items, index } = await api("GET", `/v1/endpoints?project=${project}&environment=${environment}`);
    endpoints = items.find((set) => set.workload === workload)?.endpoints ?? [];
    const traffic = [...counts.values()];
    counts = new Map();
    await api("POST", "/v1/endpoints/acks", { router: "edge-1", generation: index, traffic });
  };

  const timers = [setInterval(sendRequest, REQUEST_INTERVAL_MS), setInterval(() => report().catch((error) => console.error(`router: ${error.message}`)), REPORT_INTERVAL_MS)];
  return () => timers.forEach(clearInterval);
}
