import { expect, test } from "vitest";
import { actorName, parseResult, targetName } from "./record";

test("unauthenticated callers are shown as anonymous", () => {
  expect(["nobody known", "somebody as ana", "user ana", "admin token"].map(actorName)).toEqual(["anonymous", "anonymous as ana", "ana", "admin token"]);
});

test("a result keeps its whole reason", () => {
  expect(parseResult("refused: invalid name: too long")).toEqual({ label: "Rejected", tone: "warn", reason: "invalid name: too long" });
  expect(["answered 201", "answered 404"].map((result) => parseResult(result).label)).toEqual(["Succeeded", "Rejected"]);
  expect(parseResult("something new").reason).toBe("something new");
});

test("targets are shortened to the object's name", () => {
  const targets = ["/v1/projects/shop/envs/prod/workloads/db:backup", "/v1/projects/shop/envs/prod/secrets/KEY", "/v1/nodes/n1:drain", "user:ana"];
  expect(targets.map(targetName)).toEqual(["shop/prod/db", "shop/prod/secrets/KEY", "nodes/n1", "user:ana"]);
});
