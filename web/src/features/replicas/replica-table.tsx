import { Link } from "@tanstack/react-router";
import { address, workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { Allocation, Page, Workload } from "../../api/types";
import { is } from "../../lib/filter";
import { humane } from "../../lib/format";
import type { ActionList } from "../../ui/action";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { isUnschedulable } from "../workloads/health";
import { NameCell, NodeLink, ScopeLabel, workloadLink } from "../workloads/links";
import { replicaLink, signalAction, terminalAction } from "./actions";
import { ReplicaStatus, RoleTag } from "./badges";
import { exitText, pendingIndexes, releaseRole, type Slot } from "./replicas";

const MAX_PAGE_SIZE = 500;
const ROLLOUTS = { filter: is("phase", "deploying"), fields: "project,environment,workload,deployment.phase,deployment.release,deployment.from_release,deployment.strategy", page_size: MAX_PAGE_SIZE };

/** The API has no allocation for a replica that fits on no node, so its row is derived from the workload. */
function usePendingRows(workload?: Workload): Allocation[] {
  const service = workload?.spec.kind === "service" && isUnschedulable(workload) ? workload : undefined;
  const slots = useGet<Page<Slot>>(service && `${workloadPath(service)}/allocations`, { fields: "index,release,desired_run", order_by: "index desc", page_size: MAX_PAGE_SIZE }).data;
  if (!service || !slots) return [];
  const { project, environment, workload: name, release, updated_at } = service;
  const shared = { project, environment, workload: name, release, created_at: updated_at, phase: "pending", desired_run: true, ready: false, current: true, restarts: 0, ports: {} } as const;
  return pendingIndexes(service, slots.items, !slots.next_page_token).map((index) => ({ ...shared, index, id: `pending-${index}`, name: `${name}-${index}` }));
}

function statusDetail({ node, ready, reason, last_exit }: Allocation): string {
  if (!node) return "Unschedulable";
  if (!ready && reason) return humane(reason.message);
  return last_exit ? `Last run: ${exitText(last_exit)}` : "";
}

/** Lists the replicas of a workload, or those on a node. Place it in a flush card. */
export function ReplicaTable({ workload, node }: { workload?: Workload; node?: string }) {
  const pending = usePendingRows(workload);
  const mayExec = useMay(["exec", workload]);
  const deploying = useGet<Page<Workload>>(workload ? undefined : "/v1/workloads", ROLLOUTS).data?.items;
  const deploymentOf = (replica: Allocation) => (workload ?? deploying?.find((candidate) => address(candidate) === address(replica)))?.deployment;
  const diagnosisLink = (replica: Allocation) => (replica.node ? replicaLink(replica, "diagnosis") : workloadLink(replica, { tab: "diagnosis" }));
  const name = (replica: Allocation) => (
    <>
      <Link {...(replica.node ? replicaLink(replica) : diagnosisLink(replica))} className="name-link mr-1">
        {replica.name}
      </Link>{" "}
      <RoleTag release={replica.release} deployment={deploymentOf(replica)} />
      {replica.database_role && <span className="ml-1 text-xs text-soft">{replica.database_role}</span>}
    </>
  );
  const columns: Column<Allocation>[] = [
    { header: "Replica", cell: (replica) => (workload ? name(replica) : <NameCell scope={replica}>{name(replica)}</NameCell>) },
    { header: "Status", cell: (replica) => <ReplicaStatus replica={replica} />, width: "8rem" },
    workload
      ? { header: "Node", cell: ({ node_name }) => (node_name ? <NodeLink name={node_name} /> : <span className="text-soft">–</span>), showFrom: "md", width: "7rem" }
      : { header: "Environment", cell: (replica) => <ScopeLabel scope={replica} />, showFrom: "md", width: "10rem" },
    { header: "Release", cell: ({ release }) => release, showFrom: "md", width: "4.5rem" },
    { header: "Endpoint", cell: ({ endpoint }) => <code className="text-xs">{endpoint?.replace(/^\w+:\/\//, "")}</code>, showFrom: "xl", width: "10.5rem" },
    { header: "Reason", cell: (replica) => <span className="text-soft">{statusDetail(replica)}</span>, showFrom: "md" },
    { header: "Restarts", cell: ({ restarts }) => restarts, showFrom: "xl", align: "right", width: "5rem" },
    { header: "Started", cell: (replica) => replica.node && <Time at={replica.started_at ?? replica.created_at} />, showFrom: "md", align: "right", width: "6.5rem" },
  ];
  const actions = (replica: Allocation): ActionList => [
    { label: "View logs", icon: "logs", hidden: !replica.node, needs: ["logs", replica], link: replicaLink(replica, "logs") },
    { label: "View metrics", icon: "resources", hidden: !replica.node, link: replicaLink(replica, "metrics") },
    { label: "View diagnosis", icon: "info", link: diagnosisLink(replica) },
    terminalAction(replica, mayExec, workload),
    signalAction(replica),
  ];
  const menuName = (replica: Allocation) => {
    const role = releaseRole(replica.release, deploymentOf(replica));
    return role ? `${replica.name} (${role.toLowerCase()})` : replica.name;
  };
  return (
    <List<Allocation>
      label="Replicas"
      path={workload ? `${workloadPath(workload)}/allocations` : "/v1/allocations"}
      query={{ node }}
      order={workload ? undefined : "project,environment,workload,index"}
      leadingRows={pending}
      rowKey={({ id }) => id}
      columns={columns}
      rowMenu={{ name: menuName, actions }}
      empty={<EmptyState title="No replicas">{workload ? "The workload is stopped, scaled to zero, or waiting to be scheduled." : "No workload is running on this node."}</EmptyState>}
    />
  );
}
