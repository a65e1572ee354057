/** Describes pipeline runs and their stages. */
import type { PipelineRun, PipelineStage } from "../../api/types";
import type { Tone } from "../../lib/phases";

type RunId = Pick<PipelineRun, "project" | "number">;
type Stage = Pick<PipelineStage, "name" | "kind" | "status">;

/** A filter for lists of workloads. It excludes the build and test jobs of runs. */
export const NOT_PIPELINE_JOB = 'NOT spec.labels : "pipeline.workload"';

export const projectPath = (project: string) => `/v1/projects/${encodeURIComponent(project)}`;

export const runPath = (project: string, number: number | string) => `${projectPath(project)}/pipeline-runs/${encodeURIComponent(number)}`;

/** Returns the run's name as the CLI accepts it, such as `shop/12`. */
export const runName = ({ project, number }: RunId) => `${project}/${number}`;

export const runLink = ({ project, number }: RunId) => ({ to: "/pipelines/$project/$number", params: { project, number: String(number) } }) as const;

export const isLive = ({ status }: PipelineRun) => status === "queued" || status === "running" || status === "waiting";

/** A run that has succeeded fails later if one of its releases is rolled back automatically. */
export const wasRolledBack = ({ status, reason }: Pick<PipelineRun, "status" | "reason">) => status === "failed" && /^release \d+ of \S+ was rolled back in /.test(reason ?? "");

export function refLabel({ ref }: PipelineRun) {
  if (ref.kind === "pull_request") return `Pull request #${ref.number}`;
  return ref.kind === "tag" ? `Tag ${ref.name}` : ref.name;
}

/** Returns the commit message, or the best description that is known before the commit has been fetched. */
export const runSummary = (run: PipelineRun) => run.commit?.message || run.pull_request?.title || refLabel(run);

const TONES: Record<string, Tone> = { queued: "busy", running: "busy", waiting: "warn", succeeded: "good", failed: "bad" };

/** Returns the tone of a run's or a stage's status. A running stage is in progress, whereas a running replica is healthy. */
export const statusTone = (status: string): Tone => TONES[status] ?? "idle";

export const pendingApproval = <S extends Stage>(stages: S[]) => stages.find(({ kind, status }) => kind === "approve" && status === "waiting");

/** Returns the stage whose change waits for a user to accept its hazards. */
export const heldStage = (stages: PipelineStage[]) => stages.find(({ status, hazards }) => status === "waiting" && !!hazards?.length);

/** Returns the stage that is active or that ended the run. Between stages, and after a success, it is the last one that ran. */
export function currentStage<S extends Stage>(stages: S[]): S | undefined {
  return stages.findLast(({ status }) => status !== "pending" && status !== "skipped") ?? stages[0];
}

/** Returns the stages that a retry can start from: those that succeeded, and the first that did not. */
export function retryableStages<S extends Stage>(stages: S[]): S[] {
  const incomplete = stages.findIndex(({ status }) => status !== "succeeded");
  return incomplete < 0 ? stages : stages.slice(0, incomplete + 1);
}
