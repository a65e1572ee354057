import { afterEach, expect, test, vi } from "vitest";
import { dryRun } from "./dry-run";

/** Answers the requests with these statuses, in order. */
function serve(...statuses: number[]) {
  const fetch = vi.fn(async (_path: string) => {
    const status = statuses.shift();
    return Response.json({ detail: `response ${fetch.mock.calls.length}` }, { status });
  });
  vi.stubGlobal("fetch", fetch);
  return () => fetch.mock.calls.map(([path]) => path);
}
afterEach(() => void vi.unstubAllGlobals());

const promote = () => dryRun("/promote", { force: false }, { force: true });

test("an accepted request needs no alternative", async () => {
  const paths = serve(200);
  expect(await promote()).toEqual({ body: { force: false }, response: { detail: "response 1" } });
  expect(paths()).toEqual(["/promote?dry_run=true"]);
});

test("a conflict is reported with the alternative's preview", async () => {
  const paths = serve(409, 200);
  const { body, refusal } = await promote();
  expect([body, refusal?.message]).toEqual([{ force: true }, "response 1"]);
  expect(paths()).toEqual(["/promote?dry_run=true", "/promote?dry_run=true"]);
});

test("a conflict that the alternative does not avoid is an error", async () => {
  serve(409, 409);
  await expect(promote()).rejects.toThrow("response 2");
});

test.each([403, 422, 503])("status %i is an error without a second request", async (status) => {
  const paths = serve(status);
  await expect(promote()).rejects.toThrow("response 1");
  expect(paths()).toHaveLength(1);
});
