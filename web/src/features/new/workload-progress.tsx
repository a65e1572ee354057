/** Follows one workload until it can be visited, and offers the fixes if it fails. */
import { useNavigate } from "@tanstack/react-router";
import { address, workloadPath } from "../../api/client";
import type { Deployment, Key, Workload } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Card } from "../../ui/card";
import { Loaded, useGet } from "../../ui/query";
import { DeploymentBuild } from "../builds/build-card";
import { addDomainAction } from "../configure/domains";
import { addVariableAction, importEnvAction } from "../configure/variable-actions";
import { primaryAndMenu } from "../deployments/actions";
import { DeploymentBadge, deploymentLink, useDeployment } from "../deployments/deployment";
import { ReasonBanner } from "../deployments/deployment-page";
import { stages } from "../deployments/progress";
import { FailedReplicas } from "../deployments/replicas";
import { StageStepper } from "../deployments/stepper";
import { WorkloadProblems } from "../problems/parts";
import { deleteAction } from "../workloads/actions";
import { isUnschedulable } from "../workloads/health";
import { HealthBadge } from "../workloads/health-badge";
import { workloadLink } from "../workloads/links";
import { RefusedVisit, VisitBanner } from "../workloads/visit-banner";

export const POLL_MS = 2000;

/** Shows the given deployment until a newer one, such as a retry or a change of a variable, replaces it. */
export function WorkloadProgress({ target, deploymentId }: { target: Key; deploymentId?: string | null }) {
  const query = useGet<Workload>(workloadPath(target), {}, POLL_MS);
  const requested = useDeployment(deploymentId ?? undefined);
  const card = (first?: Deployment) => (
    <Loaded of={query}>
      {(workload) => {
        const newest = workload.deployment;
        const deployment = first && (!newest || Date.parse(first.created_at) > Date.parse(newest.created_at)) ? first : newest;
        return deployment && <Outcome workload={workload} deployment={deployment} isCurrent={!query.isError} />;
      }}
    </Loaded>
  );
  return deploymentId ? <Loaded of={requested}>{card}</Loaded> : card();
}

function useFixActions(workload: Workload): Action[] {
  const navigate = useNavigate();
  const settings: Action = { label: "Change settings", icon: "settings", needs: ["deploy", workload], link: workloadLink(workload, { tab: "settings" }) };
  // A database has no variables, and its settings cannot correct the engine or version.
  return workload.spec.database ? [settings, deleteAction(workload, () => void navigate({ to: "/databases" }))] : [addVariableAction(workload), importEnvAction(workload), settings];
}

function Outcome({ workload, deployment, isCurrent }: { workload: Workload; deployment: Deployment; isCurrent: boolean }) {
  const done = deployment.phase === "done";
  const needsFix = done ? workload.phase === "degraded" : workload.restarts > 0 || isUnschedulable(workload) || ["failed", "rolled_back", "cancelled"].includes(deployment.phase);
  const isAtBuild = stages(deployment, Date.now()).some(({ phase, state }) => phase === "building" && state !== "passed");
  const fixActions = useFixActions(workload);
  const { kind, database } = workload.spec;
  const { primary } = primaryAndMenu(deployment, workload);
  return (
    <>
      <Card title={address(workload)} description={`Release ${deployment.release}`} actions={<span role="status">{done ? <HealthBadge workload={workload} /> : <DeploymentBadge deployment={deployment} />}</span>}>
        <div className="space-y-4">
          {done ? <WorkloadProblems workload={workload} /> : <ReasonBanner deployment={deployment} />}
          <RefusedVisit deployment={deployment} />
          {done && isCurrent && <VisitBanner workload={workload} />}
          {!done && <StageStepper deployment={deployment} />}
          <div className="flex flex-wrap gap-2">
            {needsFix && !isAtBuild && fixActions.map((action) => <ActionButton key={action.label} action={action} />)}
            {done && !database && workload.endpoints.length > 0 && <ActionButton action={addDomainAction(workload)} />}
            {primary && <ActionButton action={primary} />}
            <ActionButton action={{ label: database ? "Open database" : kind === "job" ? "Open job" : "Open service", link: workloadLink(workload) }} />
            <ActionButton action={{ label: "View deployment", link: deploymentLink(deployment.id) }} variant="ghost" />
          </div>
        </div>
      </Card>
      {deployment.build && isAtBuild ? <DeploymentBuild id={deployment.build} /> : !done && <FailedReplicas deployment={deployment} />}
    </>
  );
}
