import { expect, test } from "vitest";
import type { PipelineStage } from "../../api/types";
import { currentStage, pendingApproval, retryableStages, wasRolledBack } from "./runs";

const KINDS = ["source", "deploy", "approve", "promote"] as const;
const stages = (...statuses: PipelineStage["status"][]) => KINDS.map((kind, index) => ({ name: kind, kind, status: statuses[index] ?? "pending" }));

test("the current stage is the last one that started", () => {
  expect(currentStage(stages())?.name).toBe("source");
  expect(currentStage(stages("succeeded", "running"))?.name).toBe("deploy");
  expect(currentStage(stages("succeeded", "failed", "skipped", "skipped"))?.name).toBe("deploy");
  expect(currentStage(stages("succeeded", "succeeded", "succeeded", "succeeded"))?.name).toBe("promote");
});

test("a deployment that waits for a protected environment is not an approval of the run", () => {
  expect(pendingApproval(stages("succeeded", "waiting"))).toBeUndefined();
  expect(pendingApproval(stages("succeeded", "succeeded", "waiting"))?.name).toBe("approve");
});

test("a retry cannot skip a stage that did not succeed", () => {
  expect(retryableStages(stages("succeeded", "failed", "skipped", "skipped")).map(({ name }) => name)).toEqual(["source", "deploy"]);
});

test("a run is rolled back only if a rollback failed it", () => {
  const reasons = ["release 4 of web was rolled back in prod: crash loop", "run 2 of job shop/prod/migrate failed", undefined];
  expect(reasons.map((reason) => wasRolledBack({ status: "failed", reason }))).toEqual([true, false, false]);
});
