import { type ReactNode, useState } from "react";
import { address, workloadPath } from "../../api/client";
import type { BackupAnswer, BackupRun, Backups, Key, Page, RecoveryPoint, Workload } from "../../api/types";
import { is } from "../../lib/filter";
import { ActionButton, ActionMenu } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Loaded, useGet } from "../../ui/query";
import { WorkloadProblems } from "../problems/parts";
import { isAboutBackups } from "../problems/problems";
import { backUpAction, deleteBackupsAction, testRestoreAction, verifyAction } from "./actions";
import { DatabaseHistoryCard } from "./database-history";
import { RecoveryKeyWarning } from "./notices";
import { RestorePoints } from "./restore-points";
import { RunBanner } from "./run-banner";
import { scheduleAction } from "./schedule-action";
import { BackupStatus } from "./status";
import { StorageCharts } from "./storage-charts";
import { BackupSettings, BackupStats } from "./summary";

/** The number of backups that the charts, the timeline and the restore dialog cover. The table shows all of them. */
const MAX_POINTS = 1000;

/** Loads the backup status of a name. There is none if the name has neither backups nor a policy. */
function WithStatus({ name, children }: { name: Key; children: (backups?: Backups) => ReactNode }) {
  const query = useGet<Page<Backups>>("/v1/backups", { project: name.project, environment: name.environment, filter: is("key.workload", name.workload), page_size: 1 });
  return <Loaded of={query}>{({ items }) => children(items[0])}</Loaded>;
}

function BackupsView({ backups, workload }: { backups: Backups; workload?: Workload }) {
  const { key, last_run: lastRun, newest } = backups;
  const points = useGet<Page<RecoveryPoint>>(`${workloadPath(key)}/backups`, { page_size: MAX_POINTS });
  // The result of an operation that was started here stays visible. Other operations are shown while running, or if they failed.
  const [started, setStarted] = useState<BackupRun & { previewed?: string }>();
  const onStarted = ({ run }: BackupAnswer, previewed?: string) => setStarted({ ...run, previewed });
  const sourceOf = (items: RecoveryPoint[]) => ({ workload: key, points: items, orphaned: !workload, isDatabase: !!workload?.spec.database, onStarted });
  const showsLastRun = lastRun && lastRun.number !== started?.number && (!lastRun.ended_at || lastRun.phase === "failed");
  const title = (
    <span className="flex items-center gap-2.5">
      Backup policy <BackupStatus backups={backups} />
    </span>
  );
  const actions = (
    <>
      {workload && <ActionButton action={scheduleAction(key, !!backups.policy)} />}
      <ActionButton action={backUpAction(key, workload ? undefined : newest)} />
      <ActionMenu label="More backup actions" inPalette actions={newest ? [testRestoreAction(key, onStarted), verifyAction(key, onStarted), !workload && deleteBackupsAction(key, true)] : []} />
    </>
  );
  return (
    <>
      <WorkloadProblems workload={key} only={isAboutBackups} currentTab="backups" />
      {newest && <RecoveryKeyWarning />}
      {showsLastRun && <RunBanner key={lastRun.number} run={lastRun} />}
      {started && <RunBanner key={started.number} run={started} previewed={started.previewed} />}
      <BackupStats backups={backups} />
      <Card title={title} actions={actions}>
        <BackupSettings backups={backups} />
      </Card>
      <Loaded of={points}>
        {({ items, total_size_estimate }: Page<RecoveryPoint> & { total_size_estimate?: number }) =>
          items.length === 0 ? (
            <Card flush>
              <EmptyState icon="backups" title="No backups yet">
                {backups.next_at ? "Wait for the first scheduled backup, or back up now." : "Set a schedule, or back up now."}
              </EmptyState>
            </Card>
          ) : (
            <>
              {workload?.spec.database?.engine === "postgres" && newest?.continuous && <DatabaseHistoryCard source={sourceOf(items)} />}
              <RestorePoints source={sourceOf(items)} total={items.length < MAX_POINTS ? items.length : (total_size_estimate ?? items.length)} />
              <StorageCharts points={items} />
            </>
          )
        }
      </Loaded>
    </>
  );
}

function NotBackedUp({ workload }: { workload: Workload }) {
  const actions = (
    <>
      <ActionButton variant="primary" action={scheduleAction(workload, false)} />
      <ActionButton action={backUpAction(workload)} />
    </>
  );
  return (
    <Card flush>
      {workload.spec.placement?.volumes?.length ? (
        <EmptyState icon="backups" title="No backups yet" action={actions}>
          Backups of this workload's volumes are encrypted and deduplicated.
        </EmptyState>
      ) : (
        <EmptyState icon="volume" title="No volumes to back up" action={<ActionButton variant="primary" action={scheduleAction(workload)} />}>
          Scheduling backups also adds a volume, where {workload.workload} can store its data.
        </EmptyState>
      )}
    </Card>
  );
}

/** The Backups tab of a workload. The route must accept the URL parameter `at`. */
export function WorkloadBackups({ workload }: { workload: Workload }) {
  return (
    <div key={address(workload)} className="space-y-4">
      <WithStatus name={workload}>{(backups) => (backups ? <BackupsView backups={backups} workload={workload} /> : <NotBackedUp workload={workload} />)}</WithStatus>
    </div>
  );
}

/** Shows the backups of a name that no workload has, or `fallback` if there are none. */
export function OrphanedBackups({ workload, fallback }: { workload: Key; fallback: ReactNode }) {
  return (
    <WithStatus key={address(workload)} name={workload}>
      {(backups) =>
        backups ? (
          <div className="space-y-4">
            <Banner title={`No workload is named ${workload.workload}`}>These backups belong to a deleted workload or to directories on a node. They are kept until you delete them.</Banner>
            <BackupsView backups={backups} />
          </div>
        ) : (
          fallback
        )
      }
    </WithStatus>
  );
}
