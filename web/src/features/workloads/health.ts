/** Combines a workload's phase, which describes only readiness, with the problems that the server reports. */
import type { Deployment, HealthProblem, Reason, Workload } from "../../api/types";
import { isOver, statusLabel, type Tone } from "../../lib/phases";
import { problemLabel, problemTone, type WorkloadReport } from "../problems/problems";

/** The states of a workload without a listed problem. */
const TONES = { degraded: "bad", paused: "warn", deploying: "busy", running: "good", ready: "good", idle: "idle", stopped: "idle", unknown: "idle" } as const satisfies Record<string, Tone>;

/** No nodes, no node fits, quota reached, and a daemon that does not match the node. */
const UNSCHEDULABLE_CODES = ["OPT-2001", "OPT-2002", "OPT-2005", "OPT-2604"];

/** Notices that a failure may not be over. They keep a ready workload from being shown as healthy. */
const DOUBT_CODES = ["unverified", "recovering"];

type HealthReason = Pick<Reason, "code" | "message">;

export interface HealthInput extends Pick<Workload, "phase" | "replicas_desired"> {
  spec: Pick<Workload["spec"], "kind">;
  reason?: HealthReason | null;
  autoscaling?: { idle: boolean } | null;
  deployment?: (Pick<Deployment, "phase"> & { paused?: boolean; reason?: HealthReason | null }) | null;
}

/** The `fields` that a list must request for `workloadHealth` and the replica counts. */
export const HEALTH_FIELDS = "project,environment,workload,phase,replicas_ready,replicas_desired,spec.kind,autoscaling.idle,reason.code,reason.message,deployment.id,deployment.phase,deployment.paused,deployment.reason.code,deployment.reason.message";

export interface Health {
  label: string;
  tone: Tone;
  /** The server's explanation, if there is one. */
  message?: string;
}

const activeDeployment = ({ deployment }: HealthInput) => (deployment && !isOver(deployment.phase) && deployment.phase !== "rolling_back" ? deployment : undefined);

/** A canary that cannot be placed leaves the stable replicas intact, so only its deployment has the reason. */
export const isUnschedulable = (workload: HealthInput) => workload.phase !== "stopped" && [workload.reason, activeDeployment(workload)?.reason].some((reason) => reason && UNSCHEDULABLE_CODES.includes(reason.code));

function specificLabel(workload: HealthInput, problem: HealthProblem): string {
  if (["unavailable", "replicas_not_ready"].includes(problem.code) && isUnschedulable(workload)) return "Unschedulable";
  const phase = workload.deployment?.phase;
  if (problem.code === "deployment_failed" && (phase === "rolling_back" || phase === "rolled_back")) return statusLabel(phase);
  return problemLabel(problem);
}

function stateOf(workload: HealthInput, known: boolean): keyof typeof TONES {
  const { phase, spec, replicas_desired, autoscaling } = workload;
  if (phase === "deploying" && activeDeployment(workload)?.paused) return "paused";
  if (phase !== "ready") return phase;
  if (!known) return "unknown";
  if (spec.kind === "job") return replicas_desired > 0 ? "running" : "idle";
  return autoscaling?.idle ? "idle" : "ready";
}

export function workloadHealth(workload: HealthInput, { problems: [problem], notices, known }: WorkloadReport): Health {
  if (problem) return { label: specificLabel(workload, problem), tone: problemTone(problem), message: problem.summary };
  const state = stateOf(workload, known);
  const doubt = workload.phase === "ready" && notices.find(({ code }) => DOUBT_CODES.includes(code));
  if (doubt) return { label: problemLabel(doubt), tone: problemTone(doubt), message: doubt.summary };
  const message = state === "unknown" ? "The list of problems is not available." : (activeDeployment(workload)?.reason ?? workload.reason)?.message;
  return { label: statusLabel(state), tone: TONES[state], message };
}
