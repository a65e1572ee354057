import { expect, test } from "vitest";
import { isEmpty } from "./settings";
import { rebuildChange, withSecretChanges } from "./variables";

const VALUES = { env: { VITE_API: "{{ services.api.public_url }}", LEVEL: "info" }, secrets: ["TOKEN"] };

test("a rebuild sets only the stale variables that still exist", () => {
  const stale = ["TOKEN", "VITE_API", "VITE_GONE"];
  expect(rebuildChange(VALUES, stale)).toEqual({ set: { "env.VITE_API": VALUES.env.VITE_API }, unset: [] });
  expect(isEmpty(rebuildChange(VALUES, ["VITE_GONE"]))).toBe(true);
});

test.each([[[]], [[{ field: "secrets.TOKEN", from: "version 1", to: "version 2" }]]])("a replaced secret is listed once beside %j", (known) => {
  expect(withSecretChanges([{ field: "env.LEVEL" }, ...known], VALUES, ["TOKEN", "ADDED"])).toEqual([{ field: "env.LEVEL" }, { field: "secrets.TOKEN", from: "current value", to: "new value" }]);
});
