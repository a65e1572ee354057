import { expect, test } from "vitest";
import type { HealthProblem } from "../../api/types";
import { type HealthInput, workloadHealth } from "./health";

const workload = (overrides: Partial<HealthInput> = {}): HealthInput => ({ phase: "ready", replicas_desired: 3, spec: { kind: "service" }, ...overrides });
const entry = (code: string, severity = "warning") => ({ code, severity, summary: "details" }) as HealthProblem;
const noFit = { code: "OPT-2002", message: "0 of 3 nodes fit" };
const job = { kind: "job" } as const;

test.each<[string, Partial<HealthInput>, string[], string]>([
  ["all replicas ready", { deployment: { phase: "done" } }, [], "Ready"],
  ["ready replicas that fail their requests", {}, ["requests_failing", "alert"], "Requests failing"],
  ["firing alert", {}, ["alert"], "Alert firing"],
  ["problem from a newer server", {}, ["disk_melted"], "Disk melted"],
  ["normal rollout", { phase: "deploying", deployment: { phase: "baking" } }, [], "Deploying"],
  ["paused rollout", { phase: "deploying", deployment: { phase: "baking", paused: true } }, [], "Paused"],
  ["unplaced canary", { phase: "deploying", deployment: { phase: "placing", reason: noFit } }, ["replicas_not_ready"], "Unschedulable"],
  ["recent rollback", { deployment: { phase: "rolled_back", reason: noFit } }, ["deployment_failed"], "Rolled back"],
  ["rollback that is no longer a problem", { deployment: { phase: "rolled_back" } }, [], "Ready"],
  ["first build failed", { phase: "stopped" }, ["deployment_failed"], "Deploy failed"],
  ["missing replicas before the list is refreshed", { phase: "degraded" }, [], "Degraded"],
  ["service scaled to zero", { replicas_desired: 0, autoscaling: { idle: true } }, [], "Idle"],
  ["job between runs", { spec: job, replicas_desired: 0 }, [], "Idle"],
  ["job with an active run", { spec: job }, [], "Running"],
])("%s", (_name, overrides, codes, label) => {
  expect(workloadHealth(workload(overrides), { problems: codes.map((code) => entry(code)), notices: [], known: true }).label).toBe(label);
});

test("a notice leaves a workload green, but a missing list does not", () => {
  const report = { problems: [], notices: [entry("backup_local_only", "notice")] };
  expect(workloadHealth(workload(), { ...report, known: true }).tone).toBe("good");
  expect(workloadHealth(workload(), { ...report, known: false })).toMatchObject({ label: "Unknown", tone: "idle" });
});

test.each([["unverified", "Unverified"], ["recovering", "Recovering"]])("a ready workload that is %s is not green", (code, label) => {
  const report = { problems: [], notices: [entry("backup_local_only", "notice"), entry(code, "notice")], known: true };
  expect(workloadHealth(workload(), report)).toMatchObject({ label, tone: "idle" });
  expect(workloadHealth(workload({ phase: "deploying" }), report).label).toBe("Deploying");
});
