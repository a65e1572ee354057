/** The replicas that take part in a deployment, and the logs of those that failed. */
import { Link } from "@tanstack/react-router";
import { workloadPath } from "../../api/client";
import type { Allocation, Deployment, Page } from "../../api/types";
import { count } from "../../lib/format";
import { isOver } from "../../lib/phases";
import { buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { ReplicaStatus, RoleTag } from "../replicas/badges";
import { LastLogLines } from "../replicas/last-log-lines";
import { exitText } from "../replicas/replicas";
import { NodeLink, workloadLink } from "../workloads/links";

const MAX_ROWS = 100;
const MAX_FAILURES = 3;

export function useReplicas(deployment: Deployment) {
  return useGet<Page<Allocation>>(`${workloadPath(deployment)}/allocations`, { all: isOver(deployment.phase) || undefined, page_size: 200 });
}

/** Links by ID, because a canary shares its name with a stable replica. */
function ReplicaName({ replica }: { replica: Allocation }) {
  return (
    <Link {...workloadLink(replica, { tab: "replicas", replica: replica.id })} className="name-link whitespace-nowrap">
      {replica.name}
    </Link>
  );
}

export function ReplicasCard({ deployment }: { deployment: Deployment }) {
  const { release, from_release, phase } = deployment;
  return (
    <Card flush title="Replicas" description={isOver(phase) && "Current state of the replicas of these releases."}>
      <Loaded of={useReplicas(deployment)}>
        {({ items }) => (
          <Table
            label="Replicas"
            rows={items.filter((row) => row.release === release || row.release === from_release).sort((a, b) => Number(b.release === release) - Number(a.release === release)).slice(0, MAX_ROWS)}
            rowKey={(row) => row.id}
            empty={<EmptyState title="No replicas" />}
            columns={[
              { header: "Replica", cell: (row) => <ReplicaName replica={row} /> },
              { header: "Release", cell: (row) => <span className="flex items-center gap-2">{row.release} <RoleTag release={row.release} deployment={deployment} /></span> },
              { header: "Status", cell: (row) => <ReplicaStatus replica={row} /> },
              { header: "Node", showFrom: "md", cell: (row) => row.node_name && <NodeLink name={row.node_name} /> },
              { header: "Reason", showFrom: "md", cell: (row) => !row.ready && <span className="text-soft"><Message>{row.reason?.message}</Message></span> },
            ]}
          />
        )}
      </Loaded>
    </Card>
  );
}

export function FailedReplicas({ deployment }: { deployment: Deployment }) {
  const { project, environment, workload, release, phase, created_at } = deployment;
  const replicas = useReplicas(deployment);
  const failed = (replicas.data?.items ?? []).filter((row) => row.release === release && !row.ready && (row.last_exit || row.phase === "failed" || row.phase === "backoff"));
  if (phase === "done" || deployment.rehearsal?.fault || (failed.length === 0 && phase !== "failed" && phase !== "rolled_back")) return null;
  const logs = (
    <Link to="/services/$project/$environment/$workload" params={{ project, environment, workload }} search={{ tab: "logs", since: created_at }} className={buttonClass()}>
      View deployment logs
    </Link>
  );
  return (
    <Card flush title="Failed replicas" actions={logs} footer={failed.length > MAX_FAILURES && `Showing ${MAX_FAILURES} of ${failed.length} failed replicas.`}>
      {replicas.isPending && <Skeleton lines={4} />}
      {!replicas.isPending && failed.length === 0 && <EmptyState title="No record of a failed replica">Logs from the time of the deployment may still be available.</EmptyState>}
      <ul className="divide-y divide-line">
        {failed.slice(0, MAX_FAILURES).map((replica) => (
          <li key={replica.id} className="space-y-2 px-4 py-3">
            <p className="flex flex-wrap items-baseline gap-x-3">
              <ReplicaName replica={replica} />
              <span className="text-bad">{replica.last_exit ? exitText(replica.last_exit) : <Message>{replica.reason?.message}</Message>}</span>
              <span className="text-sm text-soft">{[replica.node_name && `Node ${replica.node_name}`, replica.restarts > 0 && count(replica.restarts, "restart", "restarts")].filter(Boolean).join(" · ")}</span>
              <Link {...workloadLink(replica, { tab: "logs", replica: replica.id })} className="link ml-auto text-sm">
                View all logs
              </Link>
            </p>
            <LastLogLines replica={replica} />
          </li>
        ))}
      </ul>
    </Card>
  );
}
