import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import { address, type Query } from "../../api/client";
import type { Deployment } from "../../api/types";
import { humane, person } from "../../lib/format";
import { statusLabel } from "../../lib/phases";
import { CodeBlock } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { NameCell, ScopeLabel, workloadLink } from "../workloads/links";
import { capitalize, pastCause } from "../events/events";
import { deploymentActions } from "./actions";
import { shortSha } from "./commit";
import { DeploymentBadge, deploymentLink, duration, isRollingOut } from "./deployment";

const releases = ({ from_release, release }: Deployment) => (from_release && from_release !== release ? `${from_release} → ${release}` : `${release}`);

/** The API reports the workload's present replica counts on every deployment, so they are shown only during a rollout. */
function details(deployment: Deployment) {
  const { ready, wanted, reason, trigger, strategy, commit } = deployment;
  const parts = [isRollingOut(deployment) && `${ready}/${wanted} ready`, reason && humane(pastCause(reason.message) ?? ""), `${statusLabel(trigger)}, ${strategy}`];
  const text = capitalize(parts.filter(Boolean).join(" · "));
  if (!commit) return text;
  const source = `${shortSha(commit)} ${commit.message} by ${commit.author}`;
  // The cell is truncated, so progress and problems come before the commit.
  return isRollingOut(deployment) || reason ? `${text} · ${source}` : `${source} · ${text}`;
}

const WORKLOAD_COLUMNS: Column<Deployment>[] = [
  {
    header: "Deployment",
    cell: (row) => (
      <NameCell scope={row}>
        <Link {...deploymentLink(row.id)} className="name-link">
          {row.workload} <span className="ml-1 font-normal text-soft"><span className="max-xl:sr-only">release</span> {releases(row)}</span>
        </Link>
      </NameCell>
    ),
  },
  { header: "Environment", showFrom: "md", width: "9.5rem", cell: (row) => <ScopeLabel scope={row} /> },
];

const RELEASE_COLUMNS: Column<Deployment>[] = [
  { header: "Deployment", cell: (row) => <Link {...deploymentLink(row.id)} className="name-link">Release {releases(row)}</Link> },
];

const COLUMNS: Column<Deployment>[] = [
  { header: "Status", width: "10.5rem", cell: (row) => <DeploymentBadge deployment={row} /> },
  { header: "Details", showFrom: "md", width: "22%", cell: (row) => <span title={details(row)} className="text-soft">{details(row)}</span> },
  { header: "Triggered by", showFrom: "xl", width: "7.5rem", cell: (row) => person(row.asked_by) },
  { header: "Duration", showFrom: "xl", align: "right", width: "6.5rem", cell: duration },
  { header: "Started", showFrom: "md", align: "right", width: "6.5rem", cell: (row) => <Time at={row.created_at} /> },
];

const NO_DEPLOYMENTS = (
  <EmptyState icon="deployments" title="No deployments yet">
    <p>Every deploy, restart, scale and rollback is listed here.</p>
    <CodeBlock>optimus deploy</CodeBlock>
  </EmptyState>
);

/** Lists deployments, newest first. */
export function DeploymentList({ query, singleWorkload, empty }: { query: Query; singleWorkload?: boolean; empty?: ReactNode }) {
  return (
    <List<Deployment>
      label="Deployments"
      path="/v1/deployments"
      query={query}
      rowKey={(row) => row.id}
      columns={[...(singleWorkload ? RELEASE_COLUMNS : WORKLOAD_COLUMNS), ...COLUMNS]}
      rowMenu={{
        name: (row) => `${address(row)} release ${row.release}`,
        actions: (row) => [
          { label: "View deployment", icon: "deployments", link: deploymentLink(row.id) },
          !singleWorkload && { label: "View workload", icon: "services", link: workloadLink(row) },
          ...Object.values(deploymentActions(row)),
        ],
      }}
      empty={empty || NO_DEPLOYMENTS}
    />
  );
}
