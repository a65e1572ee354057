/** Edits the variables that a repository's new services start with. After a failed first build, no service has a Variables tab yet. */
import { useState } from "react";
import { useDenied } from "../../api/me";
import type { ConnectRepositoryResponse, Environment, Key, Page, Repository } from "../../api/types";
import { valueWarning } from "../../lib/env-file";
import type { Action, ActionRequest } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { formText } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { isMissing, Loaded, useGet } from "../../ui/query";
import { Skeleton } from "../../ui/skeleton";
import { Warnings } from "../configure/preview";
import { newDraft, resolveDrafts } from "../configure/variable-drafts";
import { VariableEditor } from "../configure/variable-editor";
import { variablesOf } from "../configure/variables";
import { environmentPath } from "../environments/actions";
import { setSecretRequest } from "../secrets/actions";
import { useSecretList, useWriteGuard } from "../secrets/write-guard";
import { WorkloadLink } from "../workloads/links";
import { variablesRequest } from "./connect-request";
import { NOT_PIPELINE_JOB, projectPath } from "./runs";

const MAX_LISTED = 10;

function ExistingServices({ repository: { project, environment } }: { repository: Repository }) {
  const workloads = useGet<Page<Key>>("/v1/workloads", { project, environment, filter: NOT_PIPELINE_JOB, fields: "project,environment,workload", page_size: MAX_LISTED }).data?.items ?? [];
  if (workloads.length === 0) return null;
  return (
    <Banner tone="warn" title="Existing workloads will keep their variables">
      <span className="flex flex-wrap gap-x-3 gap-y-1">
        Change those on their own pages:
        {workloads.map((key) => (
          <WorkloadLink key={key.workload} workload={key} tab="variables" inline />
        ))}
      </span>
    </Banner>
  );
}

function Fields({ repository, rules }: { repository: Repository; rules?: Environment["rules"] }) {
  const { project, environment } = repository;
  const current = variablesOf({ env: rules?.initial_variables, build_variables: rules?.initial_build_variables });
  const stored = useSecretList(repository).data?.items.map(({ name }) => name) ?? [];
  const [drafts, setDrafts] = useState(() => (current.length > 0 ? current.map(({ name }) => newDraft({ name, existing: true })) : [newDraft()]));
  const { rows, changed, isValid } = resolveDrafts(drafts, current, stored);
  const plain = changed.filter(({ secret }) => !secret);
  const secrets = changed.filter(({ secret, value }) => secret && value);
  const replaced = secrets.filter(({ isStored }) => isStored).map(({ name }) => `\`${name}\` will replace the stored secret for every workload that uses it.`);
  const guard = useWriteGuard(repository, secrets.map(({ name }) => name));
  const plainDenied = useDenied([rules?.protected ? "environments:admin" : "deploy", repository]);
  const secretsDenied = useDenied(["secrets", repository]);
  const denied = (plain.length > 0 && plainDenied) || (secrets.length > 0 && secretsDenied);
  const requests: ActionRequest[] = secrets.map(({ name, value }) => setSecretRequest({ project, environment, name }, value, guard.precondition(name)));
  if (plain.length > 0) requests.push(variablesRequest(repository, plain));
  const blocked = denied || guard.blocked || (!isValid && "Correct the variables first") || (requests.length === 0 && "There are no changes");
  return (
    <>
      <input type="hidden" name="requests" value={JSON.stringify(requests)} />
      <p>
        New services in {project}/{environment} will be built and started with these values. A saved variable can be changed or emptied here, but not removed.
      </p>
      <ExistingServices repository={repository} />
      <VariableEditor rows={rows} onChange={setDrafts} buildVariables={[]} suggestions={stored} addOnly />
      <Warnings warnings={[...changed.flatMap((variable) => valueWarning(variable, variable.secret) ?? []), ...replaced]} />
      {guard.warning}
      {denied && <Banner tone="warn">{denied}.</Banner>}
      {blocked && <PreventSubmit reason={blocked} />}
    </>
  );
}

function VariablesForm({ project }: { project: string }) {
  const connection = useGet<Repository>(`${projectPath(project)}/repository`);
  const repository = connection.data;
  const environment = useGet<Environment>(repository && environmentPath(project, repository.environment));
  // The form starts from fresh values. An environment may not exist before its first deploy, and then each refetch clears the error.
  const [isLoaded, setIsLoaded] = useState(false);
  if (!isLoaded && connection.isFetchedAfterMount && environment.isFetchedAfterMount && (environment.isSuccess || isMissing(environment.error))) setIsLoaded(true);
  if (repository && isLoaded) return <Fields repository={repository} rules={environment.data?.rules} />;
  return (
    <>
      <Loaded<unknown> of={repository ? environment : connection}>{() => <Skeleton />}</Loaded>
      <PreventSubmit reason="The variables have not loaded" />
    </>
  );
}

export const initialVariablesAction = (project: string): Action<Partial<ConnectRepositoryResponse>> => ({
  label: "Edit initial variables",
  title: `Edit the initial variables of ${project}`,
  submitLabel: "Save variables",
  icon: "key",
  size: "lg",
  needs: ["deploy", { project }],
  dialog: <VariablesForm project={project} />,
  request: (form) => JSON.parse(formText(form, "requests") || "[]") as ActionRequest[],
  result: ({ warnings }) => (
    <>
      <Banner tone="good" role="status" title="The variables are saved">
        Retry the run, or push a commit, to use them.
      </Banner>
      <Warnings warnings={warnings} />
    </>
  ),
});
