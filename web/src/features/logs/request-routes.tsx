import type { RequestRoute } from "../../api/types";
import { percent } from "../../lib/format";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Checkbox, Select } from "../../ui/form";
import { addTerms, routeQuery } from "./log-query";
import { LogLink, type LogScope, useLogParameters } from "./log-scope";
import { type Comparison, MEASURES, parseComparison, type RouteRow, releasesOf, routeRows } from "./routes";

/** The table is not virtualized, and a large project has thousands of routes. */
const MAX_ROWS = 300;

const number = (value: number) => value.toLocaleString("en");
const latency = (ms: number) => `${number(ms)} ms`;

const MEASURE_COLUMNS = [
  { header: "Requests", sortBy: "count", format: number },
  { header: "4xx", sortBy: "client_errors", format: percent },
  { header: "5xx", sortBy: "errors", format: percent },
  { header: "p50", sortBy: "p50", format: latency },
  { header: "p95", sortBy: "p95", format: latency },
  { header: "p99", sortBy: "p99", format: latency },
] as const;

/** The requests of the selected range by route. `since` is the start of that range. */
export function RouteTable({ routes, scope, since }: { routes: RequestRoute[]; scope: LogScope; since: string }) {
  const [{ q, order, compare }, change] = useLogParameters();
  // Each workload numbers its own releases, so only those of one workload can be compared.
  const isOneWorkload = new Set(routes.map(({ environment, workload }) => `${environment}/${workload}`)).size === 1;
  const comparison = isOneWorkload ? parseComparison(compare) : undefined;
  const rows = routeRows(routes, order, comparison);
  if (routes.length === 0) {
    return (
      <EmptyState icon="globe" title={q ? "No matching requests" : "No requests in this range"}>
        Requests will appear here as the ingress serves them, unless a service turns its access log off.
      </EmptyState>
    );
  }
  const routeCell = ({ environment, workload, method, route }: RouteRow) => {
    const query = routeQuery(method, route);
    const narrowing = scope.workload ? {} : { environment, workload };
    return (
      <div className="min-w-24 wrap-anywhere">
        <span className="mr-2 font-mono text-xs text-soft max-md:block">{method}</span>
        {query ? (
          <LogLink patch={{ ...narrowing, view: undefined, source: "access", level: undefined, only: undefined, replica: undefined, since, q: addTerms(q, query) }} title="Show the matching requests" className="name-link">
            {route}
          </LogLink>
        ) : (
          route
        )}
        {!scope.workload && <span className="block text-xs text-soft">{`${environment}/${workload}`}</span>}
      </div>
    );
  };
  const measureColumn = ({ header, sortBy, format }: (typeof MEASURE_COLUMNS)[number]): Column<RouteRow> => ({
    header,
    sortBy,
    align: "right",
    width: "7rem",
    showFrom: sortBy.startsWith("p") ? "md" : undefined,
    cell: ({ stats, baseline }) => (
      <>
        <span className={sortBy === "errors" && stats?.server_errors ? "font-semibold text-bad" : undefined}>{stats ? format(MEASURES[sortBy](stats)) : "–"}</span>
        {comparison && <span className="block text-xs text-soft">was {baseline ? format(MEASURES[sortBy](baseline)) : "–"}</span>}
      </>
    ),
  });
  return (
    <>
      <div className="flex min-h-12 flex-wrap items-center gap-2 border-b border-line px-4 py-2 text-sm">
        {isOneWorkload ? <ComparisonPicker releases={releasesOf(routes)} comparison={comparison} onChange={(next) => change({ compare: next?.join("-") })} /> : <span className="text-soft">Select one service and environment to compare its releases.</span>}
      </div>
      <Table
        label="Routes"
        rows={rows.slice(0, MAX_ROWS)}
        rowKey={({ environment, workload, method, route }) => `${environment}/${workload} ${method} ${route}`}
        columns={[{ header: "Route", sortBy: "route", cell: routeCell }, ...MEASURE_COLUMNS.map(measureColumn)]}
        order={order}
        onOrderChange={(next) => change({ order: next })}
        empty={<EmptyState title="Neither release served a request in this range" />}
      />
      {rows.length > MAX_ROWS && <p className="border-t border-line px-4 py-2 text-xs text-soft">{`Showing the first ${MAX_ROWS} of ${number(rows.length)} routes.`}</p>}
    </>
  );
}

function ComparisonPicker({ releases, comparison, onChange }: { releases: number[]; comparison?: Comparison; onChange: (comparison?: Comparison) => void }) {
  const [newest = 0, previous] = releases;
  if (!comparison && previous === undefined) return <span className="text-soft">To compare releases, select a range in which two of them served requests.</span>;
  const select = (label: string, value: number, toComparison: (release: number) => Comparison) => (
    <Select aria-label={label} value={value} onChange={(event) => onChange(toComparison(Number(event.target.value)))}>
      {[...new Set([...releases, value])].map((release) => (
        <option key={release} value={release}>
          Release {release}
        </option>
      ))}
    </Select>
  );
  return (
    <>
      <span className="mr-2 pt-1">
        <Checkbox label="Compare releases" checked={!!comparison} onChange={() => onChange(comparison ? undefined : [previous ?? newest, newest])} />
      </span>
      {comparison && (
        <span className="flex flex-wrap items-center gap-2">
          {select("Compared release", comparison[1], (release) => [comparison[0], release])}
          with
          {select("Baseline release", comparison[0], (baseline) => [baseline, comparison[1]])}
        </span>
      )}
    </>
  );
}
