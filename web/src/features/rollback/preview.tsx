/** Shows what a rollback will do to each workload, and what it will leave as it is. */
import { workloadPath } from "../../api/client";
import type { ChangeReport, Key } from "../../api/types";
import { Banner } from "../../ui/banner";
import { Code, Message } from "../../ui/code";
import { Lines } from "../../ui/prose";
import { useGet } from "../../ui/query";
import { PlannedChanges } from "../deploy/plan";
import { Commit } from "../deployments/commit";
import { Losses } from "../deployments/report";
import { describeVerdict, useReleases } from "../releases/releases";
import { VerdictDetails, VerdictReason } from "../releases/verdict";
import { type RollbackPlan, type Step, secretChanges, withCommits } from "./plan";

export function RollbackPreview({ workload, plan: { steps, leftAlone }, codeOnly }: { workload: Key; plan: RollbackPlan; codeOnly: boolean }) {
  const { project, environment } = workload;
  return (
    <>
      {steps.map((step) => (
        <StepPreview key={step.workload} workload={{ project, environment, workload: step.workload }} step={step} codeOnly={codeOnly} />
      ))}
      {leftAlone.length > 0 && (
        <section aria-label="Not rolled back" className="space-y-2 border-t border-line pt-4">
          <h3 className="font-semibold">Not rolled back</h3>
          <ul className="space-y-1 text-sm">
            {leftAlone.map(({ workload: name, release, reason }) => (
              <li key={name}>
                <b>{name}</b> stays at release {release}: <Message>{reason}</Message>.
              </li>
            ))}
          </ul>
        </section>
      )}
      <Banner title="Data is not rolled back">Volumes and databases will keep their data, and a migration that has run will stay applied.</Banner>
    </>
  );
}

function StepPreview({ workload, step: { target, isHeld, report }, codeOnly }: { workload: Key; step: Step; codeOnly: boolean }) {
  const name = workload.workload;
  const releases = useReleases(workload).data?.items ?? [];
  const { number: current, commit: currentCommit } = releases.find((release) => release.current) ?? {};
  const { verdict, commit } = releases.find(({ number }) => number === target) ?? {};
  const view = verdict && describeVerdict(verdict);
  const changes = report?.changes ?? [];
  // The dialog has a checkbox for what this warning advises.
  const removals = report?.removals.filter((removal) => !removal.endsWith(" --all`")) ?? [];
  const notable = secretChanges(changes);
  return (
    <section aria-label={`Rollback of ${name}`} className="space-y-2 border-t border-line pt-4">
      <h3 className="font-semibold">
        {name} will return to {codeOnly && "the code of "}release {target}
      </h3>
      {commit && (
        <p className="text-sm">
          <Commit commit={commit} />
        </p>
      )}
      {verdict && view?.tone !== "bad" && <VerdictDetails verdict={verdict} isReplaced />}
      {verdict && view?.tone === "bad" && (
        <Banner tone="bad" title={`Release ${target} is marked as ${view.label.toLowerCase()}`}>
          <VerdictReason verdict={verdict} />
        </Banner>
      )}
      {current !== undefined && target > current && (
        <Banner tone="warn" title={`Release ${target} is newer than the current release`}>
          This may undo an earlier rollback.
        </Banner>
      )}
      {isHeld && <Banner tone="busy" title="This rollback will wait until it is approved" />}
      <Losses workload={name} report={report && { ...report, removals }} />
      {notable.length > 0 && (
        <Banner tone="warn" title={`This changes secrets of ${name}`}>
          <Lines lines={notable} />
        </Banner>
      )}
      <PlannedChanges workload={name} changes={withCommits(changes, currentCommit, commit)} />
      {report?.restored_from && current !== undefined && <KeptFields workload={workload} from={current} to={target} restored={changes} />}
    </section>
  );
}

/** Names the settings that differ from the target and stay as they are, because one of them may be the cause of the failure. */
function KeptFields({ workload, from, to, restored }: { workload: Key; from: number; to: number; restored: ChangeReport["changes"] }) {
  const differences = useGet<ChangeReport>(`${workloadPath(workload)}/changes`, { from, to }).data?.changes ?? [];
  const kept = differences.filter(({ field }) => !restored.some((change) => change.field === field));
  if (kept.length === 0) return null;
  return (
    <p className="text-sm text-soft">
      These settings differ from release {to} and will keep their current values:
      {kept.map(({ field }) => (
        <span key={field}> <Code>{field}</Code></span>
      ))}
    </p>
  );
}
