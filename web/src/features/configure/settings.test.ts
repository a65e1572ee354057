import { expect, test } from "vitest";
import { healthDraft, healthValue } from "./health";
import { type Change, changeRequest, changeTo, conflicts, domainRoute, joinRange, overridesOf, type Settings, splitRange, type Values } from "./settings";
import { variablesChange } from "./variables";

const settings = (values: Values): Settings => ({ release: 1, held: false, values, toml: JSON.stringify(values), overrides: [], overrides_toml: "", dns_records: [] });

test.each([0.5, "0.1..2", "128M", "128M..1G"])("the range %j survives the form", (range) => {
  expect(joinRange(...splitRange(range))).toBe(range);
});

test("only edited fields are sent", () => {
  const change = changeTo({ cpu: "0.1..2", memory: "128M", autoscale: { cpu: 70 } }, { cpu: "0.1..2", memory: "1G", autoscale: undefined, image: undefined });
  expect(change).toEqual({ set: { memory: "1G" }, unset: ["autoscale"] });
});

test("a concurrent change conflicts only with an edit of the same field, or of the whole text", () => {
  const changes: Change[] = [{ set: { "env.A": "3" } }, { add: { secrets: ["A"] } }, { toml: "" }, { set: { "env.B": "3" } }, { set: { memory: "1G" } }, { add: { domain: ["a.example"] } }];
  expect(changes.map((change) => conflicts(settings({ env: { A: "1" } }), settings({ env: { A: "2" }, domain: ["b.example"] }), change))).toEqual([true, true, true, false, false, false]);
});

test.each([
  [{ set: { "env.A": "a b", health: { http: "/", host: undefined } }, add: { secrets: ["B"] } }, `set p/e/w 'env.A=a b' 'health={ http = "/" }' --use-secret B`],
  [{ remove: { secrets: ["B"] } }, "unset p/e/w secrets.B"],
  [{ reset_all: true }, "overrides reset p/e/w --all"],
])("%j is conditional on the release, and has a CLI command", (change, command) => {
  expect(changeRequest({ project: "p", environment: "e", workload: "w" }, change, 7)).toMatchObject({ body: { ...change, if_release: 7 }, cli: `optimus ${command}` });
});

test("a pasted URL becomes a route", () => {
  expect([" HTTPS://Shop.Example.com/ ", "example.com./Api/"].map(domainRoute)).toEqual(["shop.example.com", "example.com/Api"]);
});

test("a variable moves between plain and secret, and a secret's value stays out of the change", () => {
  const change = variablesChange({ env: { A: "1" }, secrets: ["B"] }, [{ name: "A", value: "hunter2", secret: true }, { name: "B", value: "007", secret: false }]);
  expect(change).toEqual({ set: { "env.B": "007" }, unset: ["env.A"], add: { secrets: ["A"] }, remove: { secrets: ["B"] } });
});

test("a health check keeps the settings that its form does not show", () => {
  const http = { http: "/", host: "shop.example", port: "admin", healthy_after: 2 };
  expect(healthValue(http, { ...healthDraft(http), path: "/up" })).toEqual({ ...http, http: "/up" });
  expect(healthValue(http, { ...healthDraft(http), type: "tcp" })).toEqual({ tcp: true, port: "admin", healthy_after: 2 });
  const command = { command: ["test", "-e", "$a b"] };
  expect(healthValue(command, { ...healthDraft(command), failures: "5" })).toEqual({ ...command, unhealthy_after: 5 });
});

test("a table has the overrides of its keys, and an entry only its own", () => {
  const overrides = ["health.check", "volumes.data", "domain.example.com", "domain.example.com.au"].map((field) => ({ field, author: "user ana", at: "2026-03-02T09:30:00Z" }));
  const fields = (name: string) => overridesOf({ ...settings({}), overrides }, name).map(({ field }) => field);
  expect(["health", "volumes", "domain.example.com"].map(fields)).toEqual([["health.check"], ["volumes.data"], ["domain.example.com"]]);
});
