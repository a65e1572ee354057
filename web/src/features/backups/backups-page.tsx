import { useNavigate, useSearch } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Backups } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { has } from "../../lib/filter";
import { ActionButton, type ActionList } from "../../ui/action";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Time, useNow } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { NameCell, ScopeLabel, WorkloadLink, workloadLink } from "../workloads/links";
import { backUpAction, backUpDirectoriesAction, testRestoreAction, verifyAction } from "./actions";
import { BucketBanner } from "./bucket";
import { RecoveryKeyWarning } from "./notices";
import { missesRpo } from "./points";
import { Repositories } from "./repositories";
import { scheduleAction } from "./schedule-action";
import { BackupStatus, ScheduleLabel } from "./status";

const NEVER = <span className="text-soft">Never</span>;

function Name({ backups: { key, newest } }: { backups: Backups }) {
  const directories = newest?.directories?.join(", ");
  return (
    <NameCell scope={key}>
      <WorkloadLink workload={key} tab="backups" /> {directories && <span className="text-xs text-soft">{`${directories} on ${newest?.node_name}`}</span>}
    </NameCell>
  );
}

function LastBackup({ backups }: { backups: Backups }) {
  const late = missesRpo(backups, useNow(60_000));
  const rpo = backups.policy?.rpo;
  return (
    <span className={late ? "font-medium text-bad" : undefined}>
      {backups.newest ? <Time at={backups.newest.at} /> : NEVER}
      {rpo && <span className={`block text-xs ${late ? "" : "text-soft"}`}>{late ? `Over RPO ${rpo}` : `RPO ${rpo}`}</span>}
    </span>
  );
}

/** Shows the schedule, with the current problem or the last result below it. */
function Schedule({ backups: { policy, concern, last_run } }: { backups: Backups }) {
  const message = concern ?? last_run?.message;
  return (
    <>
      <ScheduleLabel policy={policy} />
      <span title={message} className={`block truncate text-xs ${concern ? "text-warn" : "text-soft"}`}>
        <Message>{message}</Message>
      </span>
    </>
  );
}

const COLUMNS: Column<Backups>[] = [
  { header: "Name", sortBy: "key.workload", cell: (backups) => <Name backups={backups} /> },
  { header: "Environment", showFrom: "md", width: "9rem", cell: ({ key }) => <ScopeLabel scope={key} /> },
  { header: "Status", width: "9rem", cell: (backups) => <BackupStatus backups={backups} /> },
  { header: "Schedule", showFrom: "xl", width: "14rem", cell: (backups) => <Schedule backups={backups} /> },
  { header: "Backups", showFrom: "xl", align: "right", width: "5rem", cell: ({ count }) => count.toLocaleString("en") },
  { header: "Last backup", sortBy: "newest.at", showFrom: "md", align: "right", width: "7.5rem", cell: (backups) => <LastBackup backups={backups} /> },
  { header: "Next", sortBy: "next_at", showFrom: "md", align: "right", width: "6rem", cell: ({ next_at }) => (next_at ? <Time at={next_at} /> : <span className="text-soft">Manual</span>) },
  { header: "Restore test", sortBy: "verified.at", showFrom: "xl", align: "right", width: "7.5rem", cell: ({ verified }) => (verified ? <Time at={verified.at} /> : NEVER) },
];

/** Only a policy proves that the name belongs to a workload. The workload's own page offers the remaining actions. */
const rowActions = ({ key, policy, newest }: Backups): ActionList => [
  { label: "View backups", icon: "arrow", link: workloadLink(key, { tab: "backups" }) },
  policy && backUpAction(key),
  policy && scheduleAction(key, true),
  newest && testRestoreAction(key),
  newest && verifyAction(key),
];

export function BackupsPage() {
  const { find, order } = useSearch({ from: "/shell/backups" });
  const setSearch = useSetSearch();
  const navigate = useNavigate();
  const scope = useScope();
  const schedule = scheduleAction(scope);
  const empty = find ? (
    <EmptyState icon="search" title="No matching backups" action={<Button onClick={() => setSearch({ find: undefined })}>Clear search</Button>} />
  ) : (
    <EmptyState icon="backups" title="No backups yet" action={<ActionButton action={{ ...schedule, label: "Create a schedule" }} />}>
      Choose a workload with volumes, and set how often to back it up and how long to keep the backups.
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Backups" primary={schedule} actions={[backUpDirectoriesAction(scope, ({ run }) => void navigate(workloadLink(run.key, { tab: "backups" })))]} cli="optimus backup ls" />
      <div className="space-y-4">
        <BucketBanner />
        <RecoveryKeyWarning />
        <div>
          <Toolbar>
            <SearchInput label="Search by name" value={find} onChange={(next) => setSearch({ find: next })} />
          </Toolbar>
          <Card flush>
            <List<Backups>
              label="Backups"
              path="/v1/backups"
              query={{ ...scope, filter: has("key.workload", find) }}
              rowKey={({ key }) => address(key)}
              columns={COLUMNS}
              rowMenu={{ name: ({ key }) => address(key), actions: rowActions }}
              order={order}
              onOrderChange={(next) => setSearch({ order: next })}
              empty={empty}
            />
          </Card>
        </div>
        <Repositories scope={scope} />
      </div>
    </>
  );
}
