import { expect, test } from "vitest";
import type { Verdict } from "../../api/types";
import { describeVerdict } from "./releases";

test.each<[Partial<Verdict>, string, string, string | undefined]>([
  [{ status: "unverified", served_requests: true }, "Unverified", "idle", undefined],
  [{ status: "working", at: "then", served_requests: true }, "Working", "good", "then"],
  [{ status: "working", at: "then" }, "Working, no requests", "good", "then"],
  [{ status: "working", at: "then", served_requests: true, failing_since: "later" }, "Failing", "bad", "later"],
  [{ status: "unverified", failing_since: "later" }, "Failing", "bad", "later"],
  [{ status: "rejected", at: "then", failing_since: "earlier" }, "Rejected", "bad", "then"],
])("%j is shown as %s", (verdict, ...expected) => {
  const { label, tone, since } = describeVerdict({ status: "unverified", served_requests: false, ...verdict });
  expect([label, tone, since]).toEqual(expected);
});
