import { keepPreviousData, useQuery } from "@tanstack/react-query";
import { address, post } from "../../api/client";
import { useDenied, useMay } from "../../api/me";
import type { Plan, Workload } from "../../api/types";
import { count } from "../../lib/format";
import { Banner, ErrorBanner } from "../../ui/banner";
import { useDebounced } from "../../ui/use-debounced";
import { Sentence } from "./problem";

export interface Limits {
  replicas: number;
  cpu: number;
  /** Unset if the whole limit is reserved. */
  cpu_request?: number;
  memory_request: number;
  memory_limit: number;
}

const replicaCount = (value: number) => count(value, "replica", "replicas");

/** Asks the scheduler what it would do with new limits. */
export function FitPreview({ workload, limits }: { workload: Workload; limits: Limits }) {
  const { project, environment, spec } = workload;
  const settled = useDebounced(JSON.stringify(limits));
  const { replicas, ...resources } = JSON.parse(settled) as Limits;
  const denied = useDenied(["deploy", workload]);
  const proposed = { ...spec, copies: spec.kind === "service" && !spec.autoscale ? replicas : spec.copies, resources: { ...spec.resources, cpu_request: undefined, ...resources } };
  const plan = useQuery({
    queryKey: ["/v1/plan", address(workload), settled],
    queryFn: ({ signal }) => post<Plan>("/v1/plan", { project, environment, workloads: { [workload.workload]: proposed } }, signal),
    enabled: useMay(["deploy", workload]),
    placeholderData: keepPreviousData,
  });
  if (denied) return <p className="text-soft">The capacity check is unavailable. {denied}.</p>;
  if (plan.isError) return <ErrorBanner error={plan.error} />;
  const planned = plan.data?.workloads[0];
  if (!planned) return <p className="text-soft">Checking capacity…</p>;

  const nodes = new Set(planned.moves.filter(({ action }) => action === "place").map(({ node }) => node)).size;
  const unplaced = planned.unplaced ?? [];
  // New limits affect every replica. A new count affects only the additional ones.
  const limitsChanged = resources.cpu !== spec.resources.cpu || resources.memory_request !== spec.resources.memory_request || resources.memory_limit !== spec.resources.memory_limit;
  const affected = limitsChanged ? replicas : Math.max(0, replicas - workload.replicas_desired);
  const short = planned.waits ? affected : Math.max(unplaced.length, affected - planned.in_place - planned.placed);
  return (
    <Banner tone={short > 0 ? "bad" : "good"} title={short > 0 ? `${replicaCount(short)} will not fit` : "The change fits"} className={plan.isPlaceholderData ? "grayscale" : ""}>
      {short > 0 && <Sentence>{planned.waits?.message ?? unplaced[0] ?? "No node has enough free capacity."}</Sentence>}
      {planned.in_place > 0 && <p>{replicaCount(planned.in_place)} will be updated without a restart.</p>}
      {planned.placed > 0 && <p>{`${replicaCount(planned.placed)} will start on ${count(nodes, "node", "nodes")}.`}</p>}
      {planned.stopped > 0 && <p>{replicaCount(planned.stopped)} will stop.</p>}
    </Banner>
  );
}
