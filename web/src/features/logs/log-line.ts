/** Pure helpers for single log lines: timestamps and JSON formatting. */
import { plain } from "../../lib/ansi";

/** Formats a time as `2026-05-04T14:03:59.120`, without its zone. */
export function wallClock(at: string | number, utc: boolean): string {
  const date = new Date(at);
  return new Date(+date - (utc ? 0 : date.getTimezoneOffset() * 60_000)).toISOString().slice(0, 23);
}

/** Formats a time as `14:03:59.120`. */
export const formatTime = (at: string | number, utc: boolean) => wallClock(at, utc).slice(11);

/** Formats a date as `4 May`. */
export const formatDay = (at: string | number, utc: boolean) => new Date(at).toLocaleDateString("en-GB", { day: "numeric", month: "short", timeZone: utc ? "UTC" : undefined });

/** Formats a time as `4 May, 14:03:59`. */
export const formatMoment = (at: string | number, utc: boolean) => `${formatDay(at, utc)}, ${formatTime(at, utc).slice(0, 8)}`;

/** Formats a range as `4 May, 14:03:59 – 14:10:00`. The end has a date only if it is on another day. */
export function formatRange(from: string | number, to: string | number, utc: boolean): string {
  return `${formatMoment(from, utc)} – ${formatDay(from, utc) === formatDay(to, utc) ? formatTime(to, utc).slice(0, 8) : formatMoment(to, utc)}`;
}

export function isJsonObject(text: string): boolean {
  const source = plain(text).trim();
  if (!source.startsWith("{")) return false;
  try {
    JSON.parse(source);
    return true;
  } catch {
    return false;
  }
}

const JSON_TOKEN = /"(?:\\.|[^"\\])*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:]+/g;
const ANSI = { key: 34, string: 32, literal: 33 };

/** Indents valid JSON and adds ANSI colours. It works on tokens, because parsing would round 64-bit IDs. */
export function formatJson(text: string): string {
  const tokens = plain(text).match(JSON_TOKEN) ?? [];
  let depth = 0;
  const newline = (change: number) => {
    depth += change;
    return `\n${"  ".repeat(depth)}`;
  };
  const format = (token: string, index: number) => {
    if (token === "{" || token === "[") return token + newline(1);
    if (token === "}" || token === "]") return newline(-1) + token;
    if (token === ",") return token + newline(0);
    if (token === ":") return ": ";
    const colour = tokens[index + 1] === ":" ? ANSI.key : token.startsWith('"') ? ANSI.string : ANSI.literal;
    return `\u001b[${colour}m${token}\u001b[0m`;
  };
  return tokens.map(format).join("");
}
