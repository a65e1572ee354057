import { expect, test } from "vitest";
import { abandonedLabel, type HistoryEntry, neverRanLabel, previousRelease, releaseOrigin } from "./history";

const commit = { sha: "a1b2c3d4e5", message: "Fix checkout", author: "Ben" };
const entry = (release: number, trigger: string, summary: string) => ({ release, trigger, commit, triggered_by: "user ana", change: { summary } }) as HistoryEntry;

test("only the deployment that brought a commit is credited to its author", () => {
  const history = [entry(3, "rollback", "Rollback to release 1; a1b2c3d Fix checkout"), entry(2, "scale", "Scale"), entry(2, "deploy", "Changed memory"), entry(1, "deploy", "a1b2c3d Fix checkout")];
  expect([1, 2, 3, 4].map((release) => releaseOrigin(history, release))).toEqual(["a1b2c3d Fix checkout by Ben", "Changed memory by ana", "Rollback to release 1; a1b2c3d Fix checkout by ana", undefined]);
});

const through = (release: number, ...phases: string[]) => ({ id: `${release} ${phases}`, release, trigger: "deploy", phase: phases.at(-1), way: phases.map((phase) => ({ phase })), build: phases.find((phase) => phase === "building") }) as HistoryEntry;

test.each([
  ["Build failed", [through(2, "building", "failed")]],
  ["Waiting to start", [through(2, "held")]],
  ["Cancelled, never ran", [through(2, "held", "cancelled")]],
  [undefined, [through(2, "building", "starting", "failed")]],
  [undefined, [through(2, "building", "done"), through(2, "building", "failed")]],
  [undefined, [{ ...through(2, "failed"), way: undefined }]],
  [undefined, []],
])("only a release that never ran is labelled so: %s (%#)", (label, history) => {
  expect(neverRanLabel(history, 2)).toBe(label);
});

test("a release that was rolled back or cancelled is labelled so", () => {
  const history = [through(3, "starting", "cancelled"), { ...through(1, "done"), trigger: "rollback", from_release: 2 }, through(2, "done"), through(1, "done")];
  expect([1, 2, 3].map((release) => abandonedLabel(history, release))).toEqual([undefined, "Rolled back", "Cancelled"]);
});

test("a deployment that has not started is compared with the release that was running", () => {
  const history = [through(5, "held"), { ...through(4, "done"), from_release: 1 }, through(3, "held", "cancelled"), through(2, "building", "failed"), through(1, "done")];
  expect(history.map((deployment) => previousRelease(deployment, history, 4))).toEqual([4, 1, 1, 1, undefined]);
  expect(previousRelease(through(1, "held"), [], 1)).toBeUndefined();
});
