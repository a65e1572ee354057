import { Link, useSearch } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { Job } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { has } from "../../lib/filter";
import { ActionButton, type ActionList } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Button } from "../../ui/button";
import { Card, Toolbar } from "../../ui/card";
import { Code, CodeBlock } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { SearchInput } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { cronLabel } from "../backups/cron-label";
import { needsDeploy } from "../new/sources";
import { ProblemBadge } from "../problems/parts";
import { deleteAction, editAction } from "../workloads/actions";
import { NameCell, ScopeLabel, workloadLink } from "../workloads/links";
import { runNowAction } from "./actions";
import { JobStatus } from "./job-status";

const EXAMPLE = '[job.report]\nrun = "python3 report.py"\nschedule = "0 6 * * *"';

const rowActions = (job: Job): ActionList => [runNowAction(job), { label: "View logs", icon: "logs", needs: ["logs", job], link: workloadLink(job, { tab: "logs" }) }, editAction(job), deleteAction(job)];

const time = (at?: string | null) => <span className="text-soft">{at ? <Time at={at} /> : "–"}</span>;

const COLUMNS: Column<Job>[] = [
  {
    header: "Name",
    sortBy: "workload",
    cell: ({ project, environment, workload }) => (
      <NameCell scope={{ project, environment }}>
        <Link to="/services/$project/$environment/$workload" params={{ project, environment, workload }} className="name-link">
          {workload}
        </Link>
      </NameCell>
    ),
  },
  { header: "Environment", showFrom: "md", cell: (job) => <ScopeLabel scope={job} /> },
  { header: "Status", showFrom: "md", width: "9rem", cell: (job) => <JobStatus job={job} /> },
  {
    header: "Last run",
    sortBy: "last_run.phase",
    width: "9rem",
    cell: (job) => (
      <>
        {/* Phones have no Status column, but must still show a problem. */}
        <span className="mb-1 block empty:hidden md:hidden">
          <ProblemBadge workload={job} />
        </span>
        {job.last_run ? <StatusBadge status={job.last_run.phase} title={job.last_run.reason?.message} /> : <span className="text-soft">Never</span>}
      </>
    ),
  },
  { header: "Finished", sortBy: "last_run.ended_at", showFrom: "xl", align: "right", width: "6.5rem", cell: (job) => time(job.last_run?.ended_at) },
  { header: "Queued", showFrom: "xl", align: "right", width: "5.5rem", cell: (job) => <span className={job.waiting > 0 ? undefined : "text-soft"}>{job.waiting}</span> },
  { header: "Schedule", showFrom: "xl", width: "10rem", cell: ({ schedule }) => (schedule ? <span title={`${schedule.cron} (${schedule.timezone})`}>{cronLabel(schedule.cron) ?? <Code>{schedule.cron}</Code>}</span> : <span className="text-soft">On demand</span>) },
  { header: "Next run", sortBy: "next_at", showFrom: "md", align: "right", width: "6.5rem", cell: (job) => time(job.next_at) },
];

export function JobsPage() {
  const search = useSearch({ from: "/shell/jobs" });
  const setSearch = useSetSearch();
  const scope = useScope();
  const filter = has("workload", search.find);
  const empty = filter ? (
    <EmptyState icon="search" title="No matching jobs" action={<Button onClick={() => setSearch({ find: undefined })}>Clear search</Button>} />
  ) : (
    <EmptyState icon="jobs" title={scope.project ? `No jobs in ${[scope.project, scope.environment].filter(Boolean).join("/")}` : "No jobs yet"} action={<ActionButton action={{ label: "Deploy a project file", needs: needsDeploy(), link: { to: "/deploy" } }} />}>
      <p>A job runs to completion, on a schedule or on demand. Add one to your project file:</p>
      <CodeBlock label="example">{EXAMPLE}</CodeBlock>
    </EmptyState>
  );
  return (
    <>
      <PageHeader title="Jobs" cli="optimus jobs" />
      <Toolbar>
        <SearchInput label="Search by name" value={search.find} onChange={(find) => setSearch({ find })} />
      </Toolbar>
      <Card flush>
        <List<Job>
          label="Jobs"
          path="/v1/jobs"
          query={{ ...scope, filter }}
          rowKey={address}
          columns={COLUMNS}
          rowMenu={{ name: address, actions: rowActions }}
          order={search.order}
          onOrderChange={(order) => setSearch({ order })}
          empty={empty}
        />
      </Card>
    </>
  );
}
