/** The actions that control a deployment. Each is hidden unless the server would accept it. */
import { address, optimus, workloadPath } from "../../api/client";
import { hazardNames } from "../../api/hazards";
import type { Deployment, Page, Workload } from "../../api/types";
import { any, is } from "../../lib/filter";
import { took } from "../../lib/format";
import type { Action } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { formText } from "../../ui/form";
import { HazardList } from "../../ui/hazard-list";
import { PreventSubmit } from "../../ui/prevent-submit";
import { useGet } from "../../ui/query";
import { useNow } from "../../ui/time";
import { ReleaseChanges } from "./change-table";
import { isRollingOut, isWaitingToStart } from "./deployment";
import { useHistory, usePreviousRelease } from "./history";
import { canarySteps } from "./progress";
import { ReasonField } from "./reason-field";
import { stepName } from "./stepper";

/** These commands address the workload, so Retry needs `workload` to confirm that this is its latest deployment. */
export function deploymentActions(deployment: Deployment, workload?: Workload) {
  const { phase, release, paused, promoted, hazards = [] } = deployment;
  const accept = hazardNames(hazards);
  const name = address(deployment);
  const rollingOut = isRollingOut(deployment);
  const command = (verb: string, label: string, success: string): Action => ({
    label,
    title: `${label} release ${release} of ${name}`,
    needs: [verb === "approve" ? "approve" : "deploy", deployment],
    request: (form) => {
      const reason = formText(form, "reason") || undefined;
      // A push during the review must not be approved in place of the release that is shown.
      const to = verb === "approve" ? release : undefined;
      return { path: `${workloadPath(deployment)}:${verb}`, body: { reason, to }, cli: optimus(verb, name, ["--release", to?.toString()], ["--reason", reason]) };
    },
    success: `${success} release ${release} of ${name}.`,
  });
  const confirm = (text: string) => (
    <>
      <p>{text}</p>
      <ReasonField />
    </>
  );
  return {
    approve: { ...command("approve", "Approve", "Approved"), icon: "check", hidden: phase !== "held", size: "lg", dialog: <ApproveSummary deployment={deployment} /> },
    resume: { ...command("resume", "Resume", "Resumed"), icon: "play", hidden: !rollingOut || !paused },
    promote: {
      ...command("promote", "Promote", "Promoted"),
      icon: "up",
      hidden: promoted || !["shifting", "baking", "promoting"].includes(phase),
      dialog: <PromoteSummary deployment={deployment} />,
      submitLabel: phase === "promoting" ? "Promote" : "Skip and promote",
    },
    accept: {
      ...command("retry", "Deploy anyway", "Deploying"),
      title: `Deploy release ${release} of ${name} anyway`,
      request: () => ({ path: `${workloadPath(deployment)}:retry`, body: { accept }, cli: optimus("retry", name, ["--accept", accept.join(",")]) }),
      danger: true,
      hidden: hazards.length === 0,
      dialog: <AcceptSummary deployment={deployment} />,
    },
    retry: { ...command("retry", "Retry", "Retrying"), icon: "restart", hidden: workload?.deployment?.id !== deployment.id || !["failed", "rolled_back", "cancelled"].includes(phase) },
    pause: { ...command("pause", "Pause", "Paused"), icon: "pause", hidden: !rollingOut || paused, dialog: confirm("This will pause the rollout, its bake time and its deadline. Failed replicas will still be replaced.") },
    abort: {
      ...command("abort", "Abort", "Aborted"),
      icon: "close",
      danger: true,
      hidden: !rollingOut && !isWaitingToStart(deployment),
      dialog: <AbortSummary deployment={deployment} />,
    },
  } satisfies Record<string, Action>;
}

/** Splits the applicable actions into the most likely next one and the rest. */
export function primaryAndMenu(deployment: Deployment, workload?: Workload): { primary?: Action; menu: Action[] } {
  const { pause, abort, ...candidates } = deploymentActions(deployment, workload);
  const [primary, ...rest] = Object.values<Action>(candidates).filter((action) => !action.hidden);
  return { primary, menu: [...rest, pause, abort] };
}

