import { Link, useParams, useSearch } from "@tanstack/react-router";
import { workloadPath } from "../../api/client";
import type { Deployment, Page, Workload } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { person, short } from "../../lib/format";
import { isOver, statusLabel, tone } from "../../lib/phases";
import { Banner } from "../../ui/banner";
import { buttonClass } from "../../ui/button";
import { Card, DescriptionList } from "../../ui/card";
import { Message } from "../../ui/code";
import { EmptyState } from "../../ui/empty-state";
import { Select } from "../../ui/form";
import { HazardList } from "../../ui/hazard-list";
import { NotifyButton } from "../../ui/notify-button";
import { PageHeader, useDocumentTitle } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { DeploymentBuild } from "../builds/build-card";
import { Advice } from "../problems/advice";
import { projectLink } from "../projects/projects";
import { useRelease } from "../releases/releases";
import { VerdictDetails } from "../releases/verdict";
import { rollbackAction, rollbackDeployAction } from "../rollback/actions";
import { WorkloadLink, workloadLink } from "../workloads/links";
import { RefusedVisit, VisitBanner } from "../workloads/visit-banner";
import { pastCause } from "../events/events";
import { primaryAndMenu } from "./actions";
import { ReleaseChanges } from "./change-table";
import { Commit } from "./commit";
import { Comparison, LowTrafficWarning } from "./comparison";
import { DeploymentBadge, deploymentStatus, duration, isRollingOut, useDeployment } from "./deployment";
import { changeSummary, neverRanLabel, newCommit, useHistory, usePreviousRelease } from "./history";
import { RehearsalCard } from "./rehearsal";
import { FailedReplicas, ReplicasCard } from "./replicas";
import { CanaryStepper, StageStepper } from "./stepper";
import { WeightChart } from "./weight-chart";

export function DeploymentPage() {
  const { id } = useParams({ from: "/shell/deployments/$id" });
  const query = useDeployment(id);
  const deployment = query.data;
  const workload = useGet<Workload>(deployment && workloadPath(deployment)).data;
  const release = useRelease(deployment, deployment?.release);
  const entry = useHistory(deployment).find((candidate) => candidate.id === id);
  const title = deployment ? `${deployment.workload}, release ${deployment.release}` : "Deployment";
  // The status in the tab's title lets the user follow a rollout from another tab.
  const summary = deployment ? `${deploymentStatus(deployment).label}: ${title}` : title;
  useDocumentTitle(summary);
  const { primary, menu = [] } = deployment ? primaryAndMenu(deployment, workload) : {};
  const ended = !!deployment && isOver(deployment.phase);
  return (
    <>
      <PageHeader
        title={title}
        breadcrumb={[{ label: "Deployments", link: { to: "/deployments" } }, ...(deployment ? [{ label: `${deployment.project}/${deployment.environment}`, link: projectLink(deployment.project, deployment.environment) }, { label: deployment.workload, link: workloadLink(deployment) }] : [])]}
        status={deployment && <DeploymentBadge deployment={deployment} />}
        description={entry && !newCommit(entry) ? changeSummary(entry) : deployment?.commit && <Commit commit={deployment.commit} />}
        primary={primary}
        actions={[...menu, ended && workload && rollbackAction(workload), workload && rollbackDeployAction(workload, release)]}
        cli={`optimus deployments show ${id}`}
      >
        {deployment && <NotifyButton key={id} outcome={ended ? summary : undefined} />}
      </PageHeader>
      <Loaded of={query} lines={8}>
        {(loaded) => (
          <div className="space-y-4">
            <ReasonBanner deployment={loaded} />
            <RefusedVisit deployment={loaded} />
            {loaded.phase === "done" && workload?.release === loaded.release && <VisitBanner workload={workload} />}
            <LowTrafficWarning deployment={loaded} />
            {loaded.rehearsal && <RehearsalCard rehearsal={loaded.rehearsal} />}
            <Progress deployment={loaded} />
            {loaded.build && <DeploymentBuild id={loaded.build} />}
            <FailedReplicas deployment={loaded} />
            <Comparison deployment={loaded} />
            {!!loaded.steps?.length && (
              <Card title="Canary steps">
                <CanaryStepper deployment={loaded} />
              </Card>
            )}
            <WeightChart deployment={loaded} />
            <Changes deployment={loaded} />
            <ReplicasCard deployment={loaded} />
          </div>
        )}
      </Loaded>
    </>
  );
}

