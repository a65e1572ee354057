import type { Deployment, Workload } from "../../api/types";
import { isOver } from "../../lib/phases";
import { ActionButton, type ActionList } from "../../ui/action";
import { Card } from "../../ui/card";
import { useReleases } from "../releases/releases";
import { rollbackAction, rollbackDeployAction } from "../rollback/actions";
import { workloadLink } from "../workloads/links";
import { DeploymentList } from "./deployment-list";
import { neverRanLabel, useHistory } from "./history";
import { RolloutCard } from "./rollout-card";

/** The running deployment of a workload and its history. */
export function WorkloadDeployments({ workload }: { workload: Workload }) {
  const { project, environment, deployment } = workload;
  const releases = useReleases(workload).data?.items ?? [];
  const history = useHistory(workload);
  const current = releases.find((release) => release.current);
  const description = !!current?.deployed_with?.length && `Release ${current.number} was deployed with ${current.deployed_with.join(", ")}.`;
  const actions = [rollbackDeployAction(workload, current), rollbackAction(workload)].map((action) => <ActionButton key={action.label} action={action} />);
  const rowActions = ({ release }: Deployment): ActionList => {
    if (!releases.some(({ number }) => number === release)) return [];
    return [
      { label: "View project file", icon: "folder", link: workloadLink(workload, { tab: "config", to: String(release) }) },
      release !== workload.release && !neverRanLabel(history, release) && { ...rollbackAction(workload, release), label: "Roll back to this release", submitLabel: "Roll back" },
    ];
  };
  return (
    <div className="space-y-4">
      {deployment && !isOver(deployment.phase) && <RolloutCard deployment={deployment} />}
      <Card flush title="History" description={description} actions={actions}>
        <DeploymentList singleWorkload rowActions={rowActions} query={{ project, environment, workload: workload.workload }} />
      </Card>
    </div>
  );
}
