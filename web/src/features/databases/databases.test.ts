import { expect, test } from "vitest";
import { touches } from "../../api/touch";
import { connectChange, databaseFile, databasePath, type Replication, replacementWarning, switchoverBlocker } from "./databases";

test("the project file quotes its values and omits an empty memory limit", () => {
  expect(databaseFile("db", { engine: "mariadb", version: "10.10", memory: undefined })).toBe('[database.db]\nengine = "mariadb"\nversion = "10.10"\n');
  expect(databaseFile("db", { engine: "redis", version: "8", memory: '1G"\nx' })).toContain('memory = "1G\\"\\nx"\n');
});

test("connecting replaces a secret of the same name", () => {
  expect(connectChange({ secrets: ["URL", "KEY"] }, "URL", "db")).toMatchObject({ set: { "env.URL": "{{ databases.db.url }}" }, remove: { secrets: ["URL"] } });
});

test("connecting warns only if it replaces another value", () => {
  const values = { env: { EMPTY: "", SAME: "{{ databases.db.url }}" }, secrets: ["KEY"] };
  expect(replacementWarning(values, "EMPTY", "db")).toContain("the variable `EMPTY`");
  expect(replacementWarning(values, "KEY", "db")).toContain("the secret `KEY`");
  expect(replacementWarning(values, "SAME", "other")).toContain("the variable `SAME`");
  expect(["SAME", "NEW", "constructor"].map((name) => replacementWarning(values, name, "db"))).toEqual([undefined, undefined, undefined]);
});

test("events of other workloads do not query a database", () => {
  const path = databasePath({ project: "workloads", environment: "prod", workload: "db" });
  expect(path).toBe("/v1/projects/workloads/envs/prod/databases/db");
  expect(["workloads/prod/db-0", "workloads/prod/web"].map((subject) => touches(path, new Set([subject])))).toEqual([true, false]);
});

test("the project file has the standby as a boolean", () => {
  expect(databaseFile("db", { engine: "postgres", version: "17", standby: true })).toContain('standby = true\nbackup.wal_retention = "14d"\n');
});

test("a switchover needs a safe standby and no other change", () => {
  const replication: Replication = { state: "in_sync", epoch: 1, primary: { replica: "db-0", node_name: "a" }, failover_safe: true, has_unlogged_tables: false };
  expect(switchoverBlocker({ phase: "ready", replication })).toBeUndefined();
  expect(switchoverBlocker({ phase: "deploying", replication })).toContain("deployment");
  expect(switchoverBlocker({ phase: "ready", replication: { ...replication, failover_safe: false } })).toContain("not ready");
  expect(switchoverBlocker({ phase: "ready", replication: { ...replication, state: "switching" } })).toContain("already");
});
