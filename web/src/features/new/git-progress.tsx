/** Follows a newly connected repository, from its first run to the services that the run deploys. */
import { useNavigate } from "@tanstack/react-router";
import { address } from "../../api/client";
import type { ConnectRepositoryResponse, Page, PipelineRun, Repository } from "../../api/types";
import { all, is } from "../../lib/filter";
import { type Action, ActionButton, ActionMenu } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { Disclosure } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { createStore } from "../../ui/store";
import { Commit } from "../deployments/commit";
import { connectAction, HostSetup } from "../pipelines/connect-action";
import { MissingVariable } from "../pipelines/missing-variable";
import { RunBadge } from "../pipelines/parts";
import { RepositoryFailures } from "../pipelines/repository-card";
import { runActions, startAction } from "../pipelines/run-actions";
import { RunBanners, useRun } from "../pipelines/run-page";
import { currentStage, projectPath, runLink, runName, runPath } from "../pipelines/runs";
import { StageDetails } from "../pipelines/stage-details";
import { StageGraph } from "../pipelines/stage-graph";
import { sharedVariablesAction } from "../pipelines/variables-action";
import { MissingSecrets } from "../secrets/missing-secrets";
import { POLL_MS, WorkloadProgress } from "./workload-progress";

/** A run reports its failure only as text. */
const MISSING_SECRETS = /secrets? (\w+(?:, \w+)*) not found in [\w-]+\/([\w-]+)/;

/** The response contains the webhook secret, so it is kept in memory only. */
export const lastConnection = createStore<ConnectRepositoryResponse | undefined>(undefined);

/** Runs up to number `after` belong to an earlier connection. */
export function GitProgress({ project, after }: { project: string; after: number }) {
  const connection = lastConnection.useValue();
  return (
    <Loaded of={useGet<Repository>(`${projectPath(project)}/repository`, {}, POLL_MS)}>
      {(repository) => (
        <>
          <RepositoryFailures repository={repository} />
          <LatestRun repository={repository} after={after} />
          <div className="space-y-4 rounded-lg border border-line bg-card p-4 empty:hidden">
            <HostSetup response={connection?.repository.project === project && connection.repository.url === repository.url ? connection : { repository }} />
          </div>
        </>
      )}
    </Loaded>
  );
}

/** A push that fixes a failure starts a new run, which replaces the failed one on the page. */
function LatestRun({ repository, after }: { repository: Repository; after: number }) {
  const { project, default_branch } = repository;
  const runs = useGet<Page<PipelineRun>>("/v1/pipeline-runs", { project, filter: all(`number > ${after}`, is("ref.name", default_branch)), page_size: 1 }, POLL_MS);
  const actions = [startAction([repository], () => {}), connectAction(project, repository)].map((action: Action) => <ActionButton key={action.label} action={action} />);
  return (
    <Loaded of={runs}>
      {({ items: [run] }) =>
        run ? (
          <Run key={run.number} repository={repository} listed={run} />
        ) : (
          <Banner tone="busy" role="status" title="Waiting for the first run" actions={actions}>
            The repository is connected. A run starts when the cluster can read a commit on <bdi>{default_branch}</bdi>.
          </Banner>
        )
      }
    </Loaded>
  );
}

function Run({ repository, listed }: { repository: Repository; listed: PipelineRun }) {
  const navigate = useNavigate();
  const { project } = repository;
  const run = useRun(runPath(project, listed.number)).data ?? listed;
  const stage = currentStage(run.stages);
  const releases = run.stages.flatMap(({ environment, releases = [] }) => (environment ? releases.map((release) => ({ ...release, project, environment })) : []));
  const latest = [...new Map(releases.map((release) => [address(release), release]))];
  // A stage that created releases is explained by their cards.
  const showsStage = run.status !== "succeeded" && !stage?.releases?.length;
  const isBlocked = run.status === "failed" && showsStage;
  const [, secrets, secretEnvironment] = MISSING_SECRETS.exec(run.reason ?? "") ?? [];
  const { approve, retry, cancel } = runActions(run);
  const actions = (
    <>
      <span role="status">
        <RunBadge run={run} />
      </span>
      <ActionButton action={approve} variant="primary" />
      {isBlocked && <ActionButton action={sharedVariablesAction(project)} />}
      <ActionButton action={retry} />
      <ActionMenu label={`Actions for run ${runName(run)}`} actions={[{ label: "View run", icon: "pipelines", link: runLink(run) }, startAction([repository], () => {}), connectAction(project, repository), cancel]} />
    </>
  );
  return (
    <>
      <MissingVariable run={run} />
      {latest.map(([name, release]) => (
        <WorkloadProgress key={name} target={release} deploymentId={release.deployment} />
      ))}
      <Card title={`Run ${runName(run)}`} description={run.commit && <Commit commit={run.commit} />} actions={actions} footer={isBlocked && "Fix the cause and retry the run, or push a commit. This page follows the newest run."}>
        <div className="space-y-4">
          {/* The run keeps its error after a fix, while the cards above show the current state. */}
          {run.status === "failed" && !showsStage ? (
            <Disclosure summary="Why this run failed">
              <RunBanners run={run} />
            </Disclosure>
          ) : (
            <RunBanners run={run} />
          )}
          {secrets && secretEnvironment && <MissingSecrets project={project} environment={secretEnvironment} names={secrets.split(", ")} />}
          {run.status === "succeeded" && latest.length === 0 && <Banner tone="warn" title="The run deployed nothing">No stage of the project file deploys this branch.</Banner>}
          <StageGraph run={run} selected={showsStage ? stage : undefined} onSelect={(name) => void navigate({ ...runLink(run), search: { stage: name } })} />
        </div>
      </Card>
      {showsStage && stage && <StageDetails key={`${run.attempt} ${stage.name}`} project={project} stage={stage} runReason={run.reason} />}
    </>
  );
}
