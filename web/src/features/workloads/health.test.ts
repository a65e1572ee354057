import { expect, test } from "vitest";
import { type HealthInput, workloadHealth } from "./health";

const workload = (overrides: Partial<HealthInput> = {}): HealthInput => ({ phase: "ready", copies_ready: 3, copies_wanted: 3, spec: { kind: "service" }, ...overrides });
const noFit = { code: "OPT-2002", message: "0 of 3 nodes fit" };
const crash = { code: "OPT-2301", message: "crash loop", detail: { crash_loop: { last: "starting", restarts: 4, next_start: "2026-01-01T00:00:00Z" } } } as const;
const job = { kind: "job" } as const;

test.each<[string, Partial<HealthInput>, string]>([
  ["all replicas ready", { deployment: { phase: "done" } }, "ready"],
  ["normal rollout", { phase: "deploying", deployment: { phase: "baking" } }, "deploying"],
  ["paused rollout", { phase: "deploying", deployment: { phase: "baking", paused: true } }, "paused"],
  ["unplaced replica before the deadline", { phase: "deploying", reason: noFit, deployment: { phase: "placing" } }, "unschedulable"],
  ["unplaced canary", { phase: "deploying", deployment: { phase: "placing", reason: noFit } }, "unschedulable"],
  ["crash during a rollout", { phase: "deploying", reason: crash, deployment: { phase: "starting" } }, "crash_looping"],
  ["crash loop with a log line", { phase: "degraded", reason: { ...crash, detail: { last_line: { reason: crash.detail, line: "panic" } } } }, "crash_looping"],
  ["single exit", { phase: "degraded", reason: { code: "OPT-2301", message: "exited" } }, "degraded"],
  ["rollback in progress", { phase: "deploying", deployment: { phase: "rolling_back", reason: crash } }, "rolling_back"],
  ["rollback after a crash loop", { deployment: { phase: "rolled_back", reason: crash } }, "rolled_back"],
  ["failed deployment with healthy replicas", { deployment: { phase: "failed", reason: noFit } }, "deploy_failed"],
  ["missing replicas after a rollback", { phase: "degraded", copies_ready: 1, deployment: { phase: "rolled_back" } }, "degraded"],
  ["stopped after a rollback", { phase: "stopped", deployment: { phase: "rolled_back" } }, "stopped"],
  ["service scaled to zero", { copies_ready: 0, copies_wanted: 0, autoscaling: { idle: true } }, "idle"],
  ["autoscaled service in use", { autoscaling: { idle: false } }, "ready"],
  ["job between runs", { spec: job, copies_ready: 0, copies_wanted: 0 }, "idle"],
  ["job with an active run", { spec: job }, "running"],
  ["job whose last run failed", { spec: job, phase: "degraded", copies_ready: 0, copies_wanted: 0 }, "degraded"],
])("%s", (_name, overrides, state) => {
  expect(workloadHealth(workload(overrides)).state).toBe(state);
});

test("a rolled-back workload needs attention and reports the deployment's reason", () => {
  expect(workloadHealth(workload({ deployment: { phase: "rolled_back", reason: crash } }))).toMatchObject({ needsAttention: true, message: "crash loop" });
});

test("an outage sorts above a partial failure, and both above a rollback", () => {
  const expected = [
    workload({ phase: "degraded", copies_ready: 0 }),
    workload({ phase: "degraded", copies_ready: 2, reason: crash }),
    workload({ phase: "deploying", copies_ready: 2, reason: noFit }),
    workload({ deployment: { phase: "rolled_back" } }),
    workload(),
    workload({ phase: "stopped", copies_ready: 0, copies_wanted: 0 }),
  ];
  expect(expected.toReversed().sort((a, b) => workloadHealth(b).severity - workloadHealth(a).severity)).toEqual(expected);
});
