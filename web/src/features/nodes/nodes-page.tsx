import { useSearch } from "@tanstack/react-router";
import type { Node } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { all, among, any, is } from "../../lib/filter";
import { statusLabel } from "../../lib/phases";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { SegmentedControl, selectedOption } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { NodeLink } from "../workloads/links";
import { nodeActions } from "./actions";
import { ClusterStats } from "./capacity-stats";
import { ClusterImpact } from "./impact";
import { JoinTokens, joinAction } from "./join-tokens";
import { NodeMap } from "./node-map";
import { NodeStatusBadge, ReservationMeter } from "./status";

const STATES = [
  { value: "all", label: "All" },
  { value: "attention", label: "Needs attention" },
  { value: "down", label: "Down" },
  { value: "cordoned", label: "Cordoned" },
] as const;

const STATE_FILTERS = { all: undefined, attention: any(is("phase", "down"), "conditions.kind:*", 'unenforced = "*"'), down: is("phase", "down"), cordoned: "cordoned = true" };

const VIEWS = [
  { value: "table", label: "Table" },
  { value: "map", label: "Map" },
] as const;

function Issues({ node: { phase, last_seen, conditions = [], unenforced } }: { node: Node }) {
  if (phase !== "down" && conditions.length + unenforced.length === 0) return <span className="text-soft">–</span>;
  return (
    <span className="line-clamp-2 space-x-1 text-xs whitespace-normal">
      {phase === "down" && (
        <span>
          Last seen <Time at={last_seen} />
        </span>
      )}
      {conditions.map(({ kind, what }) => (
        <span key={kind} title={what}>
          <Tag tone="bad">{statusLabel(kind)}</Tag>
        </span>
      ))}
      {unenforced.length > 0 && <span className="text-warn" title={`Not enforced: ${unenforced.join(", ")}`}>Not enforced: {unenforced.join(", ")}</span>}
    </span>
  );
}

const COLUMNS: Column<Node>[] = [
  { header: "Name", sortBy: "name", cell: (node) => <NodeLink name={node.name} /> },
  { header: "Status", sortBy: "phase", width: "7.5rem", cell: (node) => <NodeStatusBadge node={node} /> },
  { header: "Issues", showFrom: "md", cell: (node) => <Issues node={node} /> },
  { header: "Pool", showFrom: "xl", width: "7.5rem", cell: (node) => <Tag>{node.pool}</Tag> },
  { header: "Address", showFrom: "2xl", width: "9rem", cell: (node) => <code className="text-xs text-soft">{node.address}</code> },
  { header: "Replicas", sortBy: "replicas", showFrom: "md", align: "right", width: "6rem", cell: (node) => node.replicas },
  { header: "CPU reserved", sortBy: "cpu_reserved", showFrom: "md", width: "10rem", cell: (node) => <ReservationMeter capacity={node} resource="cpu" /> },
  { header: "Memory reserved", sortBy: "memory_reserved", showFrom: "md", width: "10rem", cell: (node) => <ReservationMeter capacity={node} resource="memory" /> },
];

const ADD_NODE = joinAction("agent");

export function NodesPage() {
  const search = useSearch({ from: "/shell/nodes" });
  const setSearch = useSetSearch();
  const view = selectedOption(VIEWS, search.view);
  const state = selectedOption(STATES, search.state);
  const filter = all(STATE_FILTERS[state], among(["name", "pool"], search.find));
  const empty = filter ? (
    <EmptyState icon="search" title="No matching nodes" action={<Button onClick={() => setSearch({ state: undefined, find: undefined })}>Clear filters</Button>} />
  ) : (
    <EmptyState icon="nodes" title="No nodes yet" action={<ActionButton action={{ ...ADD_NODE, label: "Add the first node" }} />}>
      A node is a host that runs the agent. Workloads cannot start until a node has joined.
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Nodes" primary={ADD_NODE} cli="optimus nodes" />
      <div className="space-y-5">
        <ClusterStats />
        <div>
          <Toolbar>
            <SearchInput label="Search by name or pool" value={search.find} onChange={(find) => setSearch({ find })} />
            <SegmentedControl label="Status" options={STATES} value={state} onChange={(next) => setSearch({ state: next === "all" ? undefined : next })} />
            <span className="flex-1 max-sm:hidden" />
            <SegmentedControl label="View" options={VIEWS} value={view} onChange={(next) => setSearch({ view: next === "map" ? next : undefined })} />
          </Toolbar>
          {view === "map" ? (
            <NodeMap filter={filter} zoom={search.zoom} empty={empty} />
          ) : (
            <Card flush>
              <List<Node>
                label="Nodes"
                path="/v1/nodes"
                query={{ filter }}
                rowKey={(node) => node.id}
                columns={COLUMNS}
                rowMenu={{ name: (node) => node.name, actions: (node) => Object.values(nodeActions(node)) }}
                order={search.order}
                onOrderChange={(order) => setSearch({ order })}
                empty={empty}
              />
            </Card>
          )}
        </div>
        <ClusterImpact />
        <JoinTokens />
      </div>
    </>
  );
}
