import { expect, test } from "vitest";
import { NOTICES, PROBLEMS } from "../../../mock/problems";
import type { HealthProblem, ProblemList } from "../../api/types";
import { isInScope, nextPage, workloadReport } from "./problems";

const list = { problems: PROBLEMS, notices: NOTICES, problems_more: 0, notices_more: 0, index: 1 } as ProblemList;
const web = { project: "shop", environment: "prod", workload: "web" };

test("a report has only the workload's own entries", () => {
  expect(workloadReport(web, list, true)).toEqual({ problems: [PROBLEMS[0]], notices: [NOTICES[0]], known: true });
});

test("a missing, outdated or truncated list proves nothing", () => {
  const reports = [workloadReport(web, undefined, true), workloadReport(web, list, false), workloadReport(web, { ...list, problems_more: 1 }, true)];
  expect(reports.map(({ known }) => known)).toEqual([false, false, false]);
});

test("an environment includes its repository and the nodes", () => {
  expect(list.problems.filter((problem) => isInScope(problem, { project: "shop", environment: "staging" })).map(({ subject }) => subject)).toEqual(["node/fra-2", "repository/shop"]);
});

test("each problem links to the page for its next step", () => {
  expect(list.problems.map((problem) => nextPage(problem).label)).toEqual(["Diagnose", "View node", "View backups", "View pipelines"]);
  expect(nextPage({ ...PROBLEMS[0], code: "alert", alerts: ["a1"] } as HealthProblem).link).toEqual({ to: "/alerts", search: { id: "a1" } });
});

test.each([
  ["delivery_failing", "optimus notifications show chat", "View receivers"],
  ["delivery_failing", "optimus webhooks show ci", "View webhooks"],
  ["client_failing", "optimus rollback shop/prod/web", "View deployments"],
  ["secret_rolled_back", "set it again", "View secrets"],
  ["new_error", "optimus errors shop/prod/web", "View errors"],
  ["pipeline_held", "free memory; or run `optimus pipelines accept shop/12 downtime`", "View run"],
  ["recovering", "none", "View alert"],
])("%s with the step `%s` links to %s", (code, next_step, label) => {
  expect(nextPage({ ...PROBLEMS[0], code, next_step } as HealthProblem).label).toBe(label);
});
