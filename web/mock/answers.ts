/**
 * An API that answers as its document says it may, without a server: with everything there can be (`full`), with long lists
 * (`many`), with only what must be there (`least`), or with lists that are empty. What a page takes for granted and the document does not breaks it here.
 */
import { DATABASE_OFFERS, REPLICATIONS } from "./databases";
import { COMMITS, STAGES } from "./pipelines";
import { NOTICES, PROBLEMS } from "./problems";
import { type MockRequest, PROMOTION_REFUSAL, sampleChange, sampleRelease, sampleRollback } from "./releases";
import { REPORT, SETTINGS } from "./settings";

type Json = null | boolean | number | string | Json[] | { [name: string]: Json };
interface Schema {
  $ref?: string;
  type?: string | string[];
  format?: string;
  enum?: Json[];
  example?: Json;
  minimum?: number;
  allOf?: Schema[];
  oneOf?: Schema[];
  items?: Schema;
  properties?: Record<string, Schema>;
  required?: string[];
  additionalProperties?: Schema | boolean;
}
interface Operation {
  responses: Record<string, { content?: Record<string, { schema?: Schema }> }>;
}
export interface Document {
  paths: Record<string, Record<string, Operation>>;
  components: { schemas: Record<string, Schema> };
}

export const AMOUNTS = ["full", "many", "least", "empty"] as const;
export type Amount = (typeof AMOUNTS)[number];

/** Deeper than this only what must be there is. */
const DEPTH = 7;
const ITEMS = 3;
/** A page of a long list, unless another size is asked for. */
const MANY = 100;
/** Of many only so many differ from the usual. */
const ODD = 11;
const MINUTE_MS = 60_000;

/** Words that make sense where a schema says only that there is one. */
const WORDS: Record<string, string[]> = {
  project: ["shop", "search"],
  environment: ["prod", "staging"],
  workload: ["web", "orders", "mailer"],
  name: ["web", "orders", "mailer"],
  replica: ["web-0", "web-1", "web-2"],
  level: ["info", "error", "warn"],
  method: ["GET", "POST"],
  route: ["/products/:id", "/cart", "(other)"],
  node_name: ["fra-1", "fra-2", "ams-1"],
  role: ["viewer", "operator", "admin"],
  subject: ["shop/prod/web-0", "shop/prod/web", "node/fra-1"],
  message: ["exited with status 3 after 2s", "all copies are ready", "joined the cluster"],
  summary: ["2 of 3 copies of web are ready"],
  rule: ["high-5xx-rate", "crash-loop", "node-down"],
  group: ["shop/prod/web", "node/fra-1"],
  next_step: ["optimus diagnose shop/prod/web"],
  stream: ["stdout", "stderr"],
  text: ["GET /healthz 200", "error: no route to the database"],
  strategy: ["canary", "rolling", "blue-green"],
  trigger: ["deploy", "restart"],
  permissions: ["view", "nodes", "events", "audit", "cluster:view", "deploy", "scale", "restart", "stop", "remove", "exec", "logs", "secrets", "backup", "run", "approve", "nodes:admin", "cluster:admin", "access", "quotas:admin", "volumes", "environments:admin", "admin", "signal", "actions", "tokens", "webhooks"],
  kind: ["copy_exited", "deployment_ended", "node_joined"],
  source: ['name = "web"\nrun = "./app"  # what is started\nreplicas = 3\n'],
  cron: ["0 3 * * *"],
  pool: ["default", "default", "gpu"],
  address: ["10.0.0.5:7601"],
  code: ["OPT-2302"],
  host: ["shop.example.com", "api.example.com", "search.example.com"],
  hosts: ["example.com", "*.example.com", "example.org"],
  url: ["https://shop.example.com"],
  urls: ["https://shop.example.com", "https://www.example.com", "https://web.prod.shop.apps.example.com"],
  preview_url: ["https://web.pr-12.shop.apps.example.com"],
  title: ["Add a wish list", "Fix the rounding of taxes", "Update the dependencies"],
  author: ["ana", "ben", "cleo"],
  branch: ["wish-list", "fix/taxes", "update"],
  default_branch: ["main"],
  issuer: ["Example CA"],
  problems: ["cannot open port 80: address in use", "cannot open port 443: address in use", "service names need root"],
  status: ["done", "current", "waiting"],
};
/** What things are called, by what they are. */
const CALLED: Record<string, string[]> = {
  Certificate: ["wildcard", "shop", "internal"],
  Environment: ["prod", "staging"],
  IdentityProvider: ["staff", "partners", "pipelines"],
  Node: ["fra-1", "fra-2", "ams-1"],
  Pool: ["default", "gpu"],
  Role: ["viewer", "operator", "admin"],
  Secret: ["DATABASE_URL", "API_KEY", "SMTP_PASSWORD"],
  ServerView: ["one", "two", "three"],
  User: ["ana", "ben", "cleo"],
  Volume: ["data", "uploads"],
  Webhook: ["chat", "pager"],
};
const NAMES = ["workload", "name", "replica", "node_name", "host"];
const PLACE = ["project", "environment", "workload"];
/** Moments that are still to come. */
const AHEAD = /^(next|next_at|next_attempt|not_after|ends_at|.*until|deadline(_at)?|.*expires_at)$/;
const UNITS: Record<string, string> = { cpu: "millicores", memory_working: "bytes", net_receive: "bytes_per_second" };
/** The unit and a typical value of the gauges whose names match. */
const GAUGE_UNITS: [RegExp, string, number][] = [[/percent|pressure/, "percent", 20], [/cpu/, "millicores", 100], [/memory/, "bytes", 2 ** 25], [/rate/, "per_second", 40], [/latency/, "milliseconds", 30]];
const NUMBERS: Record<string, number[]> = { release: [4, 3], replicas_desired: [3, 8], replicas_ready: [2, 8], cpu: [4, 2], cpu_reserved: [1.5, 1], weight: [5, 25, 50] };

