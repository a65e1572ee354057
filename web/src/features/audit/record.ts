import type { AuditRecord } from "../../api/types";
import { person } from "../../lib/format";
import type { Tone } from "../../lib/phases";

/** Returns a record's fields as worded for users. An exported record has only the raw text. */
export const displayText = (record: AuditRecord) => record.display ?? record;

export const actorName = ({ display, who }: AuditRecord) => person(display?.who ?? who.replace(/^nobody known$|^somebody(?= as )/, "anonymous"));

/** The display text is not part of the hash chain, so exports omit it. */
export const toExport = ({ display: _, ...record }: AuditRecord) => record;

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
