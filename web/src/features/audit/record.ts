import type { AuditRecord } from "../../api/types";
import { person } from "../../lib/format";
import type { Tone } from "../../lib/phases";

/** Returns the display name of a record's principal. The stored names are part of the hash chain, so the API cannot reword them. */
export const actorName = (who: string) => (who === "nobody known" ? "anonymous" : (person(who) ?? who).replace(/^somebody as /, "anonymous as "));

const OUTCOMES: Record<string, { label: string; tone: Tone }> = {
  done: { label: "Succeeded", tone: "good" },
  unchanged: { label: "Unchanged", tone: "idle" },
  refused: { label: "Rejected", tone: "warn" },
  denied: { label: "Denied", tone: "bad" },
};

/** Splits a result such as `denied: REASON` into its outcome and reason. */
export function parseResult(result: AuditRecord["result"]): { label: string; tone: Tone; reason: string } {
  // A request that does not change the cluster's state records only its HTTP status.
  const status = /^answered (\d+)$/.exec(result)?.[1];
  if (status) return Number(status) < 400 ? parseResult("done") : parseResult(`refused: HTTP ${status}`);
  const [outcome = "", ...reason] = result.split(": ");
  const known = OUTCOMES[outcome];
  return known ? { ...known, reason: reason.join(": ") } : { label: "Other", tone: "idle", reason: result };
}

/** Shortens an API path to the name of its object, such as `shop/prod/web`. */
export function targetName(object: string): string {
  if (!object.startsWith("/v1/")) return object;
  return object.replace(/^\/v1\/(?:projects\/([^/]+)\/envs\/([^/]+)(?:\/workloads(?=\/))?)?/, (_, project, environment) => (project ? `${project}/${environment}` : "")).replace(/^deploy: |:[a-z-]+$/, "");
}
