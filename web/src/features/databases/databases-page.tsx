import { useSearch } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Database } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { has } from "../../lib/filter";
import { type Action, ActionButton, type ActionList } from "../../ui/action";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Code, Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { List } from "../../ui/virtual-list";
import { capitalize } from "../events/events";
import { needsDeploy } from "../new/sources";
import { HealthBadge } from "../workloads/health-badge";
import { NameCell, ScopeLabel, WorkloadLink, workloadLink } from "../workloads/links";
import { forcePromotionAction, revealUrlAction, rotatePasswordAction, switchoverAction } from "./actions";
import { connectAction } from "./connect";
import { engineLabel } from "./databases";
import { connectionsText, lagText, RecoveryPoint, sizeText, useDatabase } from "./parts";

const CREATE_ACTION: Action = { label: "Create database", icon: "plus", needs: needsDeploy(), link: { to: "/new/database" } };

/** The list has no usage, so each rendered row requests its own. */
function Usage({ database, format }: { database: Database; format: typeof sizeText }) {
  const query = useDatabase(database);
  return query.isSuccess && query.data.usage ? format(query.data.usage) : <span className="text-soft">–</span>;
}

function Recovery({ database }: { database: Database }) {
  const { backup_concern: concern, backups_local_only } = database;
  const local = backups_local_only && "Only on its own node";
  return (
    <>
      <RecoveryPoint database={database} /> {concern && local && <span className="text-xs text-soft">{local}</span>}
      <span title={concern ?? undefined} className={`block truncate text-xs ${concern ? "text-warn" : "text-soft"}`}>
        {concern ? <Message>{capitalize(concern)}</Message> : local}
      </span>
    </>
  );
}

function Failover({ database }: { database: Database }) {
  if (!database.replication) return <span className="text-soft">No standby</span>;
  const { primary, standby, failover_safe, concern } = database.replication;
  const roles = `Primary ${primary.node_name}, standby ${standby?.node_name ?? "none"}`;
  return (
    <>
      <span title={concern ?? undefined} className={failover_safe ? undefined : "text-warn"}>
        {failover_safe ? "Safe" : "Not safe"}, lag <Usage database={database} format={lagText} />
      </span>
      <span title={roles} className="block truncate text-xs text-soft">
        {roles}
      </span>
    </>
  );
}

/** Further links would be clipped, and overlap the row's menu. */
function FirstClient({ database }: { database: Database }) {
  const [workload, ...others] = database.clients;
  if (!workload) return <span className="text-soft">None</span>;
  return (
    <span title={database.clients.join(", ")} className="flex items-baseline gap-1.5 *:truncate">
      <WorkloadLink workload={{ ...database, workload }} inline />
      {others.length > 0 && <span className="shrink-0 text-xs text-soft">+{others.length} more</span>}
    </span>
  );
}

const COLUMNS: Column<Database>[] = [
  {
    header: "Name",
    sortBy: "workload",
    cell: (database) => (
      <NameCell scope={database}>
        <WorkloadLink workload={database} />
        <span className="block truncate text-xs text-soft">{engineLabel(database)}</span>
      </NameCell>
    ),
  },
  { header: "Environment", showFrom: "md", width: "9rem", cell: (database) => <ScopeLabel scope={database} /> },
  { header: "Status", width: "10rem", cell: (database) => <HealthBadge workload={{ ...database, spec: { kind: "service" }, replicas_desired: 1 }} /> },
  { header: "Size", showFrom: "md", align: "right", width: "5.5rem", cell: (database) => <Usage database={database} format={sizeText} /> },
  { header: "Connections", showFrom: "xl", align: "right", width: "7.5rem", cell: (database) => <Usage database={database} format={connectionsText} /> },
  { header: "Failover", showFrom: "md", cell: (database) => <Failover database={database} /> },
  { header: "Recovery point", showFrom: "md", cell: (database) => <Recovery database={database} /> },
  { header: "Used by", showFrom: "xl", cell: (database) => <FirstClient database={database} /> },
];

const rowActions = (database: Database): ActionList => [connectAction(database), revealUrlAction(database), { label: "View backups", icon: "backups", link: workloadLink(database, { tab: "backups" }) }, rotatePasswordAction(database), switchoverAction(database), forcePromotionAction(database)];

export function DatabasesPage() {
  const { find, order } = useSearch({ from: "/shell/databases" });
  const setSearch = useSetSearch();
  const scope = useScope();
  const empty = find ? (
    <EmptyState icon="search" title="No matching databases" action={<Button onClick={() => setSearch({ find: undefined })}>Clear search</Button>} />
  ) : (
    <EmptyState icon="databases" title="No databases yet" action={<ActionButton action={CREATE_ACTION} />}>
      <p>
        Create a PostgreSQL, MariaDB, Valkey or Redis database here, or add a <Code>[database.NAME]</Code> section to the project file.
      </p>
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Databases" primary={CREATE_ACTION} cli="optimus db ls" />
      <Toolbar>
        <SearchInput label="Search by name" value={find} onChange={(next) => setSearch({ find: next })} />
      </Toolbar>
      <Card flush>
        <List<Database> label="Databases" path="/v1/databases" query={{ ...scope, filter: has("workload", find) }} rowKey={address} columns={COLUMNS} rowMenu={{ name: address, actions: rowActions }} order={order} onOrderChange={(next) => setSearch({ order: next })} empty={empty} />
      </Card>
    </>
  );
}
