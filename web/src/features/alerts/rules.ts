/** Scopes and precedence of alert rules, and their forms in text, the CLI and the project file. */
import type { AlertCondition, AlertRule, AlertRuleSpec, AlertScope, Gauge, GaugeUnit } from "../../api/types";
import { bytes, milliseconds, shortBytes } from "../../lib/format";

/** `metric` is charted beside the condition's alerts. */
export const CONDITIONS: Record<AlertCondition, { label: string; of: "workloads" | "nodes" | "both"; metric?: Gauge }> = {
  node_down: { label: "Node is down", of: "nodes", metric: "cpu_percent" },
  quorum_at_risk: { label: "Quorum is at risk", of: "nodes" },
  unavailable: { label: "No replica is ready", of: "workloads", metric: "ready_replicas" },
  crash_loop: { label: "A replica is crash-looping", of: "workloads", metric: "ready_replicas" },
  out_of_memory: { label: "A process was OOM-killed", of: "workloads", metric: "memory_percent" },
  backup_overdue: { label: "Backup is overdue", of: "workloads" },
  restore_test_failed: { label: "Restore test failed", of: "workloads" },
  primary_down: { label: "A database's primary is down", of: "workloads" },
  no_redundancy: { label: "A database's standby is not in sync", of: "workloads" },
  database_failover: { label: "A database failed over", of: "workloads" },
  database_refusing: { label: "A database refuses its application", of: "workloads" },
  database_near_limit: { label: "A database is close to a limit", of: "workloads" },
  volume_failover: { label: "A service failed over from a backup", of: "workloads" },
  job_failed: { label: "A job's run failed", of: "workloads" },
  replicas_not_ready: { label: "Some replicas are not ready", of: "workloads", metric: "ready_replicas" },
  pipeline_failed: { label: "A pipeline run of a deployed branch failed", of: "workloads" },
  repository_failing: { label: "Requests to the git host fail", of: "workloads" },
  tunnel_unreachable: { label: "Tunnel port is unreachable", of: "nodes" },
  deployment_failed: { label: "A deployment failed or was rolled back", of: "workloads" },
  requests_rejected: { label: "All requests get 4xx responses", of: "workloads", metric: "request_rate" },
  delivery_failing: { label: "Deliveries to a receiver or webhook fail", of: "nodes" },
  dns_update_failing: { label: "Managed DNS records cannot be updated", of: "nodes" },
  dns_dead_node: { label: "A domain points to a node that is down", of: "nodes" },
  bucket_failing: { label: "The cluster's state does not reach its bucket", of: "nodes" },
  bucket_not_owned: { label: "Another cluster has taken over the bucket", of: "nodes" },
  certificate_expiring: { label: "Certificate is expiring", of: "both" },
};

const SUFFIXES: Record<Exclude<GaugeUnit, "bytes">, string> = { millicores: " millicores", percent: "%", count: "", per_second: "/s", milliseconds: " ms" };

/** Returns `shop`, `shop/prod` or `shop/prod/web`, or an empty string if the scope has no project. */
export const scopePath = ({ project, environment, workload }: AlertScope) => [project, environment, workload].filter(Boolean).join("/");

export const scopeLabel = (scope: AlertScope) => (scope.nodes ? "all nodes" : scopePath(scope) || "all workloads");

export function covers(outer: AlertScope, inner: AlertScope): boolean {
  return !outer.nodes === !inner.nodes && (["project", "environment", "workload"] as const).every((field) => !outer[field] || outer[field] === inner[field]);
}

export function scopeFlags(scope: AlertScope): string[] {
  if (scope.nodes) return ["--nodes"];
  if (scope.workload) return ["--workload", scopePath(scope)];
  return [...(scope.project ? ["--project", scope.project] : []), ...(scope.environment ? ["--env", scope.environment] : [])];
}

export const hasSettings = ({ spec }: AlertRule) => Boolean(spec.metric || spec.condition || spec.search);

/** Returns the settings that a rule has in a scope. `rules` must be in the API's order. A disabled rule may have no settings of its own. */
export function settingsIn(rules: AlertRule[], name: string, scope: AlertScope): AlertRuleSpec | undefined {
  return rules.findLast((rule) => rule.name === name && covers(rule.scope, scope) && hasSettings(rule))?.spec;
}

export interface RuleRow extends AlertRule {
  /** The default or project-file rule of the same scope that this rule replaces. */
  replaces?: AlertRule;
}

export const ruleKey = ({ name, scope }: Pick<AlertRule, "name" | "scope">) => `${name} for ${scopeLabel(scope)}`;

/** Returns the rule in effect for each name and scope. A rule without settings shows those that it hides. */
export function ruleRows(rules: AlertRule[]): RuleRow[] {
  const rows = new Map<string, RuleRow>();
  for (const rule of rules) {
    const settings = hasSettings(rule) ? rule.spec : settingsIn(rules, rule.name, rule.scope);
    const spec = { ...settings, disabled: rule.spec.disabled };
    rows.set(ruleKey(rule), { ...rule, spec, replaces: rows.get(ruleKey(rule)) });
  }
  return [...rows.values()];
}

const duration = (spec: AlertRuleSpec) => (spec.for && milliseconds(spec.for) > 0 ? spec.for : undefined);

/** The time over which a search counts lines if its rule sets none. */
export const DEFAULT_WINDOW = "5m";

function describeSearch({ search, above, window }: AlertRuleSpec): string {
  const lines = above ? `More than ${above} log ${above === 1 ? "line" : "lines"}` : "A log line";
  return `${lines} in ${window ?? DEFAULT_WINDOW} matching ${search}`;
}

/** Describes when a rule fires, such as `disk_percent above 90% for 5m`. */
export function describeRule(spec: AlertRuleSpec, unit: GaugeUnit = "count"): string {
  if (spec.search) return [describeSearch(spec), duration(spec)].filter(Boolean).join(", for ");
  const value = spec.above ?? spec.below ?? 0;
  const threshold = unit === "bytes" ? bytes(value) : `${value}${SUFFIXES[unit]}`;
  const when = spec.metric ? `${spec.metric} ${spec.above == null ? "below" : "above"} ${threshold}` : spec.condition && CONDITIONS[spec.condition].label;
  return [when, duration(spec)].filter(Boolean).join(" for ");
}

/** Returns the line that defines a rule in a workload's table of the project file. */
export function projectFileLine(name: string, spec: AlertRuleSpec, unit?: GaugeUnit): string {
  if (spec.disabled) return `alerts.${name} = false`;
  const size = (value?: number | null) => (unit === "bytes" && value && value % 1024 === 0 ? shortBytes(value) : value);
  const fields = { metric: spec.metric, search: spec.search, above: size(spec.above), below: size(spec.below), window: spec.window, condition: spec.condition, for: duration(spec), severity: spec.severity, next_step: spec.next_step };
  // JSON strings and numbers are valid TOML.
  const pairs = Object.entries(fields).flatMap(([key, value]) => (value == null ? [] : [`${key} = ${JSON.stringify(value)}`]));
  return `alerts.${name} = { ${pairs.join(", ")} }`;
}
