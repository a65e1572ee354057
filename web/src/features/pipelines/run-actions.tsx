/** The actions that start and control a run. */
import { useState } from "react";
import { optimus } from "../../api/client";
import { hazardNames } from "../../api/hazards";
import type { Hazard, PipelineRun, PipelineRunResponse, Repository } from "../../api/types";
import type { Action } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Field, formText, Input, optionalText, Select } from "../../ui/form";
import { HazardList } from "../../ui/hazard-list";
import { Commit } from "../deployments/commit";
import { ReasonField } from "../deployments/reason-field";
import { heldStage, isLive, pendingApproval, projectPath, retryableStages, runName, runPath } from "./runs";

function StartFields({ repositories }: { repositories: Repository[] }) {
  const [project, setProject] = useState(repositories[0]?.project);
  const [kind, setKind] = useState("branch");
  const branch = repositories.find((repository) => repository.project === project)?.default_branch;
  return (
    <>
      <p>This will run the pipeline for the latest commit of a branch, or for a tag.</p>
      <Field label="Project">
        <Select name="project" value={project} onChange={(event) => setProject(event.target.value)}>
          {repositories.map((repository) => (
            <option key={repository.project}>{repository.project}</option>
          ))}
        </Select>
      </Field>
      <div className="grid grid-cols-[7rem_minmax(0,1fr)] gap-3">
        <Field label="Type">
          <Select value={kind} onChange={(event) => setKind(event.target.value)}>
            <option value="branch">Branch</option>
            <option value="tag">Tag</option>
          </Select>
        </Field>
        <Field label={kind === "tag" ? "Tag" : "Branch (optional)"}>
          <Input name={kind} required={kind === "tag"} placeholder={kind === "tag" ? "v1.0.0" : branch} />
        </Field>
      </div>
    </>
  );
}

/** Starts a run in one of `repositories`. */
export function startAction(repositories: Repository[], onStarted: (run: PipelineRun) => void): Action<PipelineRunResponse> {
  const only = repositories.length === 1 ? repositories[0]?.project : undefined;
  return {
    label: "Run pipeline",
    title: only ? `Run the pipeline of ${only}` : "Run pipeline",
    icon: "play",
    hidden: repositories.length === 0,
    needs: ["deploy", { project: only }],
    dialog: <StartFields repositories={repositories} />,
    request: (form) => {
      const [project, branch, tag] = [formText(form, "project"), optionalText(form, "branch"), optionalText(form, "tag")];
      return { path: `${projectPath(project)}/pipeline-runs`, body: { branch, tag }, cli: optimus("pipelines", "run", ["-p", project], ["--branch", branch], ["--tag", tag]) };
    },
    success: "Run started.",
    onSuccess: ({ run }) => onStarted(run),
  };
}

function ApprovalFields(props: { run: PipelineRun }) {
  // The run may reach a later approval while the dialog is open. The user approves only the stage that they have read about.
  const [{ stages, commit, pull_request }] = useState(props.run);
  const stage = pendingApproval(stages);
  const later = stage ? stages.slice(stages.indexOf(stage) + 1) : [];
  const nextApproval = later.findIndex(({ kind }) => kind === "approve");
  const targets = later.slice(0, nextApproval < 0 ? undefined : nextApproval).flatMap(({ kind, environment }) => (environment && kind !== "check" ? `${kind} to ${environment}` : []));
  return (
    <>
      <input type="hidden" name="stage" value={stage?.name ?? ""} />
      <p>This will continue the run{targets.length > 0 && ` and ${targets.join(", then ")}`}.</p>
      {commit && (
        <p>
          <Commit commit={commit} />
        </p>
      )}
      {pull_request?.fork && (
        <Banner tone="warn" title="This pull request comes from a fork">
          Its code will be built and run on your nodes, without secrets. Review the changes first.
        </Banner>
      )}
      <ReasonField />
    </>
  );
}

function AcceptFields(props: { hazards: Hazard[] }) {
  // The run may be held for other hazards while the dialog is open. The user accepts only those that they have read about.
  const [hazards] = useState(props.hazards);
  const names = hazardNames(hazards);
  return (
    <>
      <input type="hidden" name="accept" value={names.join(",")} />
      <HazardList hazards={hazards} />
      <p>This will accept {names.join(", ")} and continue the run. It does not replace an approval.</p>
    </>
  );
}

function RetryFields({ run }: { run: PipelineRun }) {
  const stages = retryableStages(run.stages);
  return (
    <>
      <p>This will repeat the selected stage and all later stages with the same commit.</p>
      <Field label="Start from stage" hint={stages.some(({ kind }) => kind === "check") && "A check is repeated together with its deployment, which may have been rolled back."}>
        <Select name="stage" defaultValue={stages.at(-1)?.name}>
          {stages.map(({ name }) => (
            <option key={name}>{name}</option>
          ))}
        </Select>
      </Field>
    </>
  );
}

/** Each action is hidden unless it applies to the run's status. */
export function runActions(run: PipelineRun) {
  const name = runName(run);
  const held = heldStage(run.stages);
  const command = (verb: string, label: string, success: string): Action => ({
    label: `${label} run`,
    title: `${label} run ${name}`,
    needs: [verb === "approve" ? "approve" : "deploy", { project: run.project }],
    request: (form) => {
      const [stage, reason] = [optionalText(form, "stage"), optionalText(form, "reason")];
      return { path: `${runPath(run.project, run.number)}:${verb}`, body: { stage, reason }, cli: optimus("pipelines", verb, name, ["--stage", stage], ["--reason", reason]) };
    },
    success: `${success} run ${name}.`,
  });
  return {
    approve: { ...command("approve", "Approve", "Approved"), icon: "check", hidden: !pendingApproval(run.stages), dialog: <ApprovalFields run={run} /> },
    accept: {
      label: "Accept hazards",
      title: `Accept the hazards of run ${name}`,
      danger: true,
      hidden: !held,
      needs: ["deploy", { project: run.project, environment: held?.environment ?? undefined }],
      dialog: <AcceptFields hazards={held?.hazards ?? []} />,
      request: (form) => {
        const names = formText(form, "accept");
        return { path: `${runPath(run.project, run.number)}:accept`, body: { accept: names.split(",") }, cli: optimus("pipelines", "accept", name, names) };
      },
      success: `Continuing run ${name}.`,
    },
    retry: { ...command("retry", "Retry", "Retrying"), icon: "restart", hidden: run.status !== "failed" && run.status !== "cancelled", dialog: <RetryFields run={run} /> },
    cancel: {
      ...command("cancel", "Cancel", "Cancelled"),
      icon: "close",
      danger: true,
      hidden: !isLive(run),
      dialog: (
        <>
          <p>This will abort the builds, jobs and deployments of the current stage. Releases from earlier stages will keep running.</p>
          <ReasonField />
        </>
      ),
    },
  } satisfies Record<string, Action>;
}
