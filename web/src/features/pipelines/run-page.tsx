import { useParams, useSearch } from "@tanstack/react-router";
import { useState } from "react";
import { optimus } from "../../api/client";
import type { PipelineRun } from "../../api/types";
import { useSetSearch } from "../../app/scope";
import { person } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { HazardList } from "../../ui/hazard-list";
import { NotifyButton } from "../../ui/notify-button";
import { PageHeader, useDocumentTitle } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { Commit } from "../deployments/commit";
import { capitalize } from "../events/events";
import { HostLink } from "./host-link";
import { MissingVariable } from "./missing-variable";
import { AppLink, Elapsed, RunBadge, runStatusLabel } from "./parts";
import { runActions } from "./run-actions";
import { currentStage, heldStage, isLive, refLabel, runPath, statusTone } from "./runs";
import { StageDetails } from "./stage-details";
import { StageGraph } from "./stage-graph";
import { sharedVariablesAction } from "./variables-action";

const POLL_MS = 1000;
const TRIGGERS = { webhook: "Webhook", poll: "Polling", manual: "Manual" };

/** Loads a run, and polls it until it ends: the progress within a stage emits no events. */
export function useRun(path: string) {
  const [polling, setPolling] = useState(false);
  const query = useGet<PipelineRun>(path, {}, polling ? POLL_MS : undefined);
  if (polling !== (query.isSuccess && isLive(query.data))) setPolling(!polling);
  return query;
}

export function RunPage() {
  const { project, number } = useParams({ from: "/shell/pipelines/$project/$number" });
  const query = useRun(runPath(project, number));
  const run = query.data;
  const name = `${project}/${number}`;
  const title = `Run ${name}`;
  const summary = run ? `${runStatusLabel(run)}: ${title}` : title;
  useDocumentTitle(summary);
  const actions = run && runActions(run);
  return (
    <>
      <PageHeader
        title={title}
        breadcrumb={[{ label: "Pipelines", link: { to: "/pipelines" } }, { label: project, link: { to: "/pipelines", search: { project } } }]}
        status={run && <span role="status"><RunBadge run={run} /></span>}
        description={run?.commit && <Commit commit={run.commit} />}
        primary={actions && (actions.retry.hidden ? actions.approve : actions.retry)}
        actions={[run?.status === "failed" && !run.pull_request && sharedVariablesAction(project), actions?.cancel]}
        cli={optimus("pipelines", "show", name)}
      >
        {run && <NotifyButton key={`${name} ${run.attempt}`} outcome={isLive(run) ? undefined : summary} />}
      </PageHeader>
      <Loaded of={query} lines={8}>
        {(loaded) => <Run run={loaded} />}
      </Loaded>
    </>
  );
}

/** The lines after the first are preformatted, such as an excerpt of the project file that marks an error. */
function ReasonBanner({ status, reason }: { status: PipelineRun["status"]; reason: string }) {
  const [summary = "", ...details] = reason.split("\n");
  // A reason can quote a branch name or a hash, which `Message` would reformat as a duration or as code.
  return (
    <Banner tone={statusTone(status)} title={<bdi>{capitalize(summary)}</bdi>}>
      {details.length > 0 && <pre className="text-xs leading-5 whitespace-pre-wrap wrap-anywhere">{details.join("\n")}</pre>}
    </Banner>
  );
}

export function RunBanners({ run }: { run: PipelineRun }) {
  const { status, reason, warnings } = run;
  const held = heldStage(run.stages);
  return (
    <>
      {held?.hazards && (
        <Banner tone="warn" title={`Stage ${held.name} is held`} actions={<ActionButton action={runActions(run).accept} />}>
          <HazardList hazards={held.hazards} />
        </Banner>
      )}
      {reason && !held && <ReasonBanner status={status} reason={reason} />}
      {warnings && (
        <Banner tone="warn" title="The run is incomplete">
          {warnings.map((warning) => <p key={warning} className="wrap-anywhere"><bdi>{capitalize(warning)}</bdi></p>)}
        </Banner>
      )}
    </>
  );
}

function Run({ run }: { run: PipelineRun }) {
  const { project, stages, reason, pull_request, trigger, started_by, attempt, preview_url, created_at, ended_at } = run;
  const search = useSearch({ from: "/shell/pipelines/$project/$number" });
  const setSearch = useSetSearch();
  // The details follow the run's progress until the user selects a stage.
  const selected = stages.find(({ name }) => name === search.stage) ?? currentStage(stages);
  return (
    <div className="space-y-4">
      <RunBanners run={run} />
      <MissingVariable run={run} />
      <Card>
        <StageGraph run={run} selected={selected} onSelect={(stage) => setSearch({ stage }, true)} />
        <div className="-mx-4 mt-4 border-t border-line px-4 pt-4">
          <DescriptionList
            inline
            items={[
              ["Ref", <span key="ref"><bdi>{refLabel(run)}</bdi> {pull_request?.fork && <Tag tone="warn">Fork</Tag>}</span>],
              ["Title", pull_request && <bdi>{pull_request.title}</bdi>],
              ["Source", <HostLink key="source" project={project} sha={run.commit?.sha} pullRequest={pull_request?.number} />],
              ["Preview", preview_url && <AppLink url={preview_url} />],
              ["Trigger", TRIGGERS[trigger]],
              ["Triggered by", person(started_by)],
              ["Attempt", attempt > 1 && attempt],
              ["Started", <Time key="started" at={created_at} />],
              ["Duration", <Elapsed key="duration" start={created_at} end={ended_at} />],
            ]}
          />
        </div>
      </Card>
      {selected && <StageDetails key={`${attempt} ${selected.name}`} project={project} stage={selected} runReason={reason} />}
    </div>
  );
}
