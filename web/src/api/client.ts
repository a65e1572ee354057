/** Asking the API: one place for errors, sessions that have ended, and repeated writes. */
import { pauseBefore } from "../lib/backoff";
import type { Key, Problem } from "./types";

export class ApiError extends Error {
  constructor(readonly problem: Problem) {
    super(problem.detail || problem.title);
  }
}

export type Query = Record<string, string | number | boolean | undefined | null>;

let onLoggedOut: () => void = () => {};
/** Called when the API no longer knows the session. */
export function whenLoggedOut(then: () => void) {
  onLoggedOut = then;
}

export function withQuery(path: string, query: Query = {}) {
  const pairs = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  const text = new URLSearchParams(pairs.map(([name, value]) => [name, String(value)])).toString();
  return text ? `${path}?${text}` : path;
}

export async function problemOf(response: Response): Promise<Problem> {
  const unknown: Problem = {
    type: "",
    title: `The server returned HTTP ${response.status}`,
    status: response.status,
    detail: "",
    code: "",
    request_id: response.headers.get("x-request-id") ?? "",
    errors: [],
    retryable: response.status >= 500,
  };
  try {
    return { ...unknown, ...((await response.json()) as Partial<Problem>) };
  } catch {
    return unknown;
  }
}

/** Here, 401 means a wrong password and not an ended session. */
const TAKES_PASSWORD = ["/v1/sessions", "/v1/me/password", "/v1/two-factor:begin"];

let index: number | undefined;
/** Returns the state index of the latest response. Every read that starts later reflects at least this index. */
export const latestIndex = (): number | undefined => index;

async function ask<T>(method: string, path: string, body?: unknown, signal?: AbortSignal, once: string = crypto.randomUUID(), { file, ifMatch, createOnly }: Pick<Call, "file" | "ifMatch" | "createOnly"> = {}): Promise<T> {
  const headers: Record<string, string> = { accept: "application/json" };
  if (body !== undefined) headers["content-type"] = "application/json";
  if (method !== "GET") headers["idempotency-key"] = once;
  if (ifMatch) headers["if-match"] = ifMatch;
  if (createOnly) headers["if-none-match"] = "*";
  const response = await fetch(path, { method, headers, body: body === undefined ? undefined : JSON.stringify(body), signal });
  if (!response.ok) {
    if (response.status === 401 && !TAKES_PASSWORD.includes(path)) onLoggedOut();
    throw new ApiError(await problemOf(response));
  }
  index = Number(response.headers.get("optimus-index")) || index;
  if (file) return save(await response.blob(), file) as T;
  return (response.status === 204 ? undefined : await response.json()) as T;
}

export const get = <T>(path: string, query?: Query, signal?: AbortSignal) => ask<T>("GET", withQuery(path, query), undefined, signal);
/** A bounded number of lines of JSON: what a stream has so far. */
export async function getLines<T>(path: string, query: Query, signal: AbortSignal): Promise<T[]> {
  const response = await fetch(withQuery(path, query), { headers: { accept: "application/x-ndjson" }, signal });
  if (!response.ok) throw new ApiError(await problemOf(response));
  return (await response.text()).split("\n").flatMap((line) => (line.trim() ? [JSON.parse(line) as T] : []));
}

/** Saves text or bytes as a file of whoever looks. */
export function save(content: Blob, name: string) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(content);
  link.download = name;
  link.click();
  URL.revokeObjectURL(link.href);
}

export const post = <T>(path: string, body?: unknown, signal?: AbortSignal) => ask<T>("POST", path, body, signal);

/** A change, as data: it can be done, and shown as what does the same elsewhere. */
export interface Call {
  method?: "POST" | "PUT" | "PATCH" | "DELETE";
  path: string;
  body?: unknown;
  /** What does the same on the command line. */
  cli?: string;
  /** What is in the body is nobody's business. */
  secret?: boolean;
  /** What comes back is no JSON, but to be saved under this name. */
  file?: string;
  /** The ETag that the object must still have. */
  ifMatch?: string;
  /** The object must not exist yet. */
  createOnly?: boolean;
}

export const send = <T>({ method = "POST", path, body, ...options }: Call) => ask<T>(method, path, body, undefined, undefined, options);

/** A change that finds no server is tried again for so long. */
const PATIENCE_MS = 120_000;

/** The code of a deploy that must be repeated, because a node is still pulling an image. */
const IMAGE_PENDING = "OPT-1150";
const PULL_PATIENCE_MS = 12 * 60 * 60_000;
const PULL_POLL_MS = 2000;

/** Why a change is being retried. `pull` is the server's message about an image, if that is the cause. */
export interface Retrying {
  pull?: string;
}

/** No answer at all, or one that says to come again: a leader is being elected, say. */
const passes = (error: unknown) => (error instanceof ApiError ? error.problem.status === 503 && error.problem.retryable : error instanceof TypeError);

/**
 * Sends a change until a server takes it. All tries have one key, so that it has one effect, also if an answer was lost.
 * `waits` is called before each retry.
 */
export async function sendSurely<T>({ method = "POST", path, body, ...options }: Call, stopped: AbortSignal, waits: (cause: Retrying) => void): Promise<T> {
  const once = crypto.randomUUID();
  const start = Date.now();
  let end = start + PATIENCE_MS;
  for (let failures = 1; ; failures++) {
    try {
      return await ask<T>(method, path, body, stopped, once, options);
    } catch (error) {
      const pull = error instanceof ApiError && error.problem.code === IMAGE_PENDING ? error.message : undefined;
      if (pull) end = Math.min(Date.now() + PATIENCE_MS, start + PULL_PATIENCE_MS);
      if (stopped.aborted || !passes(error) || Date.now() > end) throw error;
      waits({ pull });
      await new Promise((next) => setTimeout(next, pull ? PULL_POLL_MS : 200 + pauseBefore(failures, Math.random())));
      if (stopped.aborted) throw error;
    }
  }
}

const quoted = (text: string) => `'${text.replaceAll("'", `'\\''`)}'`;
/** A shell takes everything else apart, or for something of its own. */
const PLAIN = /^[\w@%+=:,./-]+$/;

type Word = string | number | false | null | undefined;

/** The command line that does something. What is not set is left out, a flag with its value; what people write is quoted. */
export function optimus(...words: (Word | [flag: string, value: Word])[]): string {
  const given = (word: Word): word is string | number => word !== undefined && word !== null && word !== false && word !== "";
  const parts = words.flatMap((word) => (!Array.isArray(word) ? [word] : given(word[1]) ? word : []));
  return ["optimus", ...parts.filter(given).map((part) => (PLAIN.test(String(part)) ? part : quoted(String(part))))].join(" ");
}

/** With what `optimus help environment` names. */
export function curl({ method = "POST", path, body, ifMatch }: Call, origin: string): string {
  const parts = [`curl --cacert "$OPTIMUS_CA_FILE" -H "Authorization: Bearer $OPTIMUS_TOKEN" -X ${method} ${quoted(origin + path)}`];
  if (ifMatch) parts.push(`-H ${quoted(`If-Match: ${ifMatch}`)}`);
  if (body !== undefined) parts.push(`-H 'Content-Type: application/json' -d ${quoted(JSON.stringify(body))}`);
  return parts.join(" ");
}

const seg = encodeURIComponent;
export const workloadPath = (key: Key) => `/v1/projects/${seg(key.project)}/envs/${seg(key.environment)}/workloads/${seg(key.workload)}`;
export const nodePath = (node: string) => `/v1/nodes/${seg(node)}`;
export const address = (key: Key) => `${key.project}/${key.environment}/${key.workload}`;
