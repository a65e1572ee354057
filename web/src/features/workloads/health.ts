/** Derives a workload's health. The API's phase alone hides rollbacks, and failures during a deployment. */
import type { Deployment, Reason, Workload } from "../../api/types";
import { all, any, is } from "../../lib/filter";
import { isOver, type Tone } from "../../lib/phases";

/** The states, worst first. */
const STATES = {
  crash_looping: { label: "Crash loop", tone: "bad" },
  unschedulable: { label: "Unschedulable", tone: "bad" },
  degraded: { label: "Degraded", tone: "bad" },
  deploy_failed: { label: "Deploy failed", tone: "warn" },
  rolling_back: { label: "Rolling back", tone: "warn" },
  rolled_back: { label: "Rolled back", tone: "warn" },
  paused: { label: "Paused", tone: "warn" },
  deploying: { label: "Deploying", tone: "busy" },
  running: { label: "Running", tone: "good" },
  ready: { label: "Ready", tone: "good" },
  idle: { label: "Idle", tone: "idle" },
  stopped: { label: "Stopped", tone: "idle" },
} as const satisfies Record<string, { label: string; tone: Tone }>;

export type HealthState = keyof typeof STATES;
const ORDER = Object.keys(STATES);

/** No nodes, no node fits, quota reached, and a daemon that does not match the node. */
const UNSCHEDULABLE_CODES = ["OPT-2001", "OPT-2002", "OPT-2005", "OPT-2604"];
const FAILED_DEPLOYMENTS: Partial<Record<Deployment["phase"], HealthState>> = { failed: "deploy_failed", rolling_back: "rolling_back", rolled_back: "rolled_back" };

type HealthReason = Pick<Reason, "code" | "message"> & { detail?: Reason["detail"] };

/** A crash loop carries the code of its last exit, so only the detail identifies it. */
function isCrashLoop(detail?: Reason["detail"]): boolean {
  if (typeof detail !== "object" || !detail) return false;
  return "crash_loop" in detail || ("last_line" in detail && isCrashLoop(detail.last_line.reason));
}

export interface HealthInput extends Pick<Workload, "phase" | "copies_ready" | "copies_wanted"> {
  spec: Pick<Workload["spec"], "kind">;
  reason?: HealthReason | null;
  autoscaling?: { idle: boolean } | null;
  deployment?: (Pick<Deployment, "phase"> & { paused?: boolean; reason?: HealthReason | null }) | null;
}

/** The `fields` that a list must request for `workloadHealth`. */
export const HEALTH_FIELDS = "project,environment,workload,phase,copies_ready,copies_wanted,spec.kind,autoscaling.idle,reason.code,reason.message,reason.detail,deployment.id,deployment.phase,deployment.paused,deployment.reason.code,deployment.reason.message,deployment.reason.detail";

const hasProblem = (field: string) => any(...UNSCHEDULABLE_CODES.map((code) => is(`${field}.code`, code)), `${field}.detail.crash_loop:*`, `${field}.detail.last_line.reason.crash_loop:*`);

const DEPLOYMENT_FAILED = Object.keys(FAILED_DEPLOYMENTS).map((phase) => is("deployment.phase", phase));

/** A `filter` for `/v1/workloads` that selects the workloads whose health has `needsAttention`. */
export const NEEDS_ATTENTION_FILTER = all(
  'phase != "stopped"',
  // The terms below imply this one. The server can decide it without rendering a workload, which matters in a large fleet.
  any('phase != "ready"', "restarts > 0", "copies_wanted = 0", ...DEPLOYMENT_FAILED),
  any(
    is("phase", "degraded"),
    hasProblem("reason"),
    ...DEPLOYMENT_FAILED,
    `(${all(is("phase", "deploying"), any("deployment.paused = true", hasProblem("deployment.reason")))})`,
  ),
);

export interface Health {
  state: HealthState;
  label: string;
  tone: Tone;
  /** Higher is worse. A failing workload with no ready replica ranks above all that still have one. */
  severity: number;
  needsAttention: boolean;
  /** The server's explanation, if there is one. */
  message?: string;
}

function classify({ phase, spec, reason, deployment, copies_wanted, autoscaling }: HealthInput): [HealthState, (HealthReason | null)?] {
  if (phase === "stopped") return ["stopped"];
  const active = deployment && !isOver(deployment.phase) ? deployment : undefined;
  // A failing canary leaves the stable replicas intact, so only its deployment has the reason.
  const reasons = [reason, active?.phase === "rolling_back" ? undefined : active?.reason];
  const crash = reasons.find((candidate) => isCrashLoop(candidate?.detail));
  if (crash) return ["crash_looping", crash];
  const unplaced = reasons.find((candidate) => candidate && UNSCHEDULABLE_CODES.includes(candidate.code));
  if (unplaced) return ["unschedulable", unplaced];
  if (phase === "degraded") return ["degraded", reason ?? deployment?.reason];
  const failure = deployment && FAILED_DEPLOYMENTS[deployment.phase];
  if (failure) return [failure, deployment.reason];
  if (phase === "deploying") return [active?.paused ? "paused" : "deploying", active?.reason ?? reason];
  if (spec.kind === "job") return [copies_wanted > 0 ? "running" : "idle", reason];
  return [autoscaling?.idle ? "idle" : "ready", reason];
}

export function workloadHealth(workload: HealthInput): Health {
  const [state, reason] = classify(workload);
  const { label, tone } = STATES[state];
  const outage = tone === "bad" && workload.copies_wanted > 0 && workload.copies_ready === 0;
  const severity = ORDER.length - ORDER.indexOf(state) + (outage ? ORDER.length : 0);
  return { state, label, tone, severity, needsAttention: tone === "bad" || tone === "warn", message: reason?.message };
}
