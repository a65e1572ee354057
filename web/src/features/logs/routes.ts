/** Sorts request routes, and compares two releases. */
import type { RequestRoute, RequestStats } from "../../api/types";
import { share } from "../../lib/format";

export interface RouteRow extends RequestRoute {
  /** All requests, or those of the compared release. Unset if that release did not serve the route. */
  stats?: RequestStats;
  /** The requests of the release that it is compared with. */
  baseline?: RequestStats;
}

export const MEASURES = {
  count: (stats: RequestStats) => stats.count,
  client_errors: (stats: RequestStats) => share(stats.client_errors, stats.count),
  errors: (stats: RequestStats) => share(stats.server_errors, stats.count),
  p50: (stats: RequestStats) => stats.p50_ms,
  p95: (stats: RequestStats) => stats.p95_ms,
  p99: (stats: RequestStats) => stats.p99_ms,
};

export type Comparison = [baseline: number, release: number];

/** Reads the `compare` parameter, such as `3-4`. */
export function parseComparison(text = ""): Comparison | undefined {
  const found = /^(\d+)-(\d+)$/.exec(text);
  return found ? [Number(found[1]), Number(found[2])] : undefined;
}

/** Returns the releases that served any of the routes, newest first. */
export const releasesOf = (routes: RequestRoute[]) => [...new Set(routes.flatMap(({ releases }) => releases.map(({ release }) => release)))].sort((a, b) => b - a);

/** Returns the table's rows in an order such as `p95 desc`. A comparison leaves out the routes that neither release served. */
export function routeRows(routes: RequestRoute[], order = "count desc", comparison?: Comparison): RouteRow[] {
  const rows = routes.map((route): RouteRow => {
    const [baseline, stats] = comparison?.map((number) => route.releases.find(({ release }) => release === number)?.stats) ?? [undefined, route.total];
    return { ...route, stats, baseline };
  });
  const [field, direction] = order.split(" ");
  const measure = Object.entries(MEASURES).find(([name]) => name === field)?.[1];
  const value = ({ stats }: RouteRow) => (stats && measure ? measure(stats) : -1);
  const compare = (a: RouteRow, b: RouteRow) => (measure ? value(a) - value(b) : a.route.localeCompare(b.route));
  return rows.filter(({ stats, baseline }) => stats ?? baseline).sort((a, b) => (direction === "desc" ? compare(b, a) : compare(a, b)));
}
