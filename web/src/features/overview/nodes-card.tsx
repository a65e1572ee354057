import type { Node, Page } from "../../api/types";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useShared } from "../../ui/query";
import { NodeStatusBadge, ReservationMeter } from "../nodes/status";
import { NodeLink } from "../workloads/links";
import { ViewAll } from "./view-all";

const MAX_NODES = 6;
/** The overview page loads this query. */
export const NODES_QUERY = { page_size: MAX_NODES, order_by: "phase,cpu_reserved desc,name", fields: "id,name,pool,phase,cordoned,drain,cpu,cpu_reserved,memory,memory_reserved,replicas" };

const COLUMNS: Column<Node>[] = [
  { header: "Name", cell: ({ name }) => <NodeLink name={name} /> },
  { header: "Status", cell: (node) => <NodeStatusBadge node={node} /> },
  { header: "Pool", showFrom: "md", cell: ({ pool }) => <span className="text-soft">{pool}</span> },
  { header: "CPU reserved", showFrom: "md", width: "10rem", cell: (node) => <ReservationMeter capacity={node} resource="cpu" /> },
  { header: "Memory reserved", showFrom: "md", width: "10rem", cell: (node) => <ReservationMeter capacity={node} resource="memory" /> },
  { header: "Replicas", align: "right", cell: ({ replicas }) => replicas },
];

/** The nodes that are down, followed by those with the most CPU reserved. */
export function NodesCard({ total }: { total: number }) {
  const nodes = useShared<Page<Node>>("/v1/nodes", NODES_QUERY);
  return (
    <Card title="Nodes" actions={<ViewAll link={{ to: "/nodes" }}>All nodes</ViewAll>} footer={total > MAX_NODES && `Showing ${MAX_NODES} of ${total.toLocaleString("en")} nodes: down first, then by reserved CPU.`} flush>
      <Loaded of={nodes}>{({ items }) => <Table label="Nodes" rows={items} rowKey={({ id }) => id} columns={COLUMNS} empty={<EmptyState title="No nodes yet" />} />}</Loaded>
    </Card>
  );
}
