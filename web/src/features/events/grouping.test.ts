import { expect, test } from "vitest";
import { eventTone, type FeedEvent, scopeFilter } from "./events";
import { groupEvents, summarize } from "./grouping";

type Entry = [second: number, kind: string, name: string, message: string, reason?: string];

const toEvents = (entries: Entry[]): FeedEvent[] =>
  entries.map(([second, kind, name, message, reason], index) => ({ index, n: 0, at: new Date(second * 1000).toISOString(), kind, subject: `shop/prod/${name}`, message, reason: reason ? { message: reason } : undefined }));
const rows = (entries: Entry[]) => groupEvents(toEvents(entries)).map((group) => ({ events: group.events.length, ...summarize(group) }));

const deployment = (at: number, name: string, release: number): Entry[] => [
  [at, "deployment_started", name, `deploy: release ${release}`],
  [at + 1, "copy_started", `${name}-0`, "started, pid 7"],
  [at + 2, "deployment_ended", name, `release ${release} is deployed`],
  [at + 2, "copy_ready", `${name}-0`, "ready"],
];
const run = (number: number, outcome: string): Entry[] => [
  [number * 7200, "run_started", "report", `run ${number} on request`],
  [number * 7200, "copy_started", `report-${number}`, "started, pid 7"],
  [number * 7200 + 1, "run_ended", "report", `run ${number} ${outcome}`],
];

test("each deployment is one row with its replicas' events, newest first", () => {
  expect(rows([...deployment(0, "web", 1), ...deployment(5, "web", 2)])).toEqual([
    { events: 4, text: "Release 2 is deployed", tone: "good" },
    { events: 4, text: "Release 1 is deployed", tone: "good" },
  ]);
});

test("interleaved deployments of workloads with similar names stay apart", () => {
  const events = toEvents([...deployment(0, "web", 1), ...deployment(0, "web-2", 1)].sort((a, b) => a[0] - b[0]));
  expect(groupEvents(events).map(({ owner, events }) => [owner, events.length])).toEqual([["shop/prod/web-2", 4], ["shop/prod/web", 4]]);
  expect(groupEvents(events.toReversed())).toEqual(groupEvents(events));
});

test("a rollback is one row that shows the cause", () => {
  const entries: Entry[] = [
    [0, "deployment_started", "api", "deploy: release 2"],
    [1, "copy_exited", "api-0", "exited with status 1 after 3ms", "exited"],
    [2, "deployment_ended", "api", "release 2 failed; rolling back to the previous release", "crash loop"],
    [3, "copy_ready", "api-0", "ready"],
    [4, "deployment_ended", "api", "release 2 was rolled back"],
  ];
  expect(rows(entries)).toEqual([{ events: 5, text: "Release 2 was rolled back", tone: "warn", detail: "crash loop" }]);
});

test("a superseded deployment ends in its own row", () => {
  const entries: Entry[] = [
    [0, "deployment_started", "web", "deploy: release 1"],
    [1, "deployment_started", "web", "deploy: release 2"],
    [1, "deployment_ended", "web", "deployment of release 1 was superseded"],
    [2, "copy_ready", "web-0", "ready"],
  ];
  expect(rows(entries).map(({ text, events }) => [text, events])).toEqual([["Deploying release 2", 2], ["Deployment of release 1 was superseded", 2]]);
});

test("crashes after a deployment are one row that a restart does not hide", () => {
  const crash = (at: number): Entry[] => [[at, "copy_exited", "web-0", "exited with status 3 after 5s"], [at + 1, "copy_ready", "web-0", "ready"]];
  expect(rows([...deployment(0, "web", 1), ...crash(10), ...crash(20)])).toEqual([
    { events: 4, text: "web-0: exited with status 3 after 5s", tone: "bad", detail: "2 failures" },
    { events: 4, text: "Release 1 is deployed", tone: "good" },
  ]);
  expect(rows([...crash(0), ...crash(7200)])).toHaveLength(2);
});

test("deleting a workload is one row", () => {
  const entries: Entry[] = [[0, "workload_stopped", "web", "being removed on request"], [1, "copy_stopped", "web-0", "stopped"], [2, "workload_removed", "web", "removed"]];
  expect(rows(entries)).toEqual([{ events: 3, text: "Removed", tone: "idle" }]);
});

test("all runs of a job are one row with their totals", () => {
  expect(rows([...run(1, "succeeded"), ...run(2, "failed"), ...run(3, "succeeded")])).toEqual([{ events: 9, text: "Run 3 succeeded", tone: "good", detail: "3 runs: 2 succeeded, 1 failed" }]);
});

test("a row of runs keeps its identity when the oldest events drop out", () => {
  const events = toEvents([...run(1, "succeeded"), ...run(2, "succeeded")]);
  expect(groupEvents(events.slice(2))[0]?.id).toBe(groupEvents(events)[0]?.id);
});

test("a successful backup does not hide an earlier failure", () => {
  const entries: Entry[] = [[0, "backup", "db", "a backup failed: disk full"], [900, "backup", "db", "backed up: 2 files"]];
  expect(rows(entries)).toEqual([{ events: 2, text: "Backed up: 2 files", tone: "good", detail: "1 failure" }]);
});

test("the tone follows the outcome, not the kind alone", () => {
  const entries: Entry[] = [[0, "copy_exited", "a-0", "exited with status 0 after 1s"], [0, "run_ended", "a", "run 1 failed"], [0, "backup", "a", "backed up: failed.txt"], [0, "deployment_paused", "a", "deployment of release 1 resumed"]];
  expect(toEvents(entries).map(eventTone)).toEqual(["idle", "bad", "good", "busy"]);
  expect(toEvents([[0, "certificate_failed", "a", "certificate order failed"]]).map(eventTone)).toEqual(["bad"]);
});

test("an environment's filter excludes environments with a longer name", () => {
  expect(scopeFilter({})).toBeUndefined();
  expect(scopeFilter({ project: "shop", environment: "prod" })).toBe('(subject = "shop/prod" OR subject = "shop/prod/*")');
});

test("alerts, autoscaling limits and recommendations have the tone of their outcome", () => {
  const events = toEvents([
    [0, "alert_firing", "web", "alert slow is firing (critical): latency_p95 is 900 ms, above 500 ms"],
    [1, "alert_firing", "web", "alert backup-overdue is firing (warning): the last attempt failed: (critical)"],
    [2, "alert_resolved", "web", "alert slow is resolved (critical): latency_p95 is 900 ms, above 500 ms"],
    [3, "autoscale_limited", "web", "cannot scale above 10: the maximum is reached"],
    [4, "council", "web", "recommendation 7 applied by ana: roll back to release 3"],
    [5, "council", "web", "recommendation 7 succeeded: no replica failed: all are ready"],
    [6, "council", "web", "recommendation 7 undone: a replica crashed"],
    [7, "council", "web", "recommendation 7 failed: a replica crashed"],
  ]);
  expect(events.map(eventTone)).toEqual(["bad", "warn", "good", "warn", "busy", "good", "warn", "bad"]);
});
