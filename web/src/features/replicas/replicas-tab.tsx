import { useSearch } from "@tanstack/react-router";
import type { Workload } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { Card } from "../../ui/card";
import { scaleAction } from "../workloads/actions";
import { PlacementMap } from "./placement-map";
import { ReplicaDetail } from "./replica-detail";
import { ReplicaTable } from "./replica-table";

export function ReplicasTab({ workload }: { workload: Workload }) {
  const { replica } = useSearch({ strict: false });
  if (replica) return <ReplicaDetail workload={workload} reference={replica} />;
  return (
    <>
      <Card title="Replicas" description={workload.autoscaling?.idle ? "Scaled to zero until the next request" : `${workload.replicas_ready} of ${workload.replicas_desired} ready`} actions={<ActionButton action={scaleAction(workload, "Scale replicas")} />} flush>
        <ReplicaTable workload={workload} />
      </Card>
      <PlacementMap workload={workload} />
    </>
  );
}
