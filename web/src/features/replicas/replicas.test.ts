import { expect, test } from "vitest";
import { pendingIndexes, type Rollout, releaseRole } from "./replicas";

const slot = (index: number, release = 2, desired_run = true) => ({ index, release, desired_run });
const service = { release: 2, replicas_desired: 4 };

test("indexes without a desired allocation are pending", () => {
  expect(pendingIndexes(service, [slot(0), slot(2), slot(3, 2, false)])).toEqual([1, 3]);
});

test("the next replacement is pending if every index has a replica", () => {
  expect(pendingIndexes(service, [slot(0), slot(1, 1), slot(2, 1), slot(3, 1)])).toEqual([1]);
});

test("indexes below a partial page are not reported as pending", () => {
  expect(pendingIndexes(service, [slot(2)], false)).toEqual([3]);
});

test("releases have a role only during a deployment", () => {
  const canary: Rollout = { phase: "baking", release: 2, from_release: 1, strategy: "canary" };
  expect([1, 2].map((release) => releaseRole(release, canary))).toEqual(["Stable", "Canary"]);
  expect(releaseRole(2, { ...canary, strategy: "rolling" })).toBe("New");
  expect(releaseRole(2, { ...canary, phase: "done" })).toBeUndefined();
  expect(releaseRole(2, { ...canary, from_release: null })).toBeUndefined();
});
