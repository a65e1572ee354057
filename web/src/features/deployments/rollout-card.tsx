import { Link } from "@tanstack/react-router";
import type { Deployment } from "../../api/types";
import { statusLabel } from "../../lib/phases";
import { ActionMenu } from "../../ui/action";
import { buttonClass } from "../../ui/button";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { deploymentActions } from "./actions";
import { DeploymentBadge, deploymentLink, isRollingOut, useDeployment } from "./deployment";
import { CanaryStepper, StageStepper } from "./stepper";

/** A compact view of a running deployment. */
export function RolloutCard({ deployment: initial }: { deployment: Deployment }) {
  const deployment = useDeployment(initial.id).data ?? initial;
  const { id, project, environment, workload, release, strategy = "rolling", phase, ready, desired, weight, traffic, reason, steps = [] } = deployment;
  const facts = [
    `${project}/${environment}`,
    statusLabel(strategy),
    isRollingOut(deployment) && `${ready}/${desired} new replicas ready`,
    !!weight && `${weight}% traffic weight${traffic ? "" : " (no requests measured)"}`,
  ];
  return (
    <Card
      title={
        <span className="flex flex-wrap items-center gap-x-2.5">
          {workload}, release {release} <DeploymentBadge deployment={deployment} />
        </span>
      }
      description={facts.filter(Boolean).join(" · ")}
      actions={
        <>
          <Link {...deploymentLink(id)} className={buttonClass("secondary", "sm")}>
            View deployment
          </Link>
          <ActionMenu label={`Actions for the deployment of ${workload}`} actions={Object.values(deploymentActions(deployment))} button={{ size: "sm" }} />
        </>
      }
    >
      {steps.length > 0 && weight ? <CanaryStepper deployment={deployment} /> : <StageStepper deployment={deployment} />}
      {reason && phase !== "baking" && (
        <p className="mt-3 line-clamp-2 text-sm break-words text-soft first-letter:uppercase">
          <Message>{reason.message}</Message>
        </p>
      )}
    </Card>
  );
}
