/** Follows a new database, and connects a service only after its deployment has succeeded. A failure leaves the service as it is. */
import { useMutation } from "@tanstack/react-query";
import { useEffect } from "react";
import { send, workloadPath } from "../../api/client";
import { sendAccepting } from "../../api/hazards";
import type { Deployment, Key, SettingsAnswer, Workload } from "../../api/types";
import type { ActionRequest } from "../../ui/action";
import { confirmHazards } from "../../ui/action/hazard-prompt";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { PageHeader } from "../../ui/page-header";
import { useGet } from "../../ui/query";
import { Outcome } from "../configure/outcome";
import { NEW_BREADCRUMB } from "../new/sources";
import { POLL_MS, WorkloadProgress } from "../new/workload-progress";

export interface PendingConnection {
  /** The database's first deployment. */
  deployment: Deployment;
  client: Key;
  request: ActionRequest;
}

export function ConnectProgress({ deployment, client, request }: PendingConnection) {
  const newest = useGet<Workload>(workloadPath(deployment), {}, POLL_MS).data?.deployment;
  // A retry counts too, but not the cached deployment of a deleted database with the same name.
  const isDeployed = newest?.phase === "done" && Date.parse(newest.created_at) >= Date.parse(deployment.created_at);
  const { mutate, isIdle, data, error } = useMutation({ mutationFn: () => sendAccepting(request, send<SettingsAnswer>, confirmHazards), networkMode: "always" });
  useEffect(() => {
    if (isDeployed && isIdle) mutate();
  }, [isDeployed, isIdle, mutate]);
  const fallback = "use Connect service on the database's page";
  return (
    <>
      <PageHeader title="Deployment progress" breadcrumb={NEW_BREADCRUMB} />
      <div className="max-w-5xl space-y-4">
        <WorkloadProgress target={deployment} deploymentId={deployment.id} />
        <Card title={`Connection of ${client.workload}`}>
          <div className="space-y-3">
            {data && <Outcome answer={data} />}
            {error && <ErrorBanner error={error} />}
            {error && <p>To try again, {fallback}.</p>}
            {!data && !error && (
              <Banner role="status" title={`${client.workload} is not connected yet`}>
                It will be connected when {deployment.workload} is ready. If you leave this page before then, {fallback}.
              </Banner>
            )}
          </div>
        </Card>
      </div>
    </>
  );
}
