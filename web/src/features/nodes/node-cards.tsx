import { Link } from "@tanstack/react-router";
import { useEffect, useRef, useState } from "react";
import { address } from "../../api/client";
import type { Allocation, Node, Page } from "../../api/types";
import { count } from "../../lib/format";
import { Loaded, useGet } from "../../ui/query";
import { problemLabel, problemTone } from "../problems/problems";
import { useProblems } from "../problems/use-problems";
import { NodeLink, scopeText, workloadLink } from "../workloads/links";
import { ReplicaCell, replicaState } from "../workloads/replica-count";
import { NodeStatusBadge, ReservationMeter } from "./status";

/** Replicas that are not ready come first, so the limit never hides a failure behind healthy ones. */
const REPLICA_QUERY = { page_size: 30, order_by: "ready,name", fields: "id,project,environment,workload,name,desired_run,ready,phase,release,restarts" };

export function NodeCards({ nodes }: { nodes: Node[] }) {
  return (
    <ul className="grid grid-cols-[repeat(auto-fit,minmax(min(19rem,100%),1fr))] gap-3">
      {nodes.map((node) => (
        <NodeCard key={node.id} node={node} />
      ))}
    </ul>
  );
}

/** Only the cards near the viewport load their replicas. The others keep their height, so the page does not jump. */
function NodeCard({ node }: { node: Node }) {
  const body = useRef<HTMLDivElement>(null);
  const [offscreenHeight, setOffscreenHeight] = useState<number | undefined>(0);
  useEffect(() => {
    const observer = new IntersectionObserver((entries) => setOffscreenHeight(entries.at(-1)?.isIntersecting ? undefined : body.current?.offsetHeight), { rootMargin: "400px" });
    if (body.current) observer.observe(body.current);
    return () => observer.disconnect();
  }, []);
  return (
    <li aria-label={node.name} className={`rounded-lg border ${node.phase === "down" ? "border-bad-fill" : "border-line-strong"}`}>
      <div className="space-y-2 border-b border-line p-3">
        <div className="flex items-center gap-2">
          <span className="min-w-0 truncate py-0.5">
            <NodeLink name={node.name} />
          </span>
          <span className="flex-1 text-xs whitespace-nowrap text-soft">{count(node.replicas, "replica", "replicas")}</span>
          <NodeStatusBadge node={node} />
        </div>
        <ReservationMeter named capacity={node} resource="cpu" />
        <ReservationMeter named capacity={node} resource="memory" />
      </div>
      <div ref={body} className="flex min-h-16 flex-wrap content-start gap-x-6 gap-y-2 p-3" style={{ height: offscreenHeight }}>
        {offscreenHeight === undefined && <Replicas node={node} />}
      </div>
    </li>
  );
}

const CHIP_TONES: Record<string, string> = { bad: "border-bad-fill/40 bg-bad-soft text-bad", warn: "border-warn-fill/40 bg-warn-soft text-warn" };

function Replicas({ node }: { node: Node }) {
  const replicas = useGet<Page<Allocation>>("/v1/allocations", { ...REPLICA_QUERY, node: node.name });
  const { reportOf } = useProblems();
  const chip = (replica: Allocation) => {
    const [problem] = reportOf(replica).problems;
    const state = replicaState(replica);
    // During a deployment, a canary has the same name as a stable replica.
    const ambiguous = replicas.data?.items.some((other) => other.name === replica.name && address(other) === address(replica) && other.release !== replica.release);
    return (
      <Link
        key={replica.id}
        {...workloadLink(replica, { tab: "replicas", replica: replica.id })}
        title={`${replica.name}: ${state}`}
        className={`inline-flex min-h-6 max-w-full items-center gap-1.5 rounded-md border px-1.5 text-xs hover:border-accent ${CHIP_TONES[problem ? problemTone(problem) : ""] ?? "border-line bg-subtle"}`}
      >
        <ReplicaCell state={state} />
        <span className="truncate font-medium">{replica.name}</span>
        {ambiguous && <span className="whitespace-nowrap">release {replica.release}</span>}
        {problem && <span className="whitespace-nowrap">{problemLabel(problem)}</span>}
        {!problem && replica.restarts > 0 && <span className="whitespace-nowrap text-warn">{count(replica.restarts, "restart", "restarts")}</span>}
      </Link>
    );
  };
  return (
    <Loaded of={replicas} lines={1}>
      {({ items, next_page_token }) => (
        <>
          {items.length === 0 && <p className="text-sm text-soft">No replicas</p>}
          {[...new Set(items.map(scopeText))].sort().map((scope) => (
            <div key={scope} className="min-w-0">
              <p className="mb-1 truncate text-xs text-soft">{scope}</p>
              <div className="flex flex-wrap gap-1">{items.filter((replica) => scopeText(replica) === scope).map(chip)}</div>
            </div>
          ))}
          {next_page_token && (
            <Link to="/nodes/$node" params={{ node: node.name }} className="link min-h-6 self-end text-xs">
              View all replicas
            </Link>
          )}
        </>
      )}
    </Loaded>
  );
}
