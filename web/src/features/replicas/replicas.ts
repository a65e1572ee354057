/** Derives what the API does not state about replicas: their role in a deployment, and the ones that have no node. */
import type { Allocation, Deployment, Workload } from "../../api/types";
import { bytes } from "../../lib/format";
import { isOver } from "../../lib/phases";

export type Rollout = Pick<Deployment, "phase" | "release" | "from_release" | "strategy">;

/** Returns the deployment if it is replacing one release with another. */
export const activeRollout = <D extends Rollout>(deployment?: D | null) => (deployment && !isOver(deployment.phase) && deployment.from_release != null ? deployment : undefined);

/** Returns the role of a release while a deployment runs. */
export function releaseRole(release: number, deployment?: Rollout | null) {
  const rollout = activeRollout(deployment);
  if (release === rollout?.from_release) return "Stable";
  if (release === rollout?.release) return rollout.strategy === "canary" ? "Canary" : "New";
  return undefined;
}

export type Slot = Pick<Allocation, "index" | "release" | "desired_run">;

/**
 * Returns the indexes of an unschedulable service's replicas that have no allocation. `slots` are its allocations with
 * the highest indexes; unless they are `complete`, lower indexes are assumed to be placed.
 */
export function pendingIndexes({ release, replicas_desired }: Pick<Workload, "release" | "replicas_desired">, slots: Slot[], complete = true): number[] {
  const lowest = complete ? 0 : Math.min(...slots.map(({ index }) => index)) + 1;
  const missingFrom = (placed: Slot[]) => {
    const taken = new Set(placed.filter((slot) => slot.desired_run).map(({ index }) => index));
    return [...Array(replicas_desired).keys()].filter((index) => index >= lowest && !taken.has(index));
  };
  const empty = missingFrom(slots);
  // If every index has a replica, the one that does not fit is the next replacement.
  return empty.length > 0 ? empty : missingFrom(slots.filter((slot) => slot.release === release)).slice(0, 1);
}

export function exitText(exit: NonNullable<Allocation["last_exit"]>): string {
  if (exit.oom) return `Out of memory (limit ${bytes(exit.oom.limit)})`;
  return exit.signal ? `Killed by signal ${exit.signal}` : `Exited with status ${exit.code ?? 0}`;
}