/** A retry repeats the workload's newest request, so it must not be sent for an older one. */
function AcceptSummary({ deployment }: { deployment: Deployment }) {
  const { id, release, hazards = [] } = deployment;
  const newest = useHistory(deployment).find((entry) => entry.release >= release);
  const names = hazardNames(hazards);
  return (
    <>
      <HazardList hazards={hazards} />
      <p>
        This will accept {names.join(", ")} and repeat the deploy.
        {names.includes("no-backup") && " The new image will start without a backup."}
        {names.includes("data-change") && " A rollback will not bring back the data that the migration removes."}
        {names.includes("breaking-schema") && " The current release will fail some requests until it is replaced, and there will be no automatic rollback to it."}
      </p>
      {newest && newest.id !== id && <PreventSubmit reason={`Release ${newest.release} has a newer deployment.`} />}
    </>
  );
}

function ApproveSummary({ deployment }: { deployment: Deployment }) {
  const previous = usePreviousRelease(deployment);
  return (
    <>
      <p>
        This will start rolling out release {deployment.release}
        {previous && ` in place of release ${previous}`}.
      </p>
      {previous && (
        <div className="overflow-clip rounded-md border border-line">
          <ReleaseChanges workload={deployment} from={previous} to={deployment.release} />
        </div>
      )}
      <ReasonField />
    </>
  );
}

/** The server aborts a waiting deployment first, so a running one cannot be aborted while another waits. */
function AbortSummary({ deployment }: { deployment: Deployment }) {
  const { id, project, environment, workload, from_release } = deployment;
  const previous = usePreviousRelease(deployment);
  const kept = isWaitingToStart(deployment) ? previous : from_release;
  const filter = any(is("phase", "held"), is("phase", "building"));
  const waiting = useGet<Page<Deployment>>("/v1/deployments", { project, environment, workload, filter, fields: "id,release" }).data?.items.find((other) => other.id !== id);
  if (waiting) {
    return (
      <>
        <Banner tone="warn" title={`Release ${waiting.release} is waiting to start`}>
          Abort that deployment first. You can then abort this one.
        </Banner>
        <PreventSubmit reason={`Abort release ${waiting.release} first.`} />
      </>
    );
  }
  return (
    <>
      <p>This will cancel the deployment. {kept ? `All replicas and traffic will stay on, or return to, release ${kept}.` : "There is no previous release, so existing replicas will not change."}</p>
      {kept && !isWaitingToStart(deployment) ? <p>If this rollout is part of a deploy of several workloads, the others will be rolled back too.</p> : null}
      <ReasonField />
    </>
  );
}

function PromoteSummary({ deployment }: { deployment: Deployment }) {
  const now = useNow();
  const { phase, release, from_release, deadline_at } = deployment;
  const left = phase === "baking" && deadline_at ? ` (${took(Math.max(0, Date.parse(deadline_at) - now))} left)` : "";
  const remaining = canarySteps(deployment, now).flatMap((step, index) => {
    if (step.state === "pending") return `Step ${index + 1}: ${stepName(step)}`;
    return step.state === "current" ? `The rest of step ${index + 1}: ${stepName(step)}${left}` : [];
  });
  // A blue-green deployment has no steps, but keeps the old replicas for a hold period.
  const skipped = remaining.length > 0 || phase === "promoting" ? remaining : [`The rest of the hold period${left}`];
  return (
    <>
      <p>
        This will move all traffic and replicas to release {release}
        {from_release ? ` and stop release ${from_release}` : ""}.
      </p>
      {skipped.length > 0 && (
        <Banner tone="warn" title="Promoting now will skip">
          <ul aria-label="Skipped steps" className="list-disc pl-4">
            {skipped.map((text) => (
              <li key={text}>{text}</li>
            ))}
          </ul>
        </Banner>
      )}
    </>
  );
}
