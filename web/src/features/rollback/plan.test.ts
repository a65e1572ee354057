import { expect, test } from "vitest";
import type { ActionResponse } from "../../api/types";
import { planDigest, rollbackPlan, secretChanges, withCommits } from "./plan";

const key = (workload: string) => ({ project: "shop", environment: "prod", workload });
const plan = (response: object) => rollbackPlan(key("web"), response as ActionResponse);
const targets = (response: object) => plan(response).steps.map(({ workload, target }) => `${workload} ${target}`);

test.each([
  ["a stored release", { deployment: { phase: "preparing", from_release: 4, release: 2 } }],
  ["a release that gets a new number", { deployment: { phase: "preparing", from_release: 4, release: 5 }, report: { restored_from: 2 } }],
  ["a reversed rollout", { deployment: { phase: "rolling_back", from_release: 2, release: 4 } }],
  ["a cancelled rollout", { deployment: { phase: "cancelled", from_release: 2, release: 4 } }],
])("the target of %s is the retained release", (_, response) => {
  expect(targets(response)).toEqual(["web 2"]);
});

test("a whole deploy separates the workloads that return from those that stay", () => {
  const others = [
    { key: key("api"), release: 7, to: 8, report: { restored_from: 6 } },
    { key: key("db"), release: 3, left_alone: "it is a database" },
    { key: key("migrate"), release: 2, to: 1 },
  ];
  const response = { deployment: { phase: "preparing", release: 2 }, others };
  expect(targets(response)).toEqual(["web 2", "api 6", "migrate 1"]);
  expect(plan(response).leftAlone).toEqual([{ workload: "db", release: 3, reason: "it is a database" }]);
});

test("the digest changes with the effect, and not with the deployment's id", () => {
  const digest = (id: string, release: number, to: string) => planDigest(plan({ deployment: { id, phase: "preparing", release }, report: { changes: [{ field: "env.A", to }] } }));
  expect(digest("b", 2, "x")).toBe(digest("a", 2, "x"));
  expect(new Set([digest("a", 2, "x"), digest("a", 3, "x"), digest("a", 2, "y")]).size).toBe(3);
});

test("each changed secret is named", () => {
  const changes = [
    { field: "env.NAME", from: '"one"', to: '"two"' },
    { field: "secrets", from: '["KEY", "NEW"]', to: '["KEY", "OLD"]' },
    { field: "secrets.KEY", from: "version 3", to: "version 2" },
  ];
  expect(secretChanges(changes)).toEqual([
    "Secret `OLD` will be added.",
    "Secret `NEW` will no longer be passed.",
    "Secret `KEY` will change from version 3 to version 2.",
  ]);
});

test("commits take the place of digests", () => {
  const changes = [{ field: "artifact", from: "ab12", to: "cd34" }, { field: "memory", from: "1G", to: "2G" }];
  const commit = (sha: string, message: string) => ({ sha, message, author: "Ben" });
  expect(withCommits(changes, commit("7a63ff4aaa", "Paginate"), commit("1b2c3d4eee", "First"))).toEqual([{ field: "commit", from: "7a63ff4 Paginate", to: "1b2c3d4 First" }, changes[1]]);
  const first = commit("1b2c3d4eee", "First");
  expect(withCommits([], { ...first, working_tree: "modified" }, first)).toEqual([{ field: "commit", from: "1b2c3d4 (modified) First", to: "1b2c3d4 First" }]);
  expect(withCommits(changes)).toEqual([changes[1]]);
});
