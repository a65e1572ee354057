/** The engines, and the requests that create a database and connect a service to it. */
import { workloadPath } from "../../api/client";
import type { Database, Key } from "../../api/types";
import type { Values } from "../configure/settings";
import { variablesChange } from "../configure/variables";

export type Engine = Database["engine"];

/** Each engine's name, and its default version, memory and variable. */
export const ENGINES: Record<Engine, { title: string; version: string; versions: string[]; memory: string; variable: string }> = {
  postgres: { title: "PostgreSQL", version: "17", versions: ["18", "17", "16", "15", "14"], memory: "256M..1G", variable: "DATABASE_URL" },
  mariadb: { title: "MariaDB", version: "11.8", versions: ["11.8", "11.4", "10.11"], memory: "256M..1G", variable: "DATABASE_URL" },
  valkey: { title: "Valkey", version: "9", versions: ["9", "8"], memory: "64M..512M", variable: "REDIS_URL" },
  redis: { title: "Redis", version: "8", versions: ["8", "7"], memory: "64M..512M", variable: "REDIS_URL" },
};

export const engineLabel = ({ engine, version, running_version }: Pick<Database, "engine" | "version" | "running_version">) =>
  `${ENGINES[engine].title} ${running_version ?? version}`;

export const databasePath = (key: Key) => workloadPath(key).replace(/workloads(?=\/[^/]+$)/, "databases");

export function databaseFile(name: string, fields: { engine: Engine; version: string; memory?: string; standby?: true }): string {
  // JSON's strings are also TOML.
  const lines = Object.entries(fields).flatMap(([key, value]) => (value === undefined ? [] : `${key} = ${JSON.stringify(value)}\n`));
  const retention = fields.engine === "postgres" ? 'backup.wal_retention = "14d"\n' : "";
  return `[database.${name}]\n${lines.join("")}${retention}`;
}

const urlReference = (database: string) => `{{ databases.${database}.url }}`;

/** Returns the change that passes a database's URL to a service. */
export const connectChange = (values: Values, variable: string, database: string) => variablesChange(values, [{ name: variable, value: urlReference(database), secret: false }]);

/** Returns a warning if connecting will replace one of the service's variables or secrets. */
export function replacementWarning({ env = {}, secrets = [] }: Values, variable: string, database: string): string | undefined {
  const consequence = "This will replace it with the database's URL, and no data will be copied.";
  if (secrets.includes(variable)) return `The service already uses the secret \`${variable}\`. ${consequence} The secret will stay in the environment.`;
  return Object.hasOwn(env, variable) && env[variable] !== urlReference(database) ? `The service already has the variable \`${variable}\`. ${consequence}` : undefined;
}

export type Replication = NonNullable<Database["replication"]>;

export const REPLICATION_STATES: Record<Replication["state"], string> = { starting: "Starting", behind: "Behind", in_sync: "In sync", switching: "Switching", recovering: "Recovering" };

export const instanceText = (instance: Replication["standby"]) => (instance ? `${instance.replica} on ${instance.node_name}` : "None");

/** Returns why the server would refuse a switchover. */
export function switchoverBlocker({ phase, replication }: Pick<Database, "phase" | "replication">): string | undefined {
  if (replication?.state === "switching") return "The primary is already being changed";
  if (!replication?.failover_safe) return "The standby is not ready to take over";
  return phase === "deploying" ? "A deployment is in progress" : undefined;
}
