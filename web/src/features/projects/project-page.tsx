import { address, optimus } from "../../api/client";
import type { Workload } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { ActionButton, type ActionList } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Icon } from "../../ui/icons";
import { PageHeader } from "../../ui/page-header";
import { Loaded } from "../../ui/query";
import { SegmentedControl } from "../../ui/tabs";
import { Time } from "../../ui/time";
import { useIsNarrow } from "../../ui/use-narrow";
import { ChangeList } from "../changes/change-list";
import { Commit } from "../deployments/commit";
import { DEPLOY_ACTION, NEW_ACTION, needsDeploy } from "../new/sources";
import { ProblemCard } from "../overview/health-banner";
import { MAX_WORKLOADS, scopeName } from "../overview/totals";
import { ViewAll } from "../overview/view-all";
import { HealthUnknown } from "../problems/parts";
import { isInScope } from "../problems/problems";
import { useProblems } from "../problems/use-problems";
import { useCurrentCommit } from "../releases/releases";
import { rollbackAction } from "../rollback/actions";
import { Url } from "../services/columns";
import { EnvironmentTopology } from "../topology/environment-topology";
import { restartAction, scaleAction } from "../workloads/actions";
import { HealthBadge } from "../workloads/health-badge";
import { EnvironmentTag, WorkloadLink, workloadLink } from "../workloads/links";
import { ReplicaCount } from "../workloads/replica-count";
import { ProjectHealth } from "./project-card";
import { byEnvironment, projectLink, useProjectWorkloads, workloadIcon } from "./projects";

const MAX_ROWS = 30;
const MAX_CHANGES = 5;

function Version({ workload }: { workload: Workload }) {
  const commit = useCurrentCommit(workload);
  return <span className="line-clamp-2">{commit ? <Commit commit={commit} /> : <span className="text-soft">Release {workload.release}</span>}</span>;
}

function Name({ workload }: { workload: Workload }) {
  const { spec, urls = [] } = workload;
  const kind = spec.database?.engine ?? spec.kind;
  const isNarrow = useIsNarrow();
  return (
    <>
      <span className="flex flex-wrap items-center gap-x-2 leading-6 wrap-anywhere">
        <Icon name={workloadIcon(workload)} className="size-4 text-soft" />
        <WorkloadLink workload={workload} />
        {kind !== "service" && <Tag>{kind}</Tag>}
      </span>
      {isNarrow && urls[0] && <Url url={urls[0]} />}
      {isNarrow && <Version workload={workload} />}
    </>
  );
}

const COLUMNS: Column<Workload>[] = [
  { header: "Name", cell: (row) => <Name workload={row} /> },
  { header: "Status", cell: (row) => <HealthBadge workload={row} /> },
  { header: "URL", showFrom: "md", cell: (row) => <Url url={row.urls?.[0]} /> },
  { header: "Version", showFrom: "md", cell: (row) => <Version workload={row} /> },
  { header: "Replicas", showFrom: "xl", cell: (row) => <ReplicaCount ready={row.replicas_ready} running={row.replicas_running} desired={row.replicas_desired} /> },
  { header: "Updated", showFrom: "xl", align: "right", cell: (row) => <Time at={row.updated_at} /> },
];

const rowActions = (workload: Workload): ActionList => [
  { label: "View logs", icon: "logs", needs: ["logs", workload], link: workloadLink(workload, { tab: "logs" }) },
  !workload.spec.database && { label: "View variables", icon: "key", link: workloadLink(workload, { tab: "variables" }) },
  scaleAction(workload),
  restartAction(workload),
  rollbackAction(workload),
];

function RecentChanges({ project, environment }: { project: string; environment: string }) {
  return (
    <Card flush title="Recent changes" actions={<ViewAll link={{ to: "/deployments", search: { project, environment } }}>All changes</ViewAll>}>
      <ChangeList label="Recent changes" scope={{ project, environment }} size={MAX_CHANGES} empty={<EmptyState title="No deployments yet" />} />
    </Card>
  );
}

/** Shows the selected environment of a project, or else its main one. */
export function ProjectPage({ project, environment: selected }: { project: string; environment?: string }) {
  const setSearch = useSetSearch();
  const query = useProjectWorkloads(project, MAX_WORKLOADS);
  const environments = byEnvironment(query.data?.items ?? []);
  const names = [...environments.keys()];
  const environment = selected ?? names[0] ?? "";
  const workloads = environments.get(environment) ?? [];
  const search = { project, environment: environment || undefined };
  const list = useProblems().query.data;
  const needs = needsDeploy(project);
  const actions: ActionList = [
    { label: "Create database", icon: "databases", needs, link: { to: "/new/database", search } },
    { label: "Manage project", icon: "settings", link: { to: "/projects/$project/settings", params: { project } } },
    { label: "Manage environments", icon: "environments", link: { to: "/environments" } },
    { label: "View secrets", icon: "secrets", link: { to: "/secrets", search } },
    { label: "View usage and traffic", icon: "overview", link: { to: "/overview", search } },
  ];
  const hasChoice = names.some((name) => name !== environment);
  const isCutOff = workloads.length > MAX_ROWS || !!query.data?.next_page_token;
  const status = (
    <>
      <ProjectHealth project={project} isEmpty={names.length === 0} />
      {environment && !hasChoice && <EnvironmentTag name={environment} />}
    </>
  );
  const empty = <EmptyState icon="services" title={`No workloads in ${scopeName(search)}`} action={<ActionButton action={{ ...DEPLOY_ACTION, needs }} />} />;
  return (
    <>
      <PageHeader title={project} breadcrumb={[{ label: "Projects", link: projectLink() }]} status={status} primary={{ ...NEW_ACTION, needs, link: { to: "/new", search } }} actions={actions} cli={optimus("ps", ["-p", project])}>
        {hasChoice && <SegmentedControl label="Environment" options={names.map((name) => ({ value: name, label: name }))} value={environment} onChange={(next) => setSearch({ environment: next })} />}
      </PageHeader>
      <div className="space-y-4">
        <HealthUnknown />
        <Card flush footer={isCutOff && <ViewAll link={{ to: "/services", search }}>All workloads</ViewAll>}>
          <Loaded of={query}>{() => <Table label="Workloads" rows={workloads.slice(0, MAX_ROWS)} rowKey={address} columns={COLUMNS} rowMenu={{ name: address, actions: rowActions }} empty={empty} />}</Loaded>
        </Card>
        <ProblemCard title="Problems" rows={list?.problems.filter((problem) => isInScope(problem, { project }) && (!problem.preview || problem.environment === environment))} />
        {workloads.length > 0 && <EnvironmentTopology project={project} environment={environment} />}
        {workloads.length > 0 && <RecentChanges key={environment} project={project} environment={environment} />}
        <ProblemCard title="Notices" rows={list?.notices.filter((notice) => notice.project && isInScope(notice, search))} />
      </div>
    </>
  );
}
