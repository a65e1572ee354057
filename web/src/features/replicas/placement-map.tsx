import { Link } from "@tanstack/react-router";
import { workloadPath } from "../../api/client";
import type { Allocation, Page, Workload } from "../../api/types";
import { count } from "../../lib/format";
import { Card } from "../../ui/card";
import { useGet } from "../../ui/query";
import { NodeLink } from "../workloads/links";
import { ReplicaCell, replicaState } from "../workloads/replica-count";
import { replicaLink } from "./actions";
import { releaseRole } from "./replicas";

const MAX_REPLICAS = 500;
/** Above this count, replicas are drawn as plain cells, which still show where they fail. */
const MAX_LABELLED = 60;
const FIELDS = "id,project,environment,workload,name,index,release,node_name,phase,ready,desired_run";

/** Shows how a workload's replicas are spread over the nodes, if there are several. */
export function PlacementMap({ workload }: { workload: Workload }) {
  const page = useGet<Page<Allocation>>(`${workloadPath(workload)}/allocations`, { page_size: MAX_REPLICAS, fields: FIELDS }).data;
  const replicas = page?.items ?? [];
  const nodes = [...new Set(replicas.map(({ node_name }) => node_name ?? ""))].sort();
  if (nodes.length < 2) return null;
  const states = replicas.map(replicaState);
  const summary = [...new Set(states)].sort().map((state) => `${states.filter((other) => other === state).length} ${state}`);
  return (
    <Card title="Placement" description={`${summary.join(", ")} on ${count(nodes.length, "node", "nodes")}`} footer={page?.next_page_token && `Showing the first ${replicas.length} replicas.`}>
      <ul className="grid grid-cols-[repeat(auto-fill,minmax(14rem,1fr))] gap-3">
        {nodes.map((node) => (
          <li key={node} className="min-w-0 rounded-md border border-line bg-subtle/50 p-3">
            <p className="mb-2 truncate text-sm">{node ? <NodeLink name={node} /> : "Unknown node"}</p>
            <div className="flex flex-wrap gap-1">
              {replicas
                .filter(({ node_name }) => (node_name ?? "") === node)
                .map((replica) => {
                  const role = releaseRole(replica.release, workload.deployment);
                  const label = `${replica.name}: ${replicaState(replica)}, release ${replica.release}${role ? ` (${role})` : ""}`;
                  return replicas.length > MAX_LABELLED ? (
                    <span key={replica.id} role="img" aria-label={label} title={label} className="flex">
                      <ReplicaCell state={replicaState(replica)} />
                    </span>
                  ) : (
                    <Link key={replica.id} {...replicaLink(replica)} title={label} className="relative flex h-7 items-center gap-1.5 rounded-md border border-line-strong bg-card px-2 text-xs hover:bg-subtle">
                      <ReplicaCell state={replicaState(replica)} />
                      {replica.name.slice(workload.workload.length + 1)}
                      {role && role !== "Stable" && <span className="text-busy">{role}</span>}
                      <span className="sr-only">{label}</span>
                    </Link>
                  );
                })}
            </div>
          </li>
        ))}
      </ul>
    </Card>
  );
}
