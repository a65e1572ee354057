/** Derives the stages and canary steps of a deployment from its phase history. */
import type { Deployment } from "../../api/types";
import { milliseconds } from "../../lib/format";
import { isOver } from "../../lib/phases";

export type ProgressInput = Pick<Deployment, "phase" | "created_at" | "ended_at" | "strategy" | "way" | "steps" | "promoted" | "build" | "reason">;
export type ProgressState = "passed" | "current" | "pending" | "skipped" | "shortened" | "failed" | "stopped" | "unreached" | "unknown";

export interface Stage {
  phase: string;
  state: ProgressState;
  /** The total time spent in the stage. */
  durationMs?: number;
}

const START_PHASES = ["placing", "starting", "health"];
const TRAFFIC_PHASES = ["shifting", "baking", "promoting"];
const PROCESS_FAILURES = ["crash_loop", "exited", "out_of_memory", "start_failed", "command_not_found", "not_executable"];

/** Reasons nest: an exceeded deadline contains the crash that caused it. */
const isProcessFailure = (detail: unknown): boolean =>
  typeof detail === "object" && detail !== null && Object.entries(detail).some(([key, value]) => PROCESS_FAILURES.includes(key) || isProcessFailure(value));

/** The state of the stage or step that the deployment reached last. */
function lastState(phase: string): ProgressState {
  if (["failed", "rolling_back", "rolled_back"].includes(phase)) return "failed";
  return isOver(phase) ? "stopped" : "current";
}

/** Returns the history with the duration of each entry. */
function timedHistory({ way = [], ended_at }: ProgressInput, now: number) {
  const end = ended_at ? Date.parse(ended_at) : now;
  return way.map((entry, index) => {
    const next = way[index + 1];
    return { ...entry, durationMs: (next ? Date.parse(next.at) : end) - Date.parse(entry.at) };
  });
}

export function stages(deployment: ProgressInput, now: number): Stage[] {
  const { phase, build, strategy, created_at, way = [] } = deployment;
  // The server's history begins only after the build.
  const history = timedHistory({ ...deployment, way: build && way[0]?.phase !== "building" ? [{ at: created_at, phase: "building" }, ...way] : way }, now);
  // A rehearsed deployment that needs no approval leaves `held` at once.
  const visited = (name: string) => phase === name || history.some((entry) => entry.phase === name && !(name === "held" && entry.durationMs === 0 && way[1]?.phase === "building"));
  const phases = [...["building", "held"].filter(visited), "preparing", ...START_PHASES, ...(strategy === "rolling" ? [] : TRAFFIC_PHASES)];

  let last = phases.includes(phase) ? phase : history.findLast((entry) => phases.includes(entry.phase))?.phase;
  // A crashing replica is replaced again and again, so the server may be in any of the start phases when it gives up.
  if (last && START_PHASES.includes(last) && isProcessFailure(deployment.reason?.detail)) last = "starting";
  const position = phase === "done" ? phases.length : phases.indexOf(last ?? "");

  return phases.map((name, index) => {
    if (index > position) return { phase: name, state: lastState(phase) === "current" ? "pending" : "unreached" };
    const entries = history.filter((entry) => entry.phase === name);
    const durationMs = entries.length > 0 ? entries.reduce((sum, entry) => sum + entry.durationMs, 0) : undefined;
    if (index === position) return { phase: name, state: lastState(phase), durationMs };
    if (name === "baking" && canarySteps(deployment, now).some(({ state }) => state === "shortened")) return { phase: name, state: "shortened", durationMs };
    // The history omits a start phase that completed within one scheduler pass.
    return { phase: name, state: history.length > 0 && !visited(name) && TRAFFIC_PHASES.includes(name) ? "skipped" : "passed", durationMs };
  });
}

export interface CanaryStep {
  weight: number;
  bakeMs: number;
  state: ProgressState;
  /** How long the step baked, including pauses. */
  bakedMs?: number;
}

/** The API reports every step of a promoted canary as done, so the history decides which steps really ran. */
export function canarySteps(deployment: ProgressInput, now: number): CanaryStep[] {
  const { phase, promoted, steps = [] } = deployment;
  const history = timedHistory(deployment, now);
  const reached = steps.findLastIndex((step) => history.some((entry) => entry.weight === step.weight));
  // Promotion clears the weight. Without that entry, the history was truncated.
  const promotionRecorded = history.some((entry) => entry.phase === "promoting" && entry.weight == null);
  const active = steps.findIndex((step) => step.status !== "done");

  return steps.map(({ weight, bake }, index) => {
    const entries = history.filter((entry) => entry.weight === weight);
    const bakeMs = milliseconds(bake);
    const bakedMs = entries.findLast((entry) => entry.phase === "baking")?.durationMs;
    const finished = entries.some((entry) => entry.phase === "promoting");
    const state = (): ProgressState => {
      if (promoted) {
        if (index < reached) return "passed";
        if (!promotionRecorded) return "unknown";
        if (index > reached) return "skipped";
        return index === steps.length - 1 && (finished || (bakedMs ?? -1) >= bakeMs) ? "passed" : "shortened";
      }
      if (index < active || (index === active && phase === "promoting")) return "passed";
      const last = lastState(phase);
      if (last === "current") return steps[index]?.status === "current" ? "current" : "pending";
      return index === active && entries.length > 0 ? last : "unreached";
    };
    return { weight, bakeMs, bakedMs, state: state() };
  });
}
