import { Link, useNavigate, useParams, useSearch } from "@tanstack/react-router";
import { type ComponentType, lazy, Suspense, useState } from "react";
import { address, workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { Allocation, Key, Page, Workload } from "../../api/types";
import { all, any, is } from "../../lib/filter";
import type { ActionList } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Icon } from "../../ui/icons";
import { type Crumb, PageHeader } from "../../ui/page-header";
import { isMissing, Loaded, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { selectedOption, Tabs } from "../../ui/tabs";
import { useIsNarrow } from "../../ui/use-narrow";
import { FiringAlerts } from "../alerts/firing-alerts";
import { Commit } from "../deployments/commit";
import { projectLink } from "../projects/projects";
import { useCurrentCommit } from "../releases/releases";
import { rollbackAction } from "../rollback/actions";
import { ActivityFeed } from "../events/activity-feed";
import { runNowAction } from "../jobs/actions";
import { terminalAction } from "../replicas/actions";
import { deleteAction, editAction, restartAction, scaleAction, stopAction } from "../workloads/actions";
import { HealthBadge } from "../workloads/health-badge";
import { EnvironmentTag, type WorkloadTab, workloadLink } from "../workloads/links";
import { Addresses, hasAddresses } from "./addresses";
import { EnvironmentSelect } from "./environments";
import { OverviewTab } from "./overview-tab";
import { viewsOf } from "./tabs";

const ROUTE = "/shell/services/$project/$environment/$workload";

const PANELS: Record<WorkloadTab, ComponentType<{ workload: Workload }>> = {
  overview: OverviewTab,
  replicas: lazy(async () => ({ default: (await import("../replicas/replicas-tab")).ReplicasTab })),
  logs: lazy(async () => ({ default: (await import("../logs/log-viewer")).WorkloadLogs })),
  metrics: lazy(async () => ({ default: (await import("./metrics-tab")).MetricsTab })),
  deployments: lazy(async () => ({ default: (await import("../deployments/workload-deployments")).WorkloadDeployments })),
  variables: lazy(async () => ({ default: (await import("../configure/variables-tab")).VariablesTab })),
  settings: lazy(async () => ({ default: (await import("../configure/settings-tab")).SettingsTab })),
  config: lazy(async () => ({ default: (await import("./config-tab")).ConfigTab })),
  backups: lazy(async () => ({ default: (await import("../backups/workload-backups")).WorkloadBackups })),
  events: EventsTab,
  access: lazy(async () => ({ default: (await import("../access/workload-access")).WorkloadAccess })),
  recommendations: lazy(async () => ({ default: (await import("../council/workload-recommendations")).WorkloadRecommendations })),
  diagnosis: lazy(async () => ({ default: (await import("./diagnosis")).DiagnosisTab })),
};
const OrphanedBackups = lazy(async () => ({ default: (await import("../backups/workload-backups")).OrphanedBackups }));

const listPath = (isDatabase: boolean) => (isDatabase ? "/databases" : "/services");

const breadcrumb = ({ project, environment }: Key): Crumb[] => [
  { label: "Projects", link: projectLink() },
  { label: project, link: projectLink(project, environment) },
];

export function ServicePage() {
  const key = useParams({ from: ROUTE });
  return <Service key={address(key)} workloadKey={key} />;
}

function Service({ workloadKey: key }: { workloadKey: Key }) {
  const navigate = useNavigate();
  const search = useSearch({ from: ROUTE });
  const query = useGet<Workload>(workloadPath(key));
  const views = viewsOf(query.data?.spec);
  const tab = selectedOption(views, search.tab);
  const view = views.find(({ value }) => value === tab);
  const parent = views.find(({ value }) => value === view?.parent);
  // A refetch clears the error for a moment, so the last outcome is remembered.
  const [missing, setMissing] = useState(false);
  if (!missing && isMissing(query.error)) setMissing(true);
  if (missing && query.isSuccess) setMissing(false);
  const workload = missing ? undefined : query.data;
  const { primary, actions } = useActions(workload, search.replica);
  // On a phone, the addresses would push the first log line off the upper half of the screen.
  const isCompact = useIsNarrow() && tab === "logs";
  const commit = useCurrentCommit(workload);
  const description = workload && !isCompact && (commit || hasAddresses(workload)) && (
    <div className="flex flex-wrap items-center gap-x-5 gap-y-1 *:min-w-0">
      {hasAddresses(workload) && <Addresses workload={workload} />}
      {commit && (
        <p className="flex items-center gap-2 text-sm">
          <Icon name="pipelines" />
          <Commit commit={commit} />
        </p>
      )}
    </div>
  );
  const Panel = PANELS[tab];
  return (
    <>
      <PageHeader
        title={key.workload}
        breadcrumb={breadcrumb(key)}
        status={
          <>
            {workload && <HealthBadge workload={workload} />}
            <FiringAlerts workload={key} />
            <EnvironmentTag name={key.environment} />
            {workload && workload.spec.kind !== "service" && <Tag>{workload.spec.kind}</Tag>}
          </>
        }
        description={description}
        primary={primary}
        actions={actions}
        cli={`optimus ${missing ? "backup ls" : "explain"} ${address(key)}`}
      >
        <EnvironmentSelect workload={key} tab={tab} />
      </PageHeader>
      {missing ? (
        <Suspense fallback={<Skeleton />}>
          <OrphanedBackups workload={key} fallback={<NotFound name={key.workload} />} />
        </Suspense>
      ) : (
        <Loaded of={query}>
          {(loaded) => (
            <Tabs<WorkloadTab> label="Service" options={views.filter((option) => !option.parent)} value={parent?.value ?? tab} onChange={(next) => void navigate({ ...workloadLink(key, { tab: next }), resetScroll: false })}>
              {parent && (
                <p className="flex items-center gap-1.5 text-sm font-medium">
                  <Link {...workloadLink(key, { tab: parent.value })} className="link py-0.5">
                    {parent.label}
                  </Link>
                  <Icon name="right" className="size-3 text-soft" />
                  {view?.label}
                </p>
              )}
              <Suspense key={tab} fallback={<Skeleton className="h-64" />}>
                <Panel workload={loaded} />
              </Suspense>
            </Tabs>
          )}
        </Loaded>
      )}
    </>
  );
}

/** The terminal opens in the selected replica, or else in any running one that is not a database's standby. */
function useActions(workload?: Workload, replica?: string) {
  const navigate = useNavigate();
  const mayExec = useMay(["exec", workload]);
  const filter = all(is("phase", "running"), any(is("id", replica), is("name", replica)));
  const running = useGet<Page<Allocation>>(workload && `${workloadPath(workload)}/allocations`, { filter, page_size: 3, fields: "id,project,environment,workload,phase,database_role" }).data?.items.find(({ database_role }) => replica || database_role !== "standby");
  if (!workload) return {};
  const isJob = workload.spec.kind === "job";
  const [edit, restart] = [editAction(workload), restartAction(workload)];
  const primary = workload.phase === "stopped" ? (isJob ? edit : restart) : isJob && runNowAction(workload);
  const actions: ActionList = [
    edit,
    scaleAction(workload),
    restart,
    rollbackAction(workload),
    running && terminalAction(running, mayExec, workload),
    stopAction(workload),
    deleteAction(workload, () => void navigate({ to: isJob ? "/jobs" : listPath(!!workload.spec.database) })),
  ];
  return { primary, actions: actions.filter((action) => action !== primary) };
}

function EventsTab({ workload }: { workload: Workload }) {
  return (
    <Card title="Events" flush>
      <ActivityFeed workload={workload} />
    </Card>
  );
}

function NotFound({ name }: { name: string }) {
  const link = (
    <Link to="/services" className={buttonClass()}>
      View all services
    </Link>
  );
  return (
    <Card>
      <EmptyState icon="services" title="Service not found" action={link}>
        {name} was deleted, was never deployed, or is not visible to you.
      </EmptyState>
    </Card>
  );
}
