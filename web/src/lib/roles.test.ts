import { expect, test } from "vitest";
import { may } from "../api/me";
import type { Me, Role } from "../api/types";

const role = (name: string, ...permissions: string[]): Role => ({ name, permissions, built_in: true });
const ROLES = [role("viewer", "view"), role("developer", "view", "deploy")];

test("a role counts where it is held, and below", () => {
  const me: Me = { roles: [{ role: "viewer" }, { role: "developer", project: "shop", environment: "dev" }], permissions: ["view"] };
  const at = (project?: string, environment?: string) => ({ project, environment });
  expect(may(me, ROLES, ["view"])).toBe(true);
  expect([may(me, ROLES, ["deploy", at("shop", "dev")]), may(me, ROLES, ["deploy", at("shop", "prod")]), may(me, ROLES, ["deploy", at("shop")]), may(me, ROLES, ["deploy"])]).toEqual([true, false, false, false]);
  const all: Me = { roles: [{ role: "developer", project: "shop" }], permissions: [] };
  expect([may(all, ROLES, ["deploy", at("shop", "prod")]), may(all, ROLES, ["deploy", at("other", "prod")])]).toEqual([true, false]);
});

test("a role in one environment opens a form in which the user chooses the environment", () => {
  const opens = (held: string, project?: string) => may({ roles: [{ role: held, project: "shop", environment: "dev" }], permissions: [] }, ROLES, ["deploy", { project }, { anyPart: true }]);
  expect([opens("developer"), opens("developer", "shop"), opens("developer", "other"), opens("viewer")]).toEqual([true, true, false, false]);
});
