import { useMutation } from "@tanstack/react-query";
import { Link } from "@tanstack/react-router";
import { useMemo, useState } from "react";
import { ApiError, get, type Query, save, withQuery } from "../../api/client";
import { useDenied, useScopesWith } from "../../api/me";
import type { ErrorGroups, HistoryLine, LogHistogram, LogPage, RequestRoutes, Workload } from "../../api/types";
import { plain } from "../../lib/ansi";
import { count } from "../../lib/format";
import { StatusBadge } from "../../ui/badge";
import { ErrorBanner } from "../../ui/banner";
import { Button, buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Checkbox, Select } from "../../ui/form";
import { Icon } from "../../ui/icons";
import { Loaded, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { toast } from "../../ui/toast";
import { useIsNarrow } from "../../ui/use-narrow";
import { RANGES } from "../metrics/range";
import { activeRollout, type Rollout } from "../replicas/replicas";
import { ErrorList } from "./error-groups";
import { refreshInterval } from "./histogram";
import { MAX_LINES } from "./log-buffer";
import { Gaps, HistoryStart } from "./log-coverage";
import { LogFilters, type LogView, useFilterOptions } from "./log-filters";
import { Histogram } from "./log-histogram";
import { formatDay } from "./log-line";
import { LogList } from "./log-list";
import { hasRequestField, highlighter, isTimestamp, type LogParameters, shortlyBefore } from "./log-query";
import { coveringRange, RangeSelect } from "./log-range";
import { LogLink, type LogScope, useLogParameters } from "./log-scope";
import { LogSearch } from "./log-search";
import { RouteTable } from "./request-routes";
import { type LineSearch, useLogLines } from "./use-log-lines";
import { usePreference } from "./use-preference";

const PAGE_LINES = 500;
const DOWNLOAD_PAGE_LINES = 5_000;
const MAX_DOWNLOAD_LINES = 2_000_000;
const CONTEXT_LINES = 100;
const SUMMARY_MS = 60_000;

const VIEWS = [
  { value: "lines", label: "Lines" },
  { value: "errors", label: "Errors" },
  { value: "requests", label: "Requests" },
] as const;
const DEFAULT_SINCE = { lines: undefined, errors: "1d", requests: "1h" };
const TIME_ZONES = [
  { value: "local", label: "Local" },
  { value: "utc", label: "UTC" },
] as const;

/** The logs of a workload, or of its replica with this name or ID. */
export function WorkloadLogs({ workload: { project, environment, workload, deployment }, replica }: { workload: Workload; replica?: string }) {
  return <LogViewer scope={{ project, environment, workload, replica }} rollout={activeRollout(deployment)} />;
}

interface LogViewerProps {
  scope: LogScope;
  rollout?: Rollout;
}

/** Searches and follows logs, and summarizes their errors and requests. The route must accept `LOG_PARAMETERS`. */
export function LogViewer(props: LogViewerProps) {
  const { project, environment } = props.scope;
  const denied = useDenied(["logs", props.scope]);
  // One readable environment is enough for a project, because the server leaves out the others.
  const allowed = useScopesWith("logs")?.some((held) => !held.project || (held.project === project && (!held.environment || !environment || held.environment === environment)));
  if (allowed) return <Logs {...props} />;
  return (
    <Card flush>
      {denied ? (
        <EmptyState icon="logs" title="You cannot view these logs">
          {denied}.
        </EmptyState>
      ) : (
        <Skeleton />
      )}
    </Card>
  );
}

/** Saves every matching line of the range, and not only the loaded ones. */
async function download(path: string, query: Query, only: string | undefined, { project, environment, workload, replica }: LogScope) {
  const parts: Blob[] = [];
  const until = query.until ?? new Date().toISOString();
  let [cursor, total]: [string | null | undefined, number] = [undefined, 0];
  do {
    const page: LogPage = await get(path, { ...query, until, order: "oldest", limit: DOWNLOAD_PAGE_LINES, cursor });
    const lines = page.lines.filter(({ stream }) => !only || stream === only);
    parts.push(new Blob(lines.map((line) => `${line.at} ${environment ? "" : `${line.environment}/`}${line.replica} ${line.stream} ${plain(line.text)}\n`)));
    total += lines.length;
    cursor = page.next_cursor;
  } while (cursor && total < MAX_DOWNLOAD_LINES);
  save(new Blob(parts, { type: "text/plain" }), `${[project, environment, replica ?? workload].filter(Boolean).join("-")}.log`);
  if (cursor) toast(`The file has only the first ${count(total, "line", "lines")}. Select a shorter range for the rest.`, { error: true });
}

/** A range with an exact start is read from its start, and any other from its end. */
function lineSearch(path: string, filters: LineSearch["query"], { around, since, until }: LogParameters): LineSearch {
  if (around) return { path, query: { environment: filters.environment, workload: filters.workload, around, context: CONTEXT_LINES }, follow: false };
  return { path, query: { ...filters, traces: true, order: isTimestamp(since) ? "oldest" : "newest", limit: PAGE_LINES }, follow: !until };
}

function Logs({ scope, rollout }: LogViewerProps) {
  const [parameters, change] = useLogParameters();
  const { q, level, only, until, around } = parameters;
  const view = selectedOption<LogView>(VIEWS, scope.replica ? undefined : parameters.view);
  const since = parameters.since ?? DEFAULT_SINCE[view];
  const isNarrow = useIsNarrow();
  const [showFilters, setShowFilters] = useState(false);
  const [wrap, setWrap] = usePreference("logs.wrap", true);
  const [utc, setUtc] = usePreference("logs.utc", false);

  const { project, environment } = scope;
  const workload = scope.workload ?? parameters.workload;
  const replica = scope.replica ?? parameters.replica;
  const options = useFilterOptions(scope, workload);
  const path = `/v1/projects/${encodeURIComponent(project)}`;
  const common = { environment, workload, since, until, release: scope.replica ? undefined : parameters.release };
  const filters = { ...common, q, level, replica, source: scope.replica ? undefined : parameters.source };
  const log = useLogLines(view === "lines" ? lineSearch(`${path}/logs`, filters, parameters) : undefined);
  const errors = useGet<ErrorGroups>(view === "errors" ? `${path}/errors` : undefined, { ...common, lines: true }, SUMMARY_MS);
  const requests = useGet<RequestRoutes>(view === "requests" ? `${path}/requests` : undefined, { ...common, q }, SUMMARY_MS);
  const { coverage, error } = view === "lines" ? log : view === "errors" ? { coverage: errors.data?.coverage, error: errors.error } : { coverage: requests.data?.coverage, error: requests.error };
  const queryError = q && view !== "errors" && !around && error instanceof ApiError && error.problem.status === 400 ? error.message.replace(/^query: q: /, "") : undefined;

  // Without a start, the histogram covers the loaded lines, because counting the whole history is expensive.
  const hasHistogram = view === "lines" && !around && !queryError;
  const histogramSince = since ?? coveringRange(log.lines[0]?.at ?? until);
  const histogramQuery = { ...filters, since: histogramSince, buckets: isNarrow ? 30 : 90 };
  const histogram = useGet<LogHistogram>(hasHistogram && (since || log.coverage) ? `${path}/logs/histogram` : undefined, histogramQuery, refreshInterval(histogramSince));

  // The API has no filter for the stream, so this one applies to the loaded lines.
  const lines = useMemo(() => (only && !around ? log.lines.filter(({ stream }) => stream === only) : log.lines), [log.lines, only, around]);
  const highlight = useMemo(() => highlighter(q), [q]);
  const selected = around ? lines.find((line) => line.id === around) : undefined;
  const linkPrefix = `${scope.workload ? `/services/${project}/${environment}/${workload}?tab=logs` : withQuery("/logs", { project, environment })}&around=`;
  const showDate = !!lines[0] && formatDay(lines[0].at, utc) !== formatDay(Date.now(), utc);
  const isFiltered = !!(q || level || only || parameters.since || until || parameters.workload || filters.release || filters.source || (replica && !scope.replica));

  const saving = useMutation({
    mutationFn: () => download(`${path}/logs`, { ...filters, traces: true }, only, { ...scope, workload, replica }),
    onError: ({ message }) => toast(`Could not download the logs: ${message}`, { error: true }),
  });
  const setView = (next: string) => change({ view: next === "lines" ? undefined : next, error: undefined, order: undefined, compare: undefined });
  const viewPicker = isNarrow ? (
    <Select aria-label="View" value={view} onChange={(event) => setView(event.target.value)}>
      {VIEWS.map(({ value, label }) => (
        <option key={value} value={value}>
          {label}
        </option>
      ))}
    </Select>
  ) : (
    <SegmentedControl label="View" options={VIEWS} value={view} onChange={setView} />
  );
  const footer = (
    <>
      <span className="flex flex-wrap items-center gap-x-3 gap-y-1">
        {log.isLive && <StatusBadge status={log.error ? "Reconnecting" : "Following"} tone={log.error ? "warn" : "good"} />}
        {log.coverage && <span>{`${lines.length < log.lines.length ? `${lines.length.toLocaleString("en")} of ` : ""}${count(log.lines.length, "line", "lines")} loaded`}</span>}
        <HistoryStart coverage={coverage} utc={utc} />
      </span>
      <span className="flex flex-wrap items-center gap-x-4 gap-y-2 text-text">
        {view === "lines" && (
          <span className="pt-1">
            <Checkbox label="Wrap lines" checked={wrap} onChange={(event) => setWrap(event.target.checked)} />
          </span>
        )}
        <SegmentedControl label="Time zone" options={TIME_ZONES} value={utc ? "utc" : "local"} onChange={(zone) => setUtc(zone === "utc")} />
      </span>
    </>
  );
  const omitsRequests = !scope.replica && !filters.source && hasRequestField(q);
  const searchRequests = omitsRequests && (
    <LogLink patch={{ source: "all" }} className={buttonClass()}>
      Search requests too
    </LogLink>
  );
  const empty = log.coverage ? (
    <EmptyState icon={isFiltered ? "search" : "logs"} title={isFiltered ? "No matching lines" : "No logs yet"} action={searchRequests}>
      {omitsRequests && "Only the replicas' output was searched, and not the requests that the ingress served. "}
      {log.loadMore ? "Only a part of the range has been searched so far." : log.isLive && "New lines will appear here as they are written."}
    </EmptyState>
  ) : (
    <Skeleton lines={6} />
  );
  return (
    <Card flush footer={footer}>
      <div className="flex flex-col">
        <div className={`space-y-2 p-2 md:px-4 md:py-2.5 ${hasHistogram ? "max-md:pb-0.5 md:pb-1" : "border-b border-line"}`}>
          <div className="flex flex-wrap items-center gap-1.5 md:gap-2">
            {!scope.replica && viewPicker}
            {view === "errors" ? <span className="flex-1" /> : <LogSearch query={q} error={queryError} onChange={(next) => change({ q: next })} />}
            {isNarrow && <Button icon="filter" variant={isFiltered ? "primary" : "secondary"} aria-label="Filters" aria-expanded={showFilters} onClick={() => setShowFilters(!showFilters)} />}
          </div>
          {(showFilters || !isNarrow) && (
            <div className="flex flex-wrap items-center gap-2">
              <RangeSelect since={since} until={until} utc={utc} allowAll={view === "lines"} onChange={change} />
              <LogFilters scope={scope} view={view} options={options} rollout={rollout} />
              <span className="ml-auto flex gap-1">
                {environment && workload && (
                  <Link to="/services/$project/$environment/$workload" params={{ project, environment, workload }} search={{ tab: "metrics", replica, range: since && coveringRange(since, RANGES) }} className={buttonClass("ghost")}>
                    <Icon name="activity" />
                    View metrics
                  </Link>
                )}
                {view === "lines" && <Button variant="ghost" icon="download" aria-label="Download logs" disabledReason={lines.length === 0 && "No logs to download"} loading={saving.isPending} onClick={() => saving.mutate()} />}
              </span>
            </div>
          )}
        </div>
        {hasHistogram && <Histogram data={histogram.data} failed={histogram.isError} utc={utc} onSelect={change} />}
        <Gaps coverage={coverage} />
        {view === "lines" && around && log.coverage && <LinkedLineBar line={selected} />}
        {view === "lines" && !!log.error && !queryError && !log.isLive && <ErrorBanner error={log.error} className="m-4" />}
        {view === "lines" && (log.coverage || !log.error) && (
          <LogList
            key={log.key}
            lines={lines}
            options={{ project, wrap, utc, showDate, showEnvironment: !environment, highlight, linkPrefix, rollout }}
            replicas={options.replicas}
            startAtEnd={!around && !isTimestamp(since)}
            isLive={log.isLive}
            selected={selected?.id}
            isLoadingMore={log.isLoadingMore}
            onLoadMore={log.lines.length < MAX_LINES && !around ? log.loadMore : undefined}
            empty={empty}
          />
        )}
        {view === "errors" && <Loaded of={errors}>{({ groups }) => <ErrorList groups={groups} scope={scope} />}</Loaded>}
        {view === "requests" && !queryError && <Loaded of={requests}>{({ routes }) => <RouteTable routes={routes} scope={scope} since={since ?? DEFAULT_SINCE.requests} />}</Loaded>}
      </div>
    </Card>
  );
}

/** Explains what is shown around a linked line, and leads back to a search. */
function LinkedLineBar({ line }: { line?: HistoryLine }) {
  return (
    <div className="flex flex-wrap items-center gap-x-4 border-b border-line bg-subtle px-4 py-1.5 text-sm">
      <span className="mr-auto">{line ? `Surrounding lines of ${line.replica}, without filters` : "The linked line is no longer available."}</span>
      {line && (
        <LogLink patch={{ q: undefined, level: undefined, only: undefined, source: line.stream === "access" ? "all" : undefined, since: shortlyBefore(Date.parse(line.at)), until: undefined }} className="link py-0.5">
          Show all lines from here
        </LogLink>
      )}
      <LogLink patch={{}} className="link py-0.5">
        Show search results
      </LogLink>
    </div>
  );
}