const pick = <T,>(of: T[], n: number): T | undefined => of[n % of.length];
const uuid = (n: number) => `00000000-0000-4000-8000-${String(n).padStart(12, "0")}`;

export class Answers {
  #page = MANY;
  #metrics = Object.keys(UNITS);
  #given: Record<string, string> = {};
  #item = "";

  constructor(
    readonly document: Document,
    readonly amount: Amount,
    readonly now: number,
  ) {}

  /** What `GET /v1/nodes/fra-1` is answered; undefined where there is no such operation. */
  answer(method: string, path: string, body: MockRequest = {}): { json?: Json; lines?: boolean; status: number } | undefined {
    const [asked = "", query] = path.split("?");
    const wanted = new URLSearchParams(query);
    this.#item = "";
    this.#page = Number(wanted.get("page_size")) || MANY;
    this.#metrics = wanted.get("metrics")?.split(",") ?? Object.keys(UNITS);
    for (const [template, operations] of Object.entries(this.document.paths)) {
      const operation = operations[method.toLowerCase()];
      const names: string[] = [];
      // A verb is of the path as it is written; what stands for a name has none.
      const pattern = template.replace(/[.*+?^$()|[\]\\]/g, "\\$&").replace(/\{(\w+)\}/g, (_, name: string) => {
        names.push(name);
        return "([^/:]+)";
      });
      const found = operation && new RegExp(`^${pattern}$`).exec(asked);
      if (!found) continue;
      const [status, response] = Object.entries(operation.responses).find(([code]) => code.startsWith("2")) ?? ["204", {}];
      const content = response.content ?? {};
      const schema = (content["application/json"] ?? content["application/x-ndjson"])?.schema;
      // Who asks for `shop/prod/web` gets that, and what belongs to it.
      this.#given = Object.fromEntries(names.map((name, i) => [name === "env" ? "environment" : name, decodeURIComponent(found[i + 1] ?? "")]));
      const json = schema && this.#value(schema, "", 0, 0);
      return { status: Number(status), lines: !content["application/json"], json, ...this.#dependingOnBody(template, body, json as object) };
    }
    return undefined;
  }

  #dependingOnBody(template: string, body: MockRequest, sample: object): { json?: Json; status?: number } {
    if (!this.#whole(0)) return {};
    if (template.endsWith(":rollback")) return { json: { ...sample, ...sampleRollback(body, this.#given) } as object as Json };
    if (!template.endsWith("{env}:promote") || this.#given.project !== "search") return {};
    return body.force ? { json: { ...sample, warnings: [PROMOTION_REFUSAL] } } : { status: 409, json: { detail: PROMOTION_REFUSAL } };
  }

  #value(schema: Schema, name: string, depth: number, n: number): Json {
    if (schema.$ref) {
      const of = schema.$ref.split("/").at(-1) ?? "";
      if (of === "Timestamp") return new Date(this.now + (AHEAD.test(name) ? n + 1 : name === "ended_at" ? -n : -n - 1) * 7 * MINUTE_MS).toISOString();
      if (of === "MetricHistory") return this.#history();
      if (of === "LogHistogram" && this.#whole(depth)) return this.#logHistogram();
      if (of === "GaugeHistory") return this.#gaugeHistory();
      if (of === "TrafficHistory") return { ...(this.#value(this.document.components.schemas[of] ?? {}, of, depth, n) as object), ...this.#traffic() };
      if (of === "ProblemList" && this.amount !== "least") return this.#problems();
      if (of === "WorkloadSettings" && this.#whole(depth)) return SETTINGS;
      if (of === "ChangeReport" && this.#whole(depth)) return REPORT as Json;
      if (of === "DatabaseReplication") return pick(REPLICATIONS, n) ?? null;
      if (of === "DatabaseOffers" && this.#whole(depth)) return DATABASE_OFFERS;
      if (of === "NeedsResponse") return { unmet: [] };
      if (of === "CommitInfo") return pick(COMMITS, n) ?? null;
      if (of === "WorkloadUsage") return this.#usage(n);
      // What is on a page is written out in it, without a name of its own.
      if (of.startsWith("Page_")) this.#item = of.slice(5);
      return this.#called(of, this.#value(this.document.components.schemas[of] ?? {}, name || of, depth, n), n);
    }
    if (schema.allOf) {
      const parts = schema.allOf.map((part) => this.#value(part, name, depth, n));
      return Object.assign({}, ...parts) as Json;
    }
    if (schema.oneOf) {
      const some = schema.oneOf.filter((part) => part.type !== "null");
      // Shapes in turn, so that each is seen. Some hold others of their kind: far down the first one ends that.
      return this.#value(pick(some, depth === 0 || depth > DEPTH ? 0 : n) ?? {}, name, depth, n);
    }
    if (schema.enum) return pick(schema.enum, this.#usual(n) ? 0 : n) ?? null;
    const type = Array.isArray(schema.type) ? (schema.type.find((one) => one !== "null") ?? "null") : schema.type;
    switch (type) {
      case "array":
        return this.#list(schema, name, depth);
      case "string":
        return this.#text(schema, name, n);
      case "integer":
      case "number":
        return pick(NUMBERS[name] ?? [], n) ?? (typeof schema.example === "number" ? schema.example : Math.max(schema.minimum ?? 0, n + 1));
      case "boolean":
        return name === "current" || name === "ready" || name === "desired_run" || name === "node_up" || name === "alive" ? n % 3 !== 2 : false;
      case "null":
        return null;
    }
    const object: { [name: string]: Json } = {};
    for (const [field, of] of Object.entries(schema.properties ?? {})) {
      // There is one page of everything.
      if (field === "next_page_token") continue;
      // A plan with an unmet need would keep the forms from being submitted.
      if (field === "unmet_need") continue;
      // Hazards and refused visits are rare, and would hide the usual state of every deployment.
      if (field === "hazards" || field === "first_visit") continue;
      // Few nodes of a list are drained.
      if (field === "drain" && depth > 1 && (n % 3 !== 2 || this.#usual(n))) continue;
      // Only the workload `db` is a database.
      if ((field === "database" || field === "database_role") && this.#given.workload !== "db") continue;
      const must = schema.required?.includes(field);
      if (must || this.#whole(depth)) object[field] = this.#value(of, field, depth + 1, n);
    }
    if (typeof schema.additionalProperties === "object" && this.#whole(depth)) {
      for (const key of ["web", "orders"]) object[key] = this.#value(schema.additionalProperties, key, depth + 1, n);
    }
    return object;
  }

  #called(of: string, value: Json, n: number): Json {
    if (of === "DeploymentChange" && this.#whole(0)) return sampleChange(n) as object as Json;
    if (of === "Release" && this.#whole(0)) return { ...(value as object), ...sampleRelease(n) } as object as Json;
    if (value === null || typeof value !== "object" || Array.isArray(value) || typeof value.name !== "string") return value;
    const names = CALLED[of];
    if (of === "Allocation") value.name = `${value.workload}-${n}`;
    else if (names) value.name = this.#given[of.toLowerCase()] ?? (n < names.length ? (names[n] ?? "") : `${pick(names, n)}-${n}`);
    return value;
  }

  #usual(n: number): boolean {
    return this.amount === "many" && n % ODD !== 0;
  }

  /** Whether also what need not be there is. */
  #whole(depth: number): boolean {
    return (this.amount === "full" || this.amount === "many") && depth < DEPTH;
  }

  #list(schema: Schema, name: string, depth: number): Json {
    if (name === "permissions") return WORDS.permissions ?? [];
    if (schema.items?.$ref?.endsWith("/PipelineStage") && this.#whole(depth)) return this.#stages(schema.items, depth + 1);
    // A page of something has items unless it is to be empty; lists inside of them may always be. A canary has only a few steps.
    const length = this.amount === "many" && depth <= 1 && name !== "steps" ? this.#page : this.#whole(depth) ? ITEMS : this.amount === "least" && depth <= 1 ? 1 : 0;
    const of = name === "items" && depth <= 1 ? this.#item : "";
    return Array.from({ length }, (_, i) => this.#called(of, this.#value(schema.items ?? {}, name, depth + 1, i), i));
  }

  #text(schema: Schema, name: string, n: number): string {
    const given = PLACE.includes(name) && this.#given[name];
    if (given) return given;
    if (schema.format === "uuid") return uuid(n + 1);
    if (schema.format === "date-time") return new Date(this.now - n * MINUTE_MS).toISOString();
    const words = WORDS[name] ?? [];
    // Names are told apart.
    const word = n >= words.length && NAMES.includes(name) ? `${pick(words, n)}-${n}` : pick(words, n);
    return word ?? (typeof schema.example === "string" ? schema.example : `${name.replaceAll("_", "-").toLowerCase() || "text"}-${n + 1}`);
  }

  #stages(schema: Schema, depth: number): Json {
    return STAGES.map(({ has, ...stage }, i) => {
      const sample = Object.entries(this.#value(schema, "stages", depth, STAGES.length - i) as object);
      return { ...Object.fromEntries(sample.filter(([field]) => has.split(" ").includes(field))), timeout: "10m", ...stage };
    });
  }

  #problems(): Json {
    const repeats = this.amount === "empty" ? 0 : this.amount === "many" ? ODD : 1;
    const repeated = (entries: object[]) => Array.from({ length: repeats }, () => entries).flat() as Json;
    return { problems: repeated(PROBLEMS), problems_more: 0, notices: repeated(NOTICES), notices_more: 0, index: 1 };
  }

  #usage(n: number): Json {
    const wave = (scale: number) => Array.from({ length: 30 }, (_, i) => (i < 5 * (n % 4) ? null : Math.round(scale * (2 + Math.sin(i / (2 + (n % 4)))))));
    return { step: "1m", cpu: wave(150), memory: wave(2 ** 27) };
  }

  #logHistogram(): Json {
    const buckets = Array.from({ length: 60 }, (_, i) => ({ lines: Math.round(40 * (2 + Math.sin(i / 5))), warnings: i % 7 === 0 ? 12 : 0, errors: i % 11 === 0 ? 9 : 0 }));
    return { from: new Date(this.now - 60 * MINUTE_MS).toISOString(), step: "1m", buckets, coverage: { gaps: [] } };
  }

  #traffic() {
    const points = 360;
    const wave = (scale: number) => Array.from({ length: points }, (_, i) => (this.amount === "empty" ? null : scale * (2 + Math.sin(i / 9))));
    const range = { from: new Date(this.now - 60 * MINUTE_MS).toISOString(), to: new Date(this.now).toISOString(), step: "10s" };
    return { ...range, request_rate: wave(40), error_rate: wave(0.2).reverse(), p50_ms: wave(8), p95_ms: wave(30), p99_ms: wave(70) };
  }

  #gaugeHistory(): Json {
    const points = 168;
    const series = this.#metrics.map((metric) => {
      const [, unit, scale] = GAUGE_UNITS.find(([pattern]) => pattern.test(metric)) ?? [undefined, "count", 2];
      const wave = (factor: number) => Array.from({ length: points }, (_, i) => (i < 5 || this.amount === "empty" ? null : factor * scale * (2 + Math.sin(i / 4))));
      return { metric, unit, mean: wave(1), max: wave(1.4) };
    });
    return { from: new Date(this.now - points * 60 * MINUTE_MS).toISOString(), to: new Date(this.now).toISOString(), step: "1h", series };
  }

  #history(): Json {
    const points = 60;
    const wave = Array.from({ length: points }, (_, i) => (i < 5 ? null : Math.round(200 + 100 * Math.sin(i / 5))));
    const series = this.#metrics.map((metric) => {
      const unit = UNITS[metric] ?? "permille";
      const mean = unit === "bytes" ? wave.map((value) => value && value * 2 ** 19) : wave;
      return { metric, unit, mean, max: mean };
    });
    return { from: new Date(this.now - points * 1000).toISOString(), to: new Date(this.now).toISOString(), step: "1s", series: this.amount === "empty" ? series.map((one) => ({ ...one, mean: [], max: [] })) : series };
  }
}
