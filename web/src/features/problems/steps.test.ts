import { expect, test } from "vitest";
import { splitAdvice } from "./steps";

const key = { project: "shop", environment: "prod", workload: "web" };

test("commands become steps, alone and in a sentence", () => {
  expect(splitAdvice("optimus restart shop/prod/web")).toEqual([{ kind: "restart", key }]);
  expect(splitAdvice("see `optimus logs`", "shop/prod/web")).toEqual(["see ", { kind: "logs", key }]);
  expect(splitAdvice("check `optimus logs shop/prod/web`; then run `optimus rollback shop/prod/web --to 3`")).toEqual([{ kind: "logs", key }, "; then ", { kind: "rollback", key, value: "3" }]);
});

test("a command that another page carries out becomes a link to it", () => {
  expect(splitAdvice("optimus nodes uncordon fra-1")).toEqual([{ label: "Uncordon fra-1", link: { to: "/nodes/$node", params: { node: "fra-1" } } }]);
});

test.each(["optimus doctor", "optimus rollback shop/prod/web --all", "optimus logs shop/prod/web --since 1h", "optimus explain OPT-2001"])("%s stays a command", (command) => {
  expect(splitAdvice(command)).toEqual([`\`${command}\``]);
  expect(splitAdvice(`run \`${command}\` first`).join("")).toBe(`run \`${command}\` first`);
});
