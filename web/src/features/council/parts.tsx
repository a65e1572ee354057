/** The parts that a recommendation's card, dialogs and lists share. */
import { Link } from "@tanstack/react-router";
import type { ReactNode } from "react";
import type { Recommendation } from "../../api/types";
import { statusLabel } from "../../lib/phases";
import { Tag } from "../../ui/badge";
import { CopyButton, Message } from "../../ui/code";
import { NodeLink, WorkloadLink } from "../workloads/links";

export function RecommendationLink({ id, children }: { id: number; children: ReactNode }) {
  return (
    <Link to="/council" search={{ id: String(id) }} className="name-link">
      {children}
    </Link>
  );
}

export function Subject({ recommendation: { subject, workload, node } }: { recommendation: Recommendation }) {
  if (workload) return <WorkloadLink workload={workload}>{subject}</WorkloadLink>;
  return node ? <NodeLink name={subject.replace(/^node\//, "")} /> : <span className="font-medium">Cluster</span>;
}

/** Shows the changed lines of the project file, or the releases of a rollback. */
export function Change({ recommendation: { action, diff } }: { recommendation: Recommendation }) {
  if (action && "roll_back" in action) return <p>{`Roll back from release ${action.roll_back.from} to release ${action.roll_back.to}.`}</p>;
  const added = diff.filter((line) => line.startsWith("+ "));
  return (
    <div className="flex max-w-md items-start gap-1">
      <pre className="min-w-0 flex-1 overflow-hidden rounded-md border border-line text-xs leading-6 whitespace-pre-wrap wrap-anywhere">
        {diff.map((line) => (
          <span key={line} className={`block px-2.5 ${added.includes(line) ? "bg-good-soft text-good" : "bg-bad-soft text-bad"}`}>
            {line}
          </span>
        ))}
      </pre>
      <CopyButton text={added.map((line) => line.slice(2)).join("\n")} label="the new project file lines" />
    </div>
  );
}

const STANCE_TONES = { for: "good", abstain: "idle", against: "warn", veto: "bad" } as const;

export function Votes({ votes }: Pick<Recommendation, "votes">) {
  return (
    <ul aria-label="Votes" className="space-y-1.5 text-sm">
      {votes.map(({ mind, stance, weight, reason }) => (
        <li key={mind} className="grid grid-cols-[4rem_minmax(0,1fr)] items-baseline gap-x-1">
          <span>
            <Tag tone={STANCE_TONES[stance]}>{statusLabel(stance)}</Tag>
          </span>
          <span>
            <span className={stance === "abstain" ? "text-soft" : "font-medium"}>{statusLabel(mind)}</span>
            {stance !== "abstain" && <span className="text-xs text-soft">{` · weight ${Number((weight / 1000).toFixed(2))}`}</span>}
            <span className="block text-soft">
              <Message>{reason}</Message>
            </span>
          </span>
        </li>
      ))}
    </ul>
  );
}

/** Lists the minds that took a stance, with their reasons. */
export function Objections({ votes, stance }: Pick<Recommendation, "votes"> & { stance: "against" | "veto" }) {
  return votes.filter((vote) => vote.stance === stance).map(({ mind, reason }) => <p key={mind}>{`${statusLabel(mind)}: ${reason}`}</p>);
}
