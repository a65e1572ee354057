import { expect, test } from "vitest";
import type { PipelineStage } from "../../api/types";
import { currentStage, pendingApproval, retryableStages } from "./runs";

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
