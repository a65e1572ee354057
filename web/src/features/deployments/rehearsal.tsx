/** The report of a release command that ran on a copy of the data. */
import type { Rehearsal } from "../../api/types";
import { Card } from "../../ui/card";
import { Message } from "../../ui/code";
import { capitalize } from "../events/events";

export function RehearsalSummary({ rehearsal: { summary, report } }: { rehearsal: Rehearsal }) {
  const failed = report.compatibility?.status === "breaks" ? report.compatibility.failed : [];
  return (
    <ul aria-label="Rehearsal report" className="list-disc space-y-0.5 pl-4 wrap-anywhere">
      {summary.map((line) => (
        <li key={line}>
          <Message>{capitalize(line)}</Message>
        </li>
      ))}
      {failed.length > 0 && (
        <li>
          Failed paths: <bdi className="font-mono">{[...new Set(failed)].join(", ")}</bdi>
        </li>
      )}
    </ul>
  );
}

export function RehearsalCard({ rehearsal }: { rehearsal: Rehearsal }) {
  const lines = rehearsal.report.last_lines ?? [];
  return (
    <Card title={`Rehearsal: ${rehearsal.result}`}>
      <div className="space-y-3 text-sm">
        <RehearsalSummary rehearsal={rehearsal} />
        {lines.length > 0 && <pre className="rounded-md bg-subtle p-3 font-mono text-xs whitespace-pre-wrap wrap-anywhere">{lines.join("\n")}</pre>}
      </div>
    </Card>
  );
}
