import { useEffect } from "react";
import { useMay, useScopesWith } from "../../api/me";
import type { Status } from "../../api/types";
import { useScope, useSetSearch } from "../../app/scope";
import { count } from "../../lib/format";
import { ErrorBanner } from "../../ui/banner";
import { PageHeader } from "../../ui/page-header";
import { useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { NEW_ACTION } from "../new/sources";
import { HealthBanner } from "./health-banner";
import { KeyNumbers } from "./key-numbers";
import { NODES_QUERY } from "./nodes-card";
import { Panels } from "./panels";
import { scopeName, type Totals, useTotals } from "./totals";

function describe({ ready, desired, workloads }: Totals, scope: string): string {
  if (workloads === 0) return `There are no workloads in ${scope}.`;
  if (desired === 0) return `${count(workloads, "workload is", "workloads are")} idle or stopped.`;
  return `${ready.toLocaleString("en")} of ${count(desired, "replica is", "replicas are")} ready in ${count(workloads, "workload", "workloads")}.`;
}

/** Selects the project of a user who can see only one. */
function useOnlyProject(selected?: string) {
  const setSearch = useSetSearch();
  const projects = [...new Set(useScopesWith("view")?.map(({ project }) => project))];
  const project = !selected && projects.length === 1 && projects[0];
  useEffect(() => {
    if (project) setSearch({ project }, true);
  }, [project, setSearch]);
}

export function OverviewPage() {
  const scope = useScope();
  useOnlyProject(scope.project);
  const status = useGet<Status>("/v1/status");
  // The panels wait for the status, so the nodes are requested here to appear with them.
  useGet(useMay(["nodes"]) ? "/v1/nodes" : undefined, NODES_QUERY);
  const totals = useTotals(scope, status.data);
  const empty = status.data?.workloads === 0;
  const healthyText = totals && !empty ? describe(totals, scopeName(scope)) : undefined;
  return (
    <>
      <PageHeader title="Overview" primary={NEW_ACTION} cli="optimus status" />
      {status.isError && !status.data ? (
        <ErrorBanner error={status.error} onRetry={() => void status.refetch()} />
      ) : (
        <div className="space-y-4">
          <HealthBanner scope={scope} healthyText={healthyText} />
          <KeyNumbers scope={scope} status={status.data} totals={totals} />
          {status.data ? <Panels scope={scope} status={status.data} /> : <Skeleton className="h-96" />}
        </div>
      )}
    </>
  );
}
