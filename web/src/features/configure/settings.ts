/** A workload's settings in the shape of the project file, and the requests that change them. */
import { address, optimus, workloadPath } from "../../api/client";
import type { Key, Override, WorkloadSettings } from "../../api/types";
import type { ActionRequest } from "../../ui/action";
import type { BackupTable } from "../backups/policy";

export type Table = Record<string, unknown>;

export interface IngressValues extends Table {
  redirect_from?: string[];
  headers?: Record<string, string>;
  compress?: boolean;
  error_page?: { html: string };
  maintenance_page?: { html: string };
  auth?: string;
  basic_auth?: string;
  auth_exempt?: string[];
}

export interface ReleaseCommand extends Table {
  run: string | string[];
  rehearse?: boolean;
  lock_limit?: string;
}

/** The fields that the forms edit. The server omits defaults. */
export interface Values extends Table {
  env?: Record<string, string>;
  secrets?: string[];
  build_variables?: string[];
  domain?: string[];
  ingress?: IngressValues;
  replicas?: number | string;
  autoscale?: Table;
  cpu?: number | string;
  memory?: string;
  image?: string;
  /** Set only for a database. */
  engine?: string;
  health?: "none" | Table;
  release_command?: ReleaseCommand;
  volumes?: string[];
  container?: { mounts?: string[]; ports?: Record<string, number | string>; bind?: string; network?: string };
  port?: number | "auto";
  ports?: Record<string, number | "auto">;
  expose?: number | Record<string, number>;
  publish?: Record<string, number>;
  /** A database has a policy by default, so `false` turns it off. */
  backup?: BackupTable | false;
}

export type Settings = Omit<WorkloadSettings, "values" | "backup_in_force"> & { values: Values; backup_in_force?: BackupTable };

export interface Change {
  set?: Table;
  unset?: string[];
  add?: Record<string, string[]>;
  remove?: Record<string, string[]>;
  reset?: string[];
  reset_all?: boolean;
  toml?: string;
}

export const settingsPath = (workload: Key) => `${workloadPath(workload)}/settings`;

/** Splits "2..10" into its bounds. A single value is both. */
export function splitRange(range: string | number = ""): [low: string, high: string] {
  const [low = "", high = low] = String(range).split("..");
  return [low, high];
}

/** Returns a number for numeric text, and `undefined` for blank text. */
export const scalar = (text: string) => (/^\d*\.?\d+$/.test(text.trim()) ? Number(text) : text.trim() || undefined);

export const joinRange = (low: string, high: string) => (!low.trim() || low.trim() === high.trim() ? scalar(high) : `${low.trim()}..${high.trim()}`);

/** Accepts a pasted URL as a domain. */
export const domainRoute = (text: string) =>
  text
    .trim()
    .replace(/^https?:\/\/|\/+$/gi, "")
    .replace(/^[^/]*/, (host) => host.toLowerCase().replace(/\.$/, ""));

const isSame = (a: unknown, b: unknown) => JSON.stringify(a) === JSON.stringify(b);

/** Sets the fields that differ from `values`, and unsets those that are `undefined`. An untouched field gets no override. */
export function changeTo(values: Values, wanted: Table): Change {
  const changed = Object.entries(wanted).filter(([field, value]) => !isSame(values[field], value));
  return { set: Object.fromEntries(changed.filter(([, value]) => value !== undefined)), unset: changed.filter(([, value]) => value === undefined).map(([field]) => field) };
}

const entryFields = (lists: Change["add"] = {}) => Object.entries(lists).flatMap(([list, items]) => items.map((item) => `${list}.${item}`));

const fieldsOf = ({ set = {}, unset = [], add, remove }: Change) => [...Object.keys(set), ...unset, ...entryFields(add), ...entryFields(remove)];

export const isEmpty = (change: Change) => fieldsOf(change).length === 0 && !change.reset && !change.reset_all && change.toml === undefined;

/** Returns what a write to `field` replaces. A variable and a secret with the same name are one setting. */
function settingAt(values: Values, field: string): unknown {
  const [top = ""] = field.split(".", 1);
  const entry = field.slice(top.length + 1);
  if (entry && (top === "env" || top === "secrets")) return [values.env?.[entry], !!values.secrets?.includes(entry)];
  if (entry && top === "ingress") return values.ingress?.[entry];
  return entry && top === "domain" ? !!values.domain?.includes(entry) : values[top];
}

/** Returns whether a field that the change writes was changed by another user since `base`. */
export function conflicts(base: Settings, latest: Settings, change: Change): boolean {
  const { reset, reset_all, toml } = change;
  if (toml !== undefined) return base.toml !== latest.toml;
  if (reset || reset_all) return !isSame(base.overrides, latest.overrides);
  return fieldsOf(change).some((field) => !isSame(settingAt(base.values, field), settingAt(latest.values, field)));
}

/** Returns the overrides of `fields`. A table such as `health` includes its keys, such as `health.check`. */
export const overridesOf = ({ overrides }: Settings, ...fields: string[]): Override[] => overrides.filter(({ field }) => fields.includes(field) || fields.includes(field.split(".", 1)[0] ?? ""));

export const changeRequest = (workload: Key, change: Change, release: number): ActionRequest => ({ path: settingsPath(workload), body: { ...change, if_release: release }, cli: commandOf(workload, change, release) });

/** Returns the CLI command for a change. A change that would take several commands, and so several deployments, uses `optimus api`. */
function commandOf(workload: Key, change: Change, release: number): string {
  const name = address(workload);
  const { set = {}, unset = [], add = {}, remove = {}, reset, reset_all } = change;
  if (reset || reset_all) return optimus("overrides", "reset", name, ...(reset ?? ["--all"]));
  if (add.domain) return optimus("domains", "add", ...add.domain, name);
  const assigned = [...Object.entries(set).map(([field, value]) => `${field}=${typeof value === "string" ? value : tomlValue(value)}`), ...(add.secrets ?? []).flatMap((secret) => ["--use-secret", secret])];
  const removed = [...unset, ...entryFields(remove)];
  const marksForBuild = add.build_variables || remove.build_variables;
  if (assigned.length > 0 && removed.length === 0 && !marksForBuild) return optimus("set", name, ...assigned);
  if (removed.length > 0 && assigned.length === 0 && !marksForBuild) return optimus("unset", name, ...removed);
  return optimus("api", "POST", settingsPath(workload), JSON.stringify({ ...change, if_release: release }));
}

function tomlValue(value: unknown): string {
  if (Array.isArray(value)) return `[${value.map(tomlValue).join(", ")}]`;
  if (!value || typeof value !== "object") return JSON.stringify(value);
  const pairs = Object.entries(value).flatMap(([key, item]) => (item === undefined ? [] : `${key} = ${tomlValue(item)}`));
  return `{ ${pairs.join(", ")} }`;
}
