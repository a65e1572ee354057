/** The details of one stage: its settings and notes, and the builds, jobs and releases that it created. */
import { Link } from "@tanstack/react-router";
import { workloadPath } from "../../api/client";
import type { PipelineStage } from "../../api/types";
import { clock, humane, person } from "../../lib/format";
import { ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card, DescriptionList } from "../../ui/card";
import { Code } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { Time } from "../../ui/time";
import { DeploymentBuild } from "../builds/build-card";
import { deploymentActions } from "../deployments/actions";
import { DeploymentBadge, deploymentLink, useDeployment } from "../deployments/deployment";
import { LogTail } from "../logs/log-tail";
import { EnvironmentTag, WorkloadLink } from "../workloads/links";
import { AppLink } from "./parts";
import { statusTone } from "./runs";
import { STAGE_KINDS } from "./stage-graph";

type StageRelease = NonNullable<PipelineStage["releases"]>[number];

interface StageDetailsProps {
  project: string;
  stage: PipelineStage;
  /** The reason that the page already shows for the run. The stage does not repeat it. */
  runReason?: string | null;
}

export function StageDetails({ project, stage, runReason }: StageDetailsProps) {
  const { name, kind, status, environment, command, timeout, started_at, deadline_at, ended_at, reason, approved_by, url, notes = [], builds = [], jobs = [], releases = [] } = stage;
  return (
    <>
      <Card title={`Stage ${name}`} description={STAGE_KINDS[kind].description} actions={<StatusBadge status={status} tone={statusTone(status)} />}>
        <div className="space-y-4">
          <DescriptionList
            inline
            items={[
              ["Environment", environment && <EnvironmentTag name={environment} />],
              ["Command", command && <Code>{command}</Code>],
              ["URL", url && <AppLink url={url} />],
              ["Approved by", person(approved_by)],
              ["Started", started_at && <Time at={started_at} />],
              deadline_at ? ["Deadline", <Time key="deadline" at={deadline_at} />] : ["Timeout", humane(timeout)],
              ["Reason", reason && reason !== runReason && <bdi className="whitespace-pre-wrap">{reason}</bdi>],
            ]}
          />
          {notes.length > 0 && (
            <ol aria-label="Stage log" className="rounded-md border border-line bg-subtle p-3 font-mono text-xs leading-5">
              {notes.map(({ at, text }, index) => (
                <li key={index} className="flex gap-3">
                  <time dateTime={at} className="shrink-0 text-soft">
                    {clock(at)}
                  </time>
                  <bdi className="min-w-0 whitespace-pre-wrap wrap-anywhere">{text}</bdi>
                </li>
              ))}
            </ol>
          )}
        </div>
      </Card>
      {environment && releases.length > 0 && (
        <Card flush title="Releases">
          <Table label="Releases" rows={releases} rowKey={({ workload }) => workload} columns={releaseColumns(project, environment)} />
        </Card>
      )}
      {/* The jobs of a build stage only trigger builds, and never run. */}
      {jobs.map(
        ({ key, run }) =>
          run != null && (
            <Card key={key.workload} title="Job log" actions={<WorkloadLink workload={key} tab="logs" />}>
              <LogTail label="Job log" path={`${workloadPath(key)}/logs`} scope={key} endedAt={ended_at} />
            </Card>
          ),
      )}
      {builds.map(({ id, workload }) => (
        <DeploymentBuild key={workload} id={id} title={`Build of ${workload}`} />
      ))}
    </>
  );
}

const releaseColumns = (project: string, environment: string): Column<StageRelease>[] => [
  { header: "Workload", cell: ({ workload }) => <WorkloadLink workload={{ project, environment, workload }} /> },
  { header: "Release", showFrom: "md", cell: ({ previous, release }) => (previous && previous !== release ? `${previous} → ${release}` : release) },
  { header: "Artifact", showFrom: "md", cell: ({ artifact }) => artifact && <code title={artifact} className="text-xs">{artifact.replace(/^\w+:/, "").slice(0, 12)}</code> },
  { header: "Deployment", cell: ({ deployment }) => (deployment ? <DeploymentCell id={deployment} /> : <span className="text-soft">Already up to date</span>) },
];

/** A protected environment holds the deployment, which needs its own approval. */
function DeploymentCell({ id }: { id: string }) {
  const deployment = useDeployment(id).data;
  return (
    <span className="flex flex-wrap items-center gap-x-3 gap-y-1">
      {deployment && <DeploymentBadge deployment={deployment} />}
      <Link {...deploymentLink(id)} className="link py-1">
        View deployment
      </Link>
      {deployment && <ActionButton action={deploymentActions(deployment).approve} size="sm" />}
    </span>
  );
}
