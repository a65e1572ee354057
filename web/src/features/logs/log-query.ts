/** Translates between the Logs page's URL, the query language and the API's parameters. */
import type { HistoryLine } from "../../api/types";
import { plain } from "../../lib/ansi";
import { milliseconds } from "../../lib/format";
import type { LOG_PARAMETERS } from "./log-parameters";

export type LogParameters = { [name in (typeof LOG_PARAMETERS)[number] | "workload"]?: string };

/** How much of the log is loaded before a line that is opened by its time. */
const LEAD_MS = 5_000;
/** How far a request's lines are searched for, before and after the line that has its ID. */
const REQUEST_WINDOW_MS = 3_600_000;

const LEVELS = ["debug", "info", "warn", "error", "fatal"];

export const isTimestamp = (time = "") => /^\d{4}-/.test(time) && !Number.isNaN(Date.parse(time));
const validTime = (time = "") => (isTimestamp(time) || /^(\d{1,5}[smhd])+$/.test(time) ? time : undefined);

/** Resolves a timestamp, or a duration before `now`. */
export const resolveTime = (time: string, now: number) => (isTimestamp(time) ? Date.parse(time) : now - milliseconds(time));

export const shortlyBefore = (at: number) => new Date(at - LEAD_MS).toISOString();

const escapeRegex = (text: string) => text.replace(/[.*+?^${}()|[\]\\]/g, "\\$&");

/** Quotes a value, unless the query language reads it literally. */
export const quote = (value: string) => (/^\w[\w.-]*$/.test(value) ? value : `"${value.replace(/["\\]/g, "\\$&")}"`);

/** Returns the term that selects a field's value, or `undefined` if the query language cannot express it. */
export function fieldTerm({ level }: Pick<HistoryLine, "level">, name: string, value: string): string | undefined {
  // `@level` takes the standard names, while a line may have `30` or `WARNING`.
  if (name === "level") return level ? `@level:${level}` : undefined;
  return /^[^\s:"]+$/.test(name) && value.trim() ? `@${name}:${quote(value)}` : undefined;
}

const TERM = /(-?)(?:(@[^\s:]+:)?"((?:\\.|[^"\\])*)"|\/(\S+|(?:\\.|[^/\\])+)\/(?=\s|$)|(\S+))/g;

export function addTerms(query: string | undefined, terms: string): string {
  const split = (text = "") => [...text.matchAll(TERM)].map(([term]) => term);
  const existing = split(query);
  return [...existing, ...new Set(split(terms).filter((term) => existing.includes("OR") || !existing.includes(term)))].join(" ");
}

/** Returns whether a query requires a field of the ingress's requests. An application can log the same fields. */
export const hasRequestField = (query = "") => [...query.matchAll(TERM)].some(([term]) => /^@(status|method|path|duration_ms):/.test(term));

/** Returns a pattern for the text that a query looks for. Fields, exclusions and patterns that browsers cannot compile are left out. */
export function highlighter(query = ""): RegExp | undefined {
  const sources = [...query.matchAll(TERM)].flatMap(([, negated, field, phrase, regex, word = ""]) => {
    if (negated || field || word.startsWith("@") || word === "OR") return [];
    if (regex === undefined) return escapeRegex(phrase?.replace(/\\(.)/g, "$1") ?? word) || [];
    try {
      return new RegExp(regex.replace("(?i)", "")).source;
    } catch {
      return [];
    }
  });
  try {
    return sources.length > 0 ? new RegExp(sources.join("|"), "gi") : undefined;
  } catch {
    // Two patterns that are valid alone can declare the same group name.
    return undefined;
  }
}

/** Validates the URL's parameters. */
export function readParameters(url: LogParameters): LogParameters {
  return {
    view: url.view,
    workload: url.workload,
    q: url.q,
    level: LEVELS.find((level) => level === url.level),
    only: url.only === "stderr" ? url.only : undefined,
    release: /^\d+$/.test(url.release ?? "") ? url.release : undefined,
    replica: url.replica,
    source: ["access", "all"].find((source) => source === url.source),
    since: validTime(url.since),
    until: validTime(url.until),
    around: url.around,
    error: url.error,
    order: url.order,
    compare: url.compare,
  };
}

const REQUEST_ID_FIELD = /(^|[._-])req(uest)?[._-]?id$/i;
const REQUEST_ID_TEXT = /req(?:uest)?[_ -]?id["']?\s*[=:]\s*["']?(\w[\w.-]{6,}\w)/i;

export function requestId({ fields = {}, text }: Pick<HistoryLine, "fields" | "text">): string | undefined {
  const field = Object.entries(fields).find(([name, value]) => REQUEST_ID_FIELD.test(name) && !["", "-", "null"].includes(value));
  return field?.[1] ?? REQUEST_ID_TEXT.exec(plain(text))?.[1];
}

/** The search for a request and every line that mentions its ID. */
export function requestSearch(id: string, at: string): LogParameters {
  const [since, until] = [-REQUEST_WINDOW_MS, REQUEST_WINDOW_MS].map((offset) => new Date(Date.parse(at) + offset).toISOString());
  return { q: `@request:${quote(id)}`, source: "all", since, until };
}

/** The query for the requests of a route such as `/users/:id`, or `undefined` for `(other)`. */
export function routeQuery(method: string, route: string): string | undefined {
  if (!route.startsWith("/")) return undefined;
  // `@path` cannot express a route: its wildcard also matches slashes, and a route includes the path with a trailing slash.
  const path = escapeRegex(route.replace(/\/$/, "")).replace(/:(id|hash)\b/g, "[^/\\s]+").replace(/\/\\\*$/, "/\\S+");
  return `@method:${quote(method)} /^\\S+\\s\\S+\\s[^/\\s]+${path}/?[?\\s]/`;
}
