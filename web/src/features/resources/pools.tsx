import { Link } from "@tanstack/react-router";
import { optimus } from "../../api/client";
import type { Pool } from "../../api/types";
import type { Action } from "../../ui/action";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Checkbox, formText } from "../../ui/form";
import { List } from "../../ui/virtual-list";
import { ReservationMeter } from "../nodes/status";

const LAYOUTS: Record<Pool["layout"], { label: string; hint: string }> = {
  spread: { label: "Spread", hint: "Distribute replicas evenly across the nodes." },
  "bin-pack": { label: "Bin-pack", hint: "Fill the busiest nodes first, to use as few nodes as possible." },
};

const layoutAction = (pool: Pool): Action => ({
  label: "Change layout",
  title: `Change layout of ${pool.name}`,
  icon: "edit",
  needs: ["nodes:admin"],
  dialog: (
    <>
      <p>The layout applies to new replicas. Running replicas will not be moved.</p>
      <fieldset aria-label="Layout" className="space-y-2">
        {Object.entries(LAYOUTS).map(([layout, text]) => (
          <Checkbox key={layout} type="radio" name="layout" value={layout} defaultChecked={layout === pool.layout} {...text} />
        ))}
      </fieldset>
    </>
  ),
  request: (form) => {
    const layout = formText(form, "layout");
    return { method: "PUT", path: `/v1/pools/${encodeURIComponent(pool.name)}`, body: { layout }, cli: optimus("pool", "set", pool.name, ["--layout", layout]) };
  },
  success: `Layout of ${pool.name} changed.`,
});

const COLUMNS: Column<Pool>[] = [
  {
    header: "Name",
    cell: ({ name }) => (
      <Link to="/nodes" search={{ find: name }} className="name-link">
        {name}
      </Link>
    ),
  },
  { header: "Layout", showFrom: "md", cell: ({ layout }) => LAYOUTS[layout]?.label ?? layout },
  { header: "Nodes up", align: "right", width: "6.5rem", cell: ({ nodes, nodes_up }) => <span className={nodes_up < nodes ? "font-medium text-bad" : ""}>{`${nodes_up} of ${nodes}`}</span> },
  { header: "Replicas", showFrom: "md", align: "right", width: "6.5rem", cell: (pool) => pool.replicas },
  { header: "CPU reserved", showFrom: "md", cell: (pool) => <ReservationMeter capacity={pool} resource="cpu" /> },
  { header: "Memory reserved", showFrom: "md", cell: (pool) => <ReservationMeter capacity={pool} resource="memory" /> },
];

export function Pools() {
  return (
    <Card flush>
      <List<Pool>
        label="Node pools"
        path="/v1/pools"
        rowKey={(pool) => pool.name}
        columns={COLUMNS}
        rowMenu={{ name: (pool) => pool.name, actions: (pool) => [layoutAction(pool)] }}
        empty={<EmptyState icon="nodes" title="No node pools yet">A pool is a group of nodes that workloads select by name. The default pool is created when the first node joins.</EmptyState>}
      />
    </Card>
  );
}
