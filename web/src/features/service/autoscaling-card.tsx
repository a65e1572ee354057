import type { AutoscaleStatus, Workload } from "../../api/types";
import { count, humane } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { Sections } from "../../ui/prose";
import { Time } from "../../ui/time";
import { loadText } from "../council/outlook";
import { scaleAction } from "../workloads/actions";

type Hold = NonNullable<AutoscaleStatus["hold"]>;

const HOLDS: Record<Hold, string> = {
  deployment: "A deployment is in progress.",
  missing_metrics: "Metrics are missing, so no replica will be removed.",
  starting: "Replicas are starting or not ready.",
  stabilizing: "The load must stay low for longer before replicas are removed.",
  maximum: "The load needs more replicas than the maximum.",
  quota: "The quota allows no more replicas.",
  capacity: "No node can take another replica.",
  outdated_agent: "Scaling to zero needs newer agents. Upgrade every node.",
};
/** These holds end without a user's action. */
const ROUTINE_HOLDS: Hold[] = ["deployment", "starting", "stabilizing"];

const CAUSES = { load: "The load changed.", schedule: "A schedule raised the minimum.", idle: "The service received no requests.", request: "A request arrived." };

function Decision({ decision: { at, from, to, cause, load } }: { decision: NonNullable<AutoscaleStatus["last_decision"]> }) {
  return (
    <>
      Scaled from {from} to {count(to, "replica", "replicas")} <Time at={at} />.{" "}
      {load ? `The load per replica was ${loadText(load.metric, load.value)}, and the target is ${loadText(load.metric, load.target)}.` : CAUSES[cause]}
    </>
  );
}

export function AutoscalingCard({ workload, status }: { workload: Workload; status: AutoscaleStatus }) {
  const { min, max, idle, hold, blocked_by, last_decision } = status;
  const policy = workload.spec.autoscale;
  const targets = { cpu_percent: policy?.cpu, memory_percent: policy?.memory, request_rate: policy?.request_rate, concurrency: policy?.concurrency };
  const targetTexts = (Object.keys(targets) as (keyof typeof targets)[]).flatMap((metric) => (targets[metric] ? loadText(metric, targets[metric]) : []));
  const delays = policy && humane(`After ${policy.down_after} of low load${min === 0 ? `, and to zero after ${policy.idle_after} without a request` : ""}`);
  const actions = (
    <>
      {hold && <StatusBadge status="holding" tone={ROUTINE_HOLDS.includes(hold) ? "busy" : "warn"} />}
      <ActionButton action={scaleAction(workload)} variant="ghost" size="sm" />
    </>
  );
  return (
    <Card title="Autoscaling" description={idle && "Scaled to zero. The next request will start a replica."} actions={actions}>
      <div className="grid grid-cols-1 gap-x-8 gap-y-3 xl:grid-cols-2">
        <Sections
          items={[
            ["Range", `${min} to ${count(max, "replica", "replicas")}, currently ${workload.replicas_desired}`],
            ["Target per replica", targetTexts.join(", ")],
            ["Scales down", delays],
            ["Schedules", policy?.schedules?.map(({ window, days, timezone, min: least }) => `At least ${least} during ${window} (${days === "*" ? "daily" : days}, ${timezone})`).join(". ")],
          ]}
        />
        <Sections
          items={[
            ["Last decision", last_decision ? <Decision key="decision" decision={last_decision} /> : "None yet"],
            ["Holding because", hold && HOLDS[hold]],
            ["Blocked by", blocked_by && <Message key="reason">{blocked_by.message}</Message>],
          ]}
        />
      </div>
    </Card>
  );
}
