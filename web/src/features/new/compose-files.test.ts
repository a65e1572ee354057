import { expect, test } from "vitest";
import { withFiles } from "./compose-files";

const STACK = "services:\n  web: {}\n";

test("the main file gets the default name, and companions keep theirs", () => {
  expect(withFiles({}, { "docker-compose.override.yml": STACK, "ghost.yaml": STACK, ".env": "A=1" })).toEqual({ "docker-compose.override.yml": STACK, "compose.yaml": STACK, ".env": "A=1" });
  expect(withFiles({ "compose.yaml": "pasted" }, { "common.yml": STACK })).toEqual({ "compose.yaml": "pasted", "common.yml": STACK });
  expect(withFiles({ "compose.yaml": "pasted" }, { "docker-compose.yml": STACK })).toEqual({ "compose.yaml": STACK });
});

test("files beyond the request limit are refused", () => {
  expect(() => withFiles({}, { dump: "x".repeat(2 ** 20) })).toThrow("too large");
});
