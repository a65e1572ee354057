import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { bytes, humane, outOf } from "../../lib/format";
import { StatusDot } from "../../ui/badge";
import { Icon, type IconName } from "../../ui/icons";
import { useProblems } from "../problems/use-problems";
import { workloadHealth } from "../workloads/health";
import { workloadLink } from "../workloads/links";
import type { GraphNode, VolumeRef } from "./graph";

const CARD_PX = 60;
const VOLUME_PX = 28;

export const nodeHeight = (node: GraphNode) => CARD_PX + (node.kind === "workload" ? node.volumes.length * VOLUME_PX : 0);

const FRAME = "flex flex-col overflow-hidden rounded-lg border bg-card";
const BORDERS = { good: "border-line-strong", idle: "border-line-strong", busy: "border-busy-fill/60", warn: "border-warn-fill", bad: "border-bad-fill" };
const KIND_ICONS = { service: "services", job: "jobs", daemon: "nodes" } as const;

function Summary({ icon, title, children }: { icon: IconName; title: string; children: ReactNode }) {
  return (
    <span className="flex min-h-0 flex-1 flex-col justify-center gap-1 px-2.5">
      <span className="flex items-center gap-1.5 text-sm font-semibold">
        <Icon name={icon} className="size-3.5 text-soft" />
        <span className="truncate" title={title}>
          {title}
        </span>
      </span>
      <span className="flex items-center gap-1.5 text-xs text-soft">{children}</span>
    </span>
  );
}

function volumeUsage({ volume }: VolumeRef): string {
  if (volume && !volume.node_up) return "Node down";
  if (volume?.used == null) return "";
  return volume.size ? outOf(volume.used, volume.size, bytes) : bytes(volume.used);
}

interface NodeCardProps {
  node: GraphNode;
  highlighted: boolean;
  /** Whether all workloads are loaded, so that an unknown one does not exist. */
  complete: boolean;
}

export function NodeCard({ node, highlighted, complete }: NodeCardProps) {
  const { reportOf } = useProblems();
  const style = { height: nodeHeight(node) };
  if (node.kind === "entry") {
    const summary = (
      <Summary icon="globe" title={node.title}>
        <span className="truncate">{node.detail}</span>
        <span className="sr-only">, entry point of {node.name}</span>
        {node.url && <Icon name="external" className="ml-auto size-3" />}
      </Summary>
    );
    return node.url ? (
      <a href={node.url} target="_blank" rel="noreferrer" style={style} className={`${FRAME} border-line-strong hover:bg-subtle`}>
        {summary}
      </a>
    ) : (
      <div style={style} className={`${FRAME} border-line-strong`}>
        {summary}
      </div>
    );
  }
  if (node.kind !== "workload") {
    return (
      <div style={style} className={`${FRAME} border-dashed border-edge`}>
        <Summary icon={node.kind === "volume" ? "volume" : "services"} title={node.name}>
          <span className="truncate">{node.kind === "volume" ? ["Unused", volumeUsage(node)].filter(Boolean).join(" · ") : complete ? "Not deployed" : "Not loaded"}</span>
        </Summary>
      </div>
    );
  }
  const { workload, dependencies, volumes } = node;
  const { label, tone, message } = workloadHealth(workload, reportOf(workload));
  return (
    <Link {...workloadLink(workload)} title={message && humane(message)} style={style} className={`${FRAME} shadow-card hover:bg-subtle ${highlighted ? "border-accent-fill ring-3 ring-accent-fill/25" : BORDERS[tone]}`}>
      <Summary icon={KIND_ICONS[workload.spec.kind]} title={node.name}>
        <StatusDot tone={tone} />
        <span className="truncate">{label}</span>
        {workload.replicas_desired > 0 && (
          <span className="ml-auto">
            {workload.replicas_ready}/{workload.replicas_desired}
            <span className="sr-only"> replicas ready</span>
          </span>
        )}
      </Summary>
      {dependencies.length > 0 && <span className="sr-only">Depends on {dependencies.join(", ")}.</span>}
      {volumes.map((ref) => (
        <span key={ref.name} title={ref.volume && `Volume ${ref.name} on ${ref.volume.node_name}`} style={{ height: VOLUME_PX }} className="flex shrink-0 items-center gap-1.5 border-t border-line bg-subtle px-2.5 text-xs text-soft">
          <Icon name="volume" className="size-3.5" />
          <span className="sr-only">Volume </span>
          <span className="truncate text-text">{ref.name}</span>
          <span className="ml-auto whitespace-nowrap">{volumeUsage(ref)}</span>
        </span>
      ))}
    </Link>
  );
}
