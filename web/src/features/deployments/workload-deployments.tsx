import type { Workload } from "../../api/types";
import { isOver } from "../../lib/phases";
import { Card } from "../../ui/card";
import { ReleaseList } from "../releases/release-list";
import { DeploymentList } from "./deployment-list";
import { RolloutCard } from "./rollout-card";

/** The running deployment of a workload, its releases and its deployment history. */
export function WorkloadDeployments({ workload }: { workload: Workload }) {
  const { project, environment, deployment } = workload;
  return (
    <div className="space-y-4">
      {deployment && !isOver(deployment.phase) && <RolloutCard deployment={deployment} />}
      <ReleaseList workload={workload} />
      <Card flush title="History">
        <DeploymentList singleWorkload query={{ project, environment, workload: workload.workload }} />
      </Card>
    </div>
  );
}
