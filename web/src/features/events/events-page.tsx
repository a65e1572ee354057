import { useSearch } from "@tanstack/react-router";
import { useScope, useSetSearch } from "../../app/scope";
import { all, among, any, starts } from "../../lib/filter";
import { StatusDot } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { ExportButton } from "../../ui/export-button";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { SubjectLink } from "../workloads/links";
import { capitalize, eventId, eventText, eventTone, type FeedEvent, NEWEST_FIRST, scopeFilter } from "./events";

/** Each type selects the event kinds with these prefixes. */
const TYPES = [
  { value: "all", label: "All", prefixes: [] },
  { value: "deployments", label: "Deployments", prefixes: ["deployment_", "workload_", "environment_", "build", "autoscale_", "pipeline"] },
  { value: "replicas", label: "Replicas", prefixes: ["copy_"] },
  { value: "jobs", label: "Jobs", prefixes: ["run_"] },
  { value: "backups", label: "Backups", prefixes: ["backup"] },
  { value: "nodes", label: "Nodes", prefixes: ["node_", "server_", "clock_"] },
  { value: "alerts", label: "Alerts", prefixes: ["alert_"] },
  { value: "council", label: "Council", prefixes: ["council"] },
] as const;

const kindLabel = (kind: string) => capitalize(kind.replace(/^copy_/, "replica_").replace(/^ca_/, "CA_").replaceAll("_", " "));

function EventMessage({ event }: { event: FeedEvent }) {
  const tone = eventTone(event);
  const cause = event.reason?.message;
  return (
    <>
      <span className="block md:hidden">
        <SubjectLink event={event} />
      </span>
      <span className={tone === "bad" ? "text-bad" : tone === "warn" ? "text-warn" : undefined}>
        <Message>{eventText(event)}</Message>
      </span>
      {cause && !cause.includes(event.message) && !event.message.includes(cause) && (
        <span className="text-soft">
          {" · "}
          <Message>{cause}</Message>
        </span>
      )}
    </>
  );
}

function EventKind({ event }: { event: FeedEvent }) {
  const tone = eventTone(event);
  return (
    <span className="flex items-center gap-2 text-soft">
      {/* An event is in the past, so it never gets the spinner. */}
      <StatusDot tone={tone === "busy" ? "idle" : tone} />
      {kindLabel(event.kind)}
    </span>
  );
}

const COLUMNS: Column<FeedEvent>[] = [
  { header: "Time", width: "6.5rem", cell: ({ at }) => <span className="text-soft"><Time at={at} /></span> },
  { header: "Type", showFrom: "xl", width: "12rem", cell: (event) => <EventKind event={event} /> },
  { header: "Object", showFrom: "md", width: "15rem", cell: (event) => <SubjectLink event={event} /> },
  { header: "Message", cell: (event) => <EventMessage event={event} /> },
];

export function EventsPage() {
  const search = useSearch({ from: "/shell/events" });
  const setSearch = useSetSearch();
  const type = selectedOption(TYPES, search.type);
  const prefixes = TYPES.find(({ value }) => value === type)?.prefixes ?? [];
  const chosen = all(any(...prefixes.map((prefix) => starts("kind", prefix))), among(["subject", "message"], search.find));
  const filter = all(scopeFilter(useScope()), chosen);
  const empty = chosen ? (
    <EmptyState icon="search" title="No matching events" action={<Button onClick={() => setSearch({ type: undefined, find: undefined })}>Clear filters</Button>} />
  ) : (
    <EmptyState icon="activity" title="No events yet">
      Deployments, restarts, job runs and backups will appear here.
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Events" cli="optimus events -f">
        <ExportButton path="/v1/events" query={{ filter, order_by: NEWEST_FIRST }} file="events.jsonl" />
      </PageHeader>
      <Toolbar>
        <SearchInput label="Search events" value={search.find} onChange={(find) => setSearch({ find })} />
        <SegmentedControl label="Type" options={TYPES} value={type} onChange={(next) => setSearch({ type: next === "all" ? undefined : next })} />
      </Toolbar>
      <Card flush>
        <List<FeedEvent> label="Events" path="/v1/events" query={{ filter }} order={NEWEST_FIRST} rowKey={eventId} columns={COLUMNS} empty={empty} />
      </Card>
    </>
  );
}
