/** Interprets right sizes, forecasts and loads. */
import type { Forecast, Gauge, ResourceSizing } from "../../api/types";
import { bytes, cores, milliseconds, span } from "../../lib/format";
import type { Tone } from "../../lib/phases";

/** An outlook reads two weeks of hourly history, and changes slowly. */
export const OUTLOOK_REFRESH_MS = 5 * 60_000;

const DAY_MS = 86_400_000;

export const RESOURCES = {
  cpu: { label: "CPU", format: (millicores: number) => cores(millicores / 1000) },
  memory: { label: "Memory", format: bytes },
};
export type Resource = keyof typeof RESOURCES;

/** Describes the history that a right size still lacks, such as "3 h of 24 h". */
export const historyProgress = ({ history, history_needed }: ResourceSizing) => `${span(milliseconds(history))} of ${span(milliseconds(history_needed ?? history))}`;

/** Describes the change of all replicas' limits together. */
export function savingText(resource: Resource, saving: number) {
  const amount = RESOURCES[resource].format(Math.abs(saving));
  return saving === 0 ? "No change" : saving > 0 ? `Saves ${amount}` : `Adds ${amount}`;
}

/** Returns the time until a resource is full: zero if it already is, and infinity if it does not grow steadily. */
function timeLeft({ used_percent, full_at }: Forecast, now: number) {
  if (used_percent >= 100) return 0;
  return full_at ? Math.max(0, Date.parse(full_at) - now) : Number.POSITIVE_INFINITY;
}

export function forecastStatus(forecast: Forecast, now: number): { label: string; tone: Tone } {
  const left = timeLeft(forecast, now);
  if (left === Number.POSITIVE_INFINITY) return { label: "Not expected", tone: "idle" };
  return { label: left === 0 ? "Now" : `In ${span(left)}`, tone: left < 2 * DAY_MS ? "bad" : left < 14 * DAY_MS ? "warn" : "idle" };
}

/** Sorts forecasts by the time left, and then by usage. */
export const soonestFirst = (forecasts: Forecast[], now: number) => forecasts.toSorted((a, b) => timeLeft(a, now) - timeLeft(b, now) || b.used_percent - a.used_percent);

const rounded = (value: number) => value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 2 : 0 });

const LOADS: Partial<Record<Gauge, (value: number) => string>> = {
  cpu: (value) => `${RESOURCES.cpu.format(value)} of CPU`,
  cpu_percent: (value) => `${rounded(value)}% CPU`,
  memory_percent: (value) => `${rounded(value)}% memory`,
  request_rate: (value) => `${rounded(value)} requests/s`,
  concurrency: (value) => `${rounded(value)} concurrent requests`,
};

/** Formats a load with its unit, such as "70% CPU". */
export const loadText = (metric: Gauge, value: number) => LOADS[metric]?.(value) ?? `${rounded(value)} ${metric}`;
