/** Sample releases and rollbacks. The schema alone gives contradictory verdicts, and previews that ignore the request. */
import { REPORT } from "./settings";

const AT = "2026-03-02T09:30:00Z";
const REJECTION = "18 of its 20 requests failed, and none of release 2 did";

const RELEASES = [
  { number: 4, current: true, deployed_with: ["orders", "db"], verdict: { status: "unverified", served_requests: false, failing_since: AT } },
  { number: 3, verdict: { status: "rejected", at: AT, reason: REJECTION, served_requests: false } },
  { number: 2, verdict: { status: "working", at: AT, served_requests: true } },
];

export const sampleRelease = (n: number) => ({ current: false, deployed_with: [], ...(RELEASES[n] ?? { number: n + 2, verdict: { status: "working", at: AT, served_requests: false } }) });

export const sampleChange = (n: number) => ({ summary: n % 2 === 0 ? "New code" : "Changed env.LOG_LEVEL, memory", code_changed: n % 2 === 0, fields: [], current: n === 0, verdict: sampleRelease(n).verdict });

const CODE = [{ field: "artifact", from: '"3f9c01d2a7b4"', to: '"b71e4a09c3d2"' }];
const SETTINGS = [...REPORT.changes.filter(({ field }) => !field.startsWith("backup.")), { field: "secrets.DATABASE_URL", from: "version 3", to: "version 2" }];

export interface MockRequest {
  to?: number;
  code_only?: boolean;
  whole_deploy?: boolean;
  force?: boolean;
}

/** Returns the fields of a rollback's response that depend on its request. */
export function sampleRollback({ to = 2, code_only, whole_deploy }: MockRequest, scope: object) {
  const report = code_only ? { changes: CODE, overrides: [], replaced: [], removals: [], restored_from: to } : { ...REPORT, removals: [], changes: [...CODE, ...SETTINGS], restored_from: to };
  const others = [
    { key: { ...scope, workload: "orders" }, release: 4, to: 5, report },
    { key: { ...scope, workload: "db" }, release: 1, left_alone: "it is a database" },
  ];
  return { changed: true, report, others: whole_deploy ? others : [] };
}

/** The reason for which the promotions of the project `search` need `force`. */
export const PROMOTION_REFUSAL = `release 3 of search/staging/web was rejected: ${REJECTION}`;
