import { expect, test } from "vitest";
import type { Change } from "../../api/types";
import { endsWithDeploy, workloadNames } from "./changes";

test.each([
  [true, ["scale done", "restart done", "deploy live"]],
  [true, ["edit rolled_back", "deploy failing"]],
  [false, ["edit live", "deploy live"]],
  [false, ["rollback live", "deploy rolled_back"]],
  [false, []],
])("the whole deploy is preselected only if nothing has changed since: %s (%#)", (expected, rows) => {
  expect(endsWithDeploy(rows.map((row) => ({ kind: row.split(" ")[0], status: row.split(" ")[1] }) as Change))).toBe(expected);
});

test("the first workloads are named, and the others counted", () => {
  const names = (list: string[], workloads_more: number) => workloadNames({ workloads: list.map((workload) => ({ workload })), workloads_more } as Change);
  expect([names(["web"], 0), names(["a", "b", "c", "d"], 2)]).toEqual(["web", "a, b, c and 3 more"]);
});
