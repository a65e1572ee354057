import { expect, test, vi } from "vitest";
import { ApiError, type Call } from "./client";
import { hazardsOf, sendAccepting } from "./hazards";
import type { HazardName, Problem } from "./types";

const hazard = (name: HazardName) => ({ name, summary: "harm", remedy: "avoid it" });
const conflict = (...names: HazardName[]) => new ApiError({ status: 409, detail: "conflict", hazards: names.map(hazard) } as Problem);

/** Returns a sender that fails with each of `errors` in turn, and then returns the request's body. */
function server(...errors: Error[]) {
  return vi.fn(async ({ body }: Call) => {
    const error = errors.shift();
    if (error) throw error;
    return body;
  });
}

test("an accepted change is repeated with the names of all its hazards", async () => {
  const confirm = vi.fn(async () => true);
  const send = server(conflict("lost-files", "lost-files"), conflict("downtime"));
  expect(await sendAccepting({ path: "/retry", body: { reason: "why", accept: ["no-backup"] } }, send, confirm)).toEqual({ reason: "why", accept: ["no-backup", "lost-files", "downtime"] });
  expect(confirm).toHaveBeenCalledTimes(2);
  expect(confirm).toHaveBeenLastCalledWith([hazard("downtime")]);
});

test("a request without a body gets one", async () => {
  expect(await sendAccepting({ path: "/restart" }, server(conflict("downtime")), async () => true)).toEqual({ accept: ["downtime"] });
});

test("a declined change fails with its hazards, and is not repeated", async () => {
  const send = server(conflict("lost-files"));
  expect(await sendAccepting({ path: "/restart" }, send, async () => false).catch(hazardsOf)).toEqual([hazard("lost-files")]);
  expect(send).toHaveBeenCalledOnce();
});

test("other errors raise no question", async () => {
  const confirm = vi.fn(async () => true);
  await expect(sendAccepting({ path: "/restart" }, server(conflict()), confirm)).rejects.toThrow("conflict");
  expect(confirm).not.toHaveBeenCalled();
});
