import { Link } from "@tanstack/react-router";
import { optimus } from "../../api/client";
import type { DeployAnswer } from "../../api/types";
import type { Action } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { buttonClass } from "../../ui/button";
import { Code } from "../../ui/code";
import { progressLink } from "../new/sources";
import { environmentPath } from "./actions";

function Outcome({ answer: { updated_images = [], deployments } }: { answer: DeployAnswer }) {
  if (updated_images.length === 0) return <Banner tone="good" role="status" title="No tag has a newer image" />;
  const progress = deployments.length > 0 && (
    <Link {...progressLink(deployments)} className={buttonClass()}>
      View progress
    </Link>
  );
  return <Banner tone="busy" role="status" title={`Deploying newer images of ${updated_images.join(", ")}`} actions={progress} />;
}

export function updateStackAction(project: string, environment: string): Action<DeployAnswer> {
  const stack = `${project}/${environment}`;
  return {
    label: "Update images",
    title: `Update the images of ${stack}`,
    icon: "restart",
    needs: ["deploy", { project, environment }],
    dialog: (
      <>
        <p>This will pull the tag of each image, and deploy those that have moved.</p>
        <p>
          The stack's data will be backed up first, except that of workloads with <Code>backup = false</Code>. If a backup fails, the update will stop.
        </p>
      </>
    ),
    request: () => ({ path: `${environmentPath(project, environment)}/stack:update`, cli: optimus("stack", "update", stack) }),
    result: (answer) => <Outcome answer={answer} />,
  };
}
