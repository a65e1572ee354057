/** Edits the variables that all services of an environment share. After a failed first build, no service has a Variables tab yet. */
import { useState } from "react";
import { optimus } from "../../api/client";
import { useDenied } from "../../api/me";
import type { Environment, Repository } from "../../api/types";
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
import { variableFields } from "./connect-request";
import { projectPath } from "./runs";

/** The environment that holds the variables and secrets of all previews. */
export const PREVIEW = "preview";

interface FormProps {
  project: string;
  /** Defaults to the environment that pushes deploy to. */
  environment?: string;
  /** The name of a variable to add. */
  missing?: string;
}

function Fields({ project, environment, missing, rules }: FormProps & { environment: string; rules?: Environment["rules"] }) {
  const at = { project, environment };
  const current = variablesOf({ env: rules?.initial_variables, build_variables: rules?.initial_build_variables });
  const stored = useSecretList(at).data?.items.map(({ name }) => name) ?? [];
  const [drafts, setDrafts] = useState(() => {
    const existing = current.map(({ name }) => newDraft({ name, existing: true }));
    const needsRow = missing ? !current.some(({ name }) => name === missing) : existing.length === 0;
    return needsRow ? [newDraft({ name: missing ?? "" }), ...existing] : existing;
  });
  const { rows, changed, removed, isValid } = resolveDrafts(drafts, current, stored);
  const { variables: set, build_variables } = variableFields(changed.filter(({ secret }) => !secret));
  const secrets = changed.filter(({ secret }) => secret);
  const written = secrets.filter(({ value }) => value);
  const replaced = written.filter(({ isStored }) => isStored).map(({ name }) => `\`${name}\` will replace the stored secret for every workload that uses it.`);
  const guard = useWriteGuard(at, written.map(({ name }) => name));
  const plainDenied = useDenied([rules?.protected ? "environments:admin" : "deploy", at]);
  const secretsDenied = useDenied(["secrets", at]);
  const denied = plainDenied || (written.length > 0 && secretsDenied);
  const path = `${environmentPath(project, environment)}/variables`;
  const body = { set, build_variables, unset: [...removed, ...secrets.filter((row) => row.current).map(({ name }) => name)], secrets: secrets.map(({ name }) => name) };
  const requests: ActionRequest[] = [...written.map(({ name, value }) => setSecretRequest({ ...at, name }, value, guard.precondition(name))), { path, body, cli: optimus("api", "POST", path, JSON.stringify(body)) }];
  const blocked = denied || guard.blocked || (!isValid && "Correct the variables first") || (changed.length + removed.length === 0 && "There are no changes");
  return (
    <>
      <input type="hidden" name="requests" value={JSON.stringify(requests)} />
      <p>{environment === PREVIEW ? `The previews of ${project} will be built and started with these values. Pull requests from forks receive no secrets.` : `The services in ${project}/${environment} that are built from source will be deployed again with these values. A Compose file receives them at its next run, and a service from an image does not.`}</p>
      <VariableEditor rows={rows} onChange={setDrafts} buildVariables={[]} suggestions={stored} />
      <Warnings warnings={[...changed.flatMap((variable) => valueWarning(variable, variable.secret) ?? []), ...replaced]} />
      {guard.warning}
      {denied && <Banner tone="warn">{denied}.</Banner>}
      {blocked && <PreventSubmit reason={blocked} />}
    </>
  );
}

function VariablesForm(props: FormProps) {
  const connection = useGet<Repository>(props.environment ? undefined : `${projectPath(props.project)}/repository`);
  const name = props.environment ?? connection.data?.environment;
  const environment = useGet<Environment>(name && environmentPath(props.project, name));
  // The form starts from fresh values. An environment may not exist before its first deploy, and then each refetch clears the error.
  const [isLoaded, setIsLoaded] = useState(false);
  if (!isLoaded && environment.isFetchedAfterMount && (environment.isSuccess || isMissing(environment.error))) setIsLoaded(true);
  if (name && isLoaded) return <Fields {...props} environment={name} rules={environment.data?.rules} />;
  return (
    <>
      <Loaded<unknown> of={name ? environment : connection}>{() => <Skeleton />}</Loaded>
      <PreventSubmit reason="The variables have not loaded" />
    </>
  );
}

export const variableRequests = (form: FormData) => JSON.parse(formText(form, "requests") || "[]") as ActionRequest[];

export const sharedVariablesAction = (project: string, environment?: string, missing?: string): Action<{ workloads?: string[]; warnings?: string[] }> => ({
  label: environment === PREVIEW ? "Edit preview variables" : "Edit shared variables",
  title: `Edit the ${environment === PREVIEW ? "preview" : "shared"} variables of ${project}`,
  submitLabel: "Save variables",
  icon: "key",
  size: "lg",
  needs: ["deploy", { project, environment }],
  dialog: <VariablesForm project={project} environment={environment} missing={missing} />,
  request: variableRequests,
  result: ({ workloads = [], warnings }) => (
    <>
      <Banner tone="good" role="status" title="The variables are saved">
        {workloads.length > 0 ? `Deploying ${workloads.join(", ")}.` : "The next run will use them."}
      </Banner>
      <Warnings warnings={warnings} />
    </>
  ),
});
