import { workloadPath } from "../../api/client";
import type { Job, JobRun, Key } from "../../api/types";
import { short, took } from "../../lib/format";
import type { Action } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Card, Stat, StatGrid } from "../../ui/card";
import { Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { useGet } from "../../ui/query";
import { Time, useNow } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { cronLabel } from "../backups/cron-label";
import { capitalize } from "../events/events";
import { workloadLink } from "../workloads/links";
import { cancelRunAction } from "./actions";

const TRIGGERS = { schedule: "Schedule", deploy: "Deployment", request: "Manual" };

function Duration({ run: { started_at: start, created_at: created, ended_at: end } }: { run: JobRun }) {
  const now = useNow(end ? 3_600_000 : 1000);
  return start || end ? took((end ? Date.parse(end) : now) - Date.parse(start ?? created)) : "–";
}

const COLUMNS: Column<JobRun>[] = [
  {
    header: "Run",
    width: "6.5rem",
    cell: (run) => (
      <>
        <span className="font-medium">#{run.number}</span>
        <span className="block text-xs text-soft md:hidden">
          <Time at={run.started_at ?? run.created_at} />
        </span>
      </>
    ),
  },
  { header: "Status", width: "8.5rem", cell: ({ phase }) => <StatusBadge status={phase} label={phase === "waiting" ? "Queued" : undefined} /> },
  { header: "Details", showFrom: "md", cell: ({ reason, exit }) => <span className="text-soft">{reason ? <Message>{capitalize(reason.message)}</Message> : exit != null && `Exit code ${exit}`}</span> },
  { header: "Trigger", showFrom: "xl", width: "7rem", cell: ({ trigger }) => TRIGGERS[trigger] },
  { header: "Attempts", showFrom: "xl", align: "right", width: "6rem", cell: ({ attempts }) => attempts },
  { header: "Duration", showFrom: "md", align: "right", width: "7rem", cell: (run) => <Duration run={run} /> },
  { header: "Started", showFrom: "md", align: "right", width: "7rem", cell: (run) => <span className="text-soft"><Time at={run.started_at ?? run.created_at} /></span> },
];

function JobSummary({ job: { schedule, next_at: next, last_run: run, active, waiting, skipped, last_skip: lastSkip } }: { job: Job }) {
  return (
    <>
      <StatGrid>
        <Stat label="Schedule" value={schedule ? <span className="text-lg">{cronLabel(schedule.cron) ?? <code>{schedule.cron}</code>}</span> : "On demand"} detail={schedule && `Cron ${schedule.cron} in ${schedule.timezone}`} />
        <Stat label="Next run" value={next && <Time at={next} />} detail={next ? short(next) : "Not scheduled"} />
        <Stat label="Last run" value={run ? <Time at={run.ended_at ?? run.started_at ?? run.created_at} /> : "Never"} tone={run?.phase === "failed" ? "bad" : undefined} detail={run && `Run ${run.number}: ${run.phase}`} />
        <Stat label="Active runs" value={active} detail={`${waiting} queued, ${skipped} skipped`} />
      </StatGrid>
      {lastSkip && (
        <Banner title="Last skipped run">
          <Message>{capitalize(lastSkip)}</Message>
        </Banner>
      )}
    </>
  );
}

/** The schedule and the runs of a job. */
export function JobRuns({ workload }: { workload: Key }) {
  const path = workloadPath(workload);
  const job = useGet<Job>(`${path}/job`);
  const logsAction = (run: JobRun): Action => ({ label: "View logs", icon: "logs", needs: ["logs", workload], link: workloadLink(workload, { tab: "logs", replica: run.replicas.at(-1) }) });
  if (job.isError && !job.data) return <ErrorBanner error={job.error} onRetry={() => void job.refetch()} />;
  return (
    <>
      {job.data && <JobSummary job={job.data} />}
      <Card title="Runs" flush>
        <List<JobRun>
          label="Runs"
          path={`${path}/runs`}
          rowKey={({ id }) => id}
          columns={COLUMNS}
          rowMenu={{ name: ({ number }) => `run ${number}`, actions: (run) => [logsAction(run), cancelRunAction(run)] }}
          empty={<EmptyState icon="jobs" title="No runs yet">{job.data?.next_at ? `The first run is scheduled for ${short(job.data.next_at)}.` : "Select Run now to start the first run."}</EmptyState>}
        />
      </Card>
    </>
  );
}
