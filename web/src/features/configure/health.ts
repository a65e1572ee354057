/** Converts between the `health` field of a project file and the fields of its form. */
import { scalar, type Table, type Values } from "./settings";

export const CHECKS = { automatic: "Automatic", http: "HTTP request", https: "HTTPS request", tcp: "TCP connection", grpc: "gRPC health check", command: "Command", none: "None" };
export type CheckType = keyof typeof CHECKS;

const quoted = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`);
const text = (value: unknown) => (Array.isArray(value) ? value.map(quoted).join(" ") : String(value ?? ""));
const tableOf = (health: Values["health"]): Table => (typeof health === "object" ? health : {});

export function healthDraft(health: Values["health"]) {
  const table = tableOf(health);
  const type = (Object.keys(CHECKS) as CheckType[]).find((name) => name in table) ?? (health === "none" ? "none" : "automatic");
  const { http, https, grpc, command, interval, timeout, grace, unhealthy_after } = table;
  return { type, path: text(http ?? https ?? "/"), service: text(grpc), command: text(command), interval: text(interval), timeout: text(timeout), grace: text(grace), failures: text(unhealthy_after) };
}

type HealthDraft = ReturnType<typeof healthDraft>;

/** Returns the field with the draft applied. Settings that the form does not show are kept if the check can use them. */
export function healthValue(health: Values["health"], { type, path, service, command, interval, timeout, grace, failures }: HealthDraft): Values["health"] {
  if (type === "none") return "none";
  if (type === "automatic") return undefined;
  const old = tableOf(health);
  const target = { http: path.trim(), https: path.trim(), tcp: true, grpc: service.trim(), command: command === text(old.command) ? (old.command ?? "") : command }[type];
  return {
    ...Object.fromEntries(Object.entries(old).filter(([name]) => !(name in CHECKS))),
    [type]: target,
    host: type.startsWith("http") ? old.host : undefined,
    port: type === "command" ? undefined : old.port,
    interval: scalar(interval),
    timeout: scalar(timeout),
    grace: scalar(grace),
    unhealthy_after: scalar(failures),
  };
}

export function describeHealth({ type, path, command, interval }: HealthDraft): string {
  const target = type.startsWith("http") ? ` for \`${path}\`` : type === "command" ? ` \`${command}\`` : "";
  return `${CHECKS[type]}${target}${interval && `, every ${interval}`}`;
}
