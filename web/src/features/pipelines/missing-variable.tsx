import { useQuery } from "@tanstack/react-query";
import { get, optimus, workloadPath } from "../../api/client";
import { useMay } from "../../api/me";
import type { Diagnosis, PipelineRun } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { runName, runPath } from "./runs";
import { PREVIEW, sharedVariablesAction, variableRequests } from "./variables-action";

/** Offers to add the variable whose absence failed a run's deployment, and to retry the run. */
export function MissingVariable({ run }: { run: PipelineRun }) {
  const { project, number, attempt, status, stages, pull_request } = run;
  const stage = status === "failed" && !pull_request?.fork ? stages.find((candidate) => candidate.status === "failed") : undefined;
  const { environment, releases = [] } = stage ?? {};
  const { data: name } = useQuery({
    queryKey: [`${runPath(project, number)}:diagnose`, attempt],
    queryFn: async ({ signal }) => {
      for (const { workload, release } of releases) {
        // A workload of the stage may have been removed since.
        const diagnosis = await get<Diagnosis>(`${workloadPath({ project, environment: environment ?? "", workload })}:diagnose`, { release }, signal).catch(() => undefined);
        if (diagnosis?.missing_variable) return diagnosis.missing_variable;
      }
      return null;
    },
    enabled: useMay(["logs", { project, environment: environment ?? undefined }]) && !!environment && releases.length > 0,
    staleTime: "static",
    gcTime: 0,
  });
  if (!name || !environment) return null;
  const label = "Add variable and retry";
  const action: Action = {
    ...sharedVariablesAction(project, pull_request ? PREVIEW : environment, name),
    label,
    submitLabel: label,
    title: `Add ${name} and retry run ${runName(run)}`,
    request: (form) => [...variableRequests(form), { path: `${runPath(project, number)}:retry`, body: {}, cli: optimus("pipelines", "retry", runName(run)) }],
    result: undefined,
    success: `Retrying run ${runName(run)}.`,
  };
  return <Banner tone="warn" title={`The application needs the variable ${name}`} actions={<ActionButton action={action} variant="primary" />} />;
}
