import { expect, test } from "vitest";
import type { WorkloadReport } from "../problems/problems";
import { type BackupStateInput, endedEarly, protection } from "./state";

test.each<[object, object, string]>([
  [{}, {}, "protected"],
  [{}, { problems: [{ code: "crash_loop" }] }, "protected"],
  [{}, { problems: [{ code: "backup_overdue" }] }, "at risk"],
  [{}, { known: false }, "unknown"],
  [{}, { notices: [{ code: "backup_empty" }] }, "empty"],
  [{ local_only: true }, {}, "local only"],
  [{ protection: { state: "no_recovery_key" } }, {}, "no recovery key"],
  [{ protection: { state: "unreachable" } }, {}, "unreachable"],
  [{ concern: "the WAL is behind" }, {}, "at risk"],
  [{ newest: undefined }, {}, "no backup"],
  [{ policy: undefined }, {}, "manual"],
  [{ last_run: { phase: "failed" } }, {}, "failed"],
])("backups with %j and %j are %s", (backups, report, status) => {
  const scheduled = { newest: { id: "a" }, policy: { schedule: { cron: "0 3 * * *" } }, ...backups } as BackupStateInput;
  expect(protection(scheduled, { problems: [], notices: [], known: true, ...report } as WorkloadReport).status).toBe(status);
});

test("a restore ends early at a gap or before the previewed change", () => {
  const result = "the last included change is from 2026-05-04T12:30:00.000Z";
  expect(endedEarly(`${result}; the WAL ends there`, "2026-05-04T12:30:00.000Z")).toBe(false);
  expect(endedEarly(`${result}; the WAL ends there`, "2026-05-04T12:30:12.000Z")).toBe(true);
  expect(endedEarly(`${result}; later changes are lost because WAL segment 01 is missing`)).toBe(true);
  expect(endedEarly("no changes were archived since the backup", "2026-05-04T12:30:12.000Z")).toBe(true);
});