export function ReasonBanner({ deployment }: { deployment: Deployment }) {
  const { reason, phase, hazards } = deployment;
  if (hazards?.length) {
    return (
      <Banner tone="warn" title="The deploy was held before it started">
        <HazardList hazards={hazards} />
      </Banner>
    );
  }
  // The stages already show the remaining bake time.
  if (!reason || (typeof reason.detail === "object" && reason.detail && "baking" in reason.detail)) return null;
  const title = (
    <span className="block first-letter:uppercase">
      <Message>{isOver(phase) ? pastCause(reason.message) : reason.message}</Message>
    </span>
  );
  return (
    <Banner tone={phase.startsWith("roll") ? "bad" : tone(deploymentStatus(deployment).status)} title={title}>
      <Advice about={deployment}>{reason.hint ?? ""}</Advice> <span className="text-xs whitespace-nowrap text-soft">{reason.code}</span>
    </Banner>
  );
}

function Progress({ deployment }: { deployment: Deployment }) {
  const { strategy, trigger, triggered_by, approved_by, promoted_from, created_at, ready, desired } = deployment;
  const verdict = useRelease(deployment, deployment.release)?.verdict;
  const neverRan = neverRanLabel(useHistory(deployment), deployment.release);
  return (
    <Card>
      <StageStepper deployment={deployment} />
      <div className="-mx-4 mt-4 border-t border-line px-4 pt-4">
        <DescriptionList
          inline
          items={[
            ["Workload", <WorkloadLink key="workload" workload={deployment} />],
            ["Strategy", strategy && statusLabel(strategy)],
            ["New replicas", isRollingOut(deployment) && `${ready}/${desired} ready`],
            ["Trigger", statusLabel(trigger)],
            ["Triggered by", person(triggered_by)],
            ["Approved by", person(approved_by)],
            ["Promoted from", promoted_from && `${promoted_from.environment}, release ${promoted_from.release}`],
            ["Started", <Time key="started" at={created_at} />],
            ["Duration", duration(deployment)],
            ["Verdict", verdict && !neverRan && <VerdictDetails verdict={verdict} />],
          ]}
        />
      </div>
    </Card>
  );
}

/** Compares the release with the previous one, or with that of any recent deployment. */
function Changes({ deployment }: { deployment: Deployment }) {
  const { project, environment, workload, release } = deployment;
  const previous = usePreviousRelease(deployment);
  const search = useSearch({ from: "/shell/deployments/$id" });
  const setSearch = useSetSearch();
  const base = Number(search.with) || previous;
  const history = useGet<Page<Deployment>>("/v1/deployments", { project, environment, workload, page_size: 100, fields: "id,release,phase,created_at" }).data?.items ?? [];
  // A release can be deployed several times. Its latest deployment represents it.
  const others = history.filter((item, index) => item.release !== release && history.findIndex((other) => other.release === item.release) === index);
  if (!base && others.length === 0) return null;
  const actions = (
    <>
      <Select aria-label="Compare with" value={base ?? ""} onChange={(event) => setSearch({ with: event.target.value || undefined }, true)}>
        {!base && <option value="">Compare with…</option>}
        {base && !others.some((item) => item.release === base) && <option value={base}>Release {base}</option>}
        {others.map((item) => (
          <option key={item.id} value={item.release}>
            Release {item.release}
            {item.release === previous && " (previous)"} · {statusLabel(item.phase)} · {short(item.created_at)}
          </option>
        ))}
      </Select>
      {base && (
        <Link to="/services/$project/$environment/$workload" params={{ project, environment, workload }} search={{ tab: "config", from: String(base), to: String(release) }} className={buttonClass()}>
          View file diff
        </Link>
      )}
    </>
  );
  return (
    <Card flush title="Changes" actions={actions}>
      {base ? <ReleaseChanges workload={deployment} from={base} to={release} /> : <EmptyState title={release === 1 ? "This is the first release" : "This deployment replaced no release"}>Select another release to compare it with.</EmptyState>}
    </Card>
  );
}
