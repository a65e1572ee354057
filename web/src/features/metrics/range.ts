import { useNavigate, useSearch } from "@tanstack/react-router";

/** Agents keep six hours of history. */
export const RANGES = ["5m", "15m", "1h", "6h"] as const;
/** Servers keep one hour of the fleet's totals. */
export const FLEET_RANGES = ["5m", "15m", "1h"] as const;
/** Servers keep 30 days of each workload and node, but not of single replicas. */
export const ALL_RANGES = [...RANGES, "1d", "7d", "30d"] as const;
export type Range = (typeof RANGES)[number];
export type AnyRange = (typeof ALL_RANGES)[number];

/** Returns whether a range is longer than the agents' history. */
export const isLongRange = (range: AnyRange): boolean => !RANGES.some((short) => short === range);

/** The interval between points, which is also how often a chart is refreshed. */
export const STEP_MS: Record<Range, number> = { "5m": 2_000, "15m": 5_000, "1h": 20_000, "6h": 120_000 };

const DEFAULT_RANGE = "15m";

/** The time range in the URL's `range` parameter. The route must accept that parameter. */
export function useRange<R extends AnyRange = Range>(ranges?: readonly R[]): [R | Range, (range: AnyRange) => void] {
  const offered: readonly (R | Range)[] = ranges ?? RANGES;
  const requested = useSearch({ strict: false, select: (search: { range?: string }) => search.range });
  const navigate = useNavigate();
  const setRange = (range: AnyRange) => void navigate({ to: ".", search: (search: object) => ({ ...search, range }), replace: true, resetScroll: false });
  return [offered.find((range) => range === requested) ?? DEFAULT_RANGE, setRange];
}
