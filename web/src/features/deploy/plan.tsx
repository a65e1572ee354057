import type { ChangeReport, Plan } from "../../api/types";
import { count } from "../../lib/format";
import { StatusBadge, Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Message } from "../../ui/code";
import { Lines } from "../../ui/prose";
import { ChangeTable } from "../deployments/change-table";
import { Losses } from "../deployments/report";

const ACTIONS: Record<string, string> = { create: "Create", update: "New release", in_place: "Update in place" };

export function PlannedChanges({ workload, changes }: { workload: string; changes: ChangeReport["changes"] }) {
  if (changes.length === 0) return null;
  return (
    <div className="overflow-clip rounded-md border border-line">
      <ChangeTable label={`Changes to ${workload}`} rows={changes} from="Current" to="Planned" />
    </div>
  );
}

/** Lists the databases and secrets that an application's first deploy creates. */
export function FirstDeploy({ steps = [] }: { steps?: string[] }) {
  if (steps.length === 0) return null;
  return (
    <Banner tone="busy" title="This first deploy will">
      <ul className="list-disc space-y-1 pl-4 text-sm wrap-anywhere">
        {steps.map((step) => (
          <li key={step}>
            <Message>{step}</Message>
          </li>
        ))}
      </ul>
    </Banner>
  );
}

/** Shows what a plan will do to one workload. */
export function WorkloadPlan({ plan, report }: { plan: Plan["workloads"][number]; report?: ChangeReport }) {
  const { workload, action, moves, placed, in_place, stopped, waits, unplaced = [], unmet_need: need } = plan;
  const nodes = new Set(moves.filter((move) => move.action === "place").map((move) => move.node_name ?? move.node)).size;
  const replicas = (n: number) => count(n, "replica", "replicas");
  const effects = [placed > 0 && `Starts ${replicas(placed)} on ${count(nodes, "node", "nodes")}.`, in_place > 0 && `Updates ${replicas(in_place)} without a restart.`, stopped > 0 && `Stops ${replicas(stopped)}.`].filter(Boolean);
  const obstacle = need ? `${need.message}; ${need.hint}` : (waits?.message ?? unplaced[0]);
  // Every field of a new workload is a change, so they are not listed.
  const changes = action === "create" ? [] : (report?.changes ?? []);
  return (
    <section className="space-y-2">
      <div className="flex flex-wrap items-center gap-2">
        <b className="min-w-0 break-words">{workload}</b>
        <Tag>{ACTIONS[action] ?? action}</Tag>
        <span className="ml-auto">{need ? <StatusBadge status="cannot run" tone="bad" /> : unplaced.length > 0 ? <StatusBadge status="unschedulable" tone="bad" /> : waits ? <StatusBadge status="waiting" tone="warn" /> : <StatusBadge status="schedulable" tone="good" />}</span>
      </div>
      <Losses workload={workload} report={report} />
      {obstacle && (
        <p className={`text-sm break-words ${need ? "" : "first-letter:uppercase"}`}>
          <Message>{obstacle}</Message>
        </p>
      )}
      {effects.length > 0 && <p className="text-sm text-soft">{effects.join(" ")}</p>}
      {!!report?.ties?.length && <Lines lines={report.ties} />}
      <PlannedChanges workload={workload} changes={changes} />
    </section>
  );
}
