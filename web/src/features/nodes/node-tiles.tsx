import { useNavigate } from "@tanstack/react-router";
import { type MouseEvent, memo } from "react";
import type { Node } from "../../api/types";
import { count } from "../../lib/format";
import { meterTone } from "../../ui/meter";
import { nodeStatus, RESOURCE_NAMES, type Resource, reservation } from "./status";

const FILLS = { accent: "bg-chart-1/40", warn: "bg-warn-fill/55", bad: "bg-bad-fill/55" };
const BORDERS = { up: "border border-line-strong bg-subtle", down: "border-2 border-bad-fill bg-bad-soft", cordoned: "border-2 border-dashed border-warn-fill" };

/** Unchanged nodes keep their identity across refetches, so only the changed tiles render again. */
const Tile = memo(function Tile({ node, resource, dense }: { node: Node; resource: Resource; dense: boolean }) {
  const status = nodeStatus(node);
  const { value, label } = reservation(node, resource);
  const summary = `${node.name}: ${status}, ${label}, ${count(node.replicas, "replica", "replicas")}`;
  const box = `relative grid cursor-pointer place-content-center overflow-hidden text-xs font-medium ${BORDERS[status === "up" || status === "down" ? status : "cordoned"]}`;
  const content = (
    <>
      {status !== "down" && <span className={`absolute inset-x-0 bottom-0 ${FILLS[meterTone(value)]}`} style={{ height: `${value * 100}%` }} />}
      <span aria-hidden="true" className="relative">
        {status === "down" ? "×" : !dense && node.replicas}
      </span>
    </>
  );
  // A dense tile is smaller than the minimum target size. The other zoom levels and the table have the accessible links.
  if (dense) {
    return (
      <li aria-hidden="true" data-node={node.name} data-shape title={summary} className={`size-4 rounded-xs ${box}`}>
        {content}
      </li>
    );
  }
  return (
    <li>
      <a href={`/nodes/${encodeURIComponent(node.name)}`} data-node={node.name} data-shape aria-label={summary} title={summary} className={`size-9 rounded-md hover:border-accent ${box}`}>
        {content}
      </a>
    </li>
  );
});

/** Shows each node as two gauges: reserved CPU on the left, and reserved memory on the right. */
export function NodeTiles({ nodes, dense }: { nodes: Node[]; dense: boolean }) {
  const navigate = useNavigate();
  // One listener handles all tiles, because each `Link` would subscribe to the router.
  const onClick = (event: MouseEvent) => {
    const node = (event.target as HTMLElement).closest<HTMLElement>("[data-node]")?.dataset.node;
    if (!node || event.button !== 0 || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
    event.preventDefault();
    void navigate({ to: "/nodes/$node", params: { node } });
  };
  return (
    <div className="grid gap-x-8 gap-y-3 md:grid-cols-2">
      {(["cpu", "memory"] as const).map((resource) => (
        <div key={resource}>
          <p className="mb-1.5 text-xs text-soft">{RESOURCE_NAMES[resource]} reserved</p>
          {/* biome-ignore lint/a11y/useKeyWithClickEvents: The links inside dispatch a click on Enter. */}
          <ul onClick={onClick} aria-label={`Nodes by reserved ${resource === "cpu" ? "CPU" : resource}`} className={`flex flex-wrap ${dense ? "gap-0.75" : "gap-1.5"}`}>
            {nodes.map((node) => (
              <Tile key={node.id} node={node} resource={resource} dense={dense} />
            ))}
          </ul>
        </div>
      ))}
    </div>
  );
}

const LEGEND = { Reserved: FILLS.accent, "Over 75%": FILLS.warn, "Over 90%": FILLS.bad, "Cordoned or draining": BORDERS.cordoned, Down: BORDERS.down };

export function TileLegend({ numbered }: { numbered: boolean }) {
  return (
    <>
      <ul aria-label="Legend" className="flex flex-wrap gap-x-4 gap-y-1 text-xs">
        {Object.entries(LEGEND).map(([label, style]) => (
          <li key={label} className="flex items-center gap-1.5">
            <span data-shape className={`size-3 rounded-xs ${style}`} />
            {label}
          </li>
        ))}
      </ul>
      {numbered && <span className="text-xs">Numbers are replica counts.</span>}
    </>
  );
}
