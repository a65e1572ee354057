/** The form that creates a database, and optionally connects a service to it. */
import { useState } from "react";
import { ApiError, address, get, post } from "../../api/client";
import { useDenied, useMay } from "../../api/me";
import type { DatabaseOffers, DeployAnswer, Key, Needs, Page, ReadFile } from "../../api/types";
import { useScope } from "../../app/scope";
import { is } from "../../lib/filter";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Checkbox, Field, Input, optionalText, PATTERNS, Select } from "../../ui/form";
import { Text } from "../../ui/prose";
import { useGet } from "../../ui/query";
import { useDebounced } from "../../ui/use-debounced";
import { FieldRow } from "../configure/form";
import { changeRequest, type Settings, settingsPath } from "../configure/settings";
import { READ_PATH } from "../deploy/project-editor";
import { ScopeInput } from "../environments/name-input";
import { NAME_INPUT, type Send, SourceForm } from "../new/source-form";
import { progressLink } from "../new/sources";
import { ServiceField, useClientChoices, VariableField } from "./connect";
import { ConnectProgress, type PendingConnection } from "./connect-progress";
import { connectChange, databaseFile, ENGINES, type Engine } from "./databases";

const isName = (text: string) => new RegExp(`^${PATTERNS.name}$`).test(text);

/** A validation error quotes the generated file, which the user has not seen, so only its messages are kept. */
function throwFieldErrors(error: unknown): never {
  const messages = error instanceof ApiError && error.problem.errors?.map(({ message }) => message).join("; ");
  throw messages ? new Error(messages) : error;
}

async function deployDatabase(key: Key, source: string, send: Send) {
  const { project, environment, workload } = key;
  const { items } = await get<Page<Key>>("/v1/workloads", { project, environment, filter: is("workload", workload), fields: "workload" });
  if (items.length > 0) throw new Error(`${address(key)} already exists. Choose another name.`);
  const { request } = await post<ReadFile>(READ_PATH, { source, project, environment }).catch(throwFieldErrors);
  const need = (await post<Needs>("/v1/needs:check", request)).unmet.find(({ blocks }) => blocks);
  if (need) throw new Error(`${need.message}; ${need.hint}`);
  // Any existing workload has a later revision, so the server will not replace one that was created since the check.
  return (await send<DeployAnswer>({ path: "/v1/deploy", body: { ...request, if_revision: 0 } })).deployments;
}

/** Holds the service to connect. The choice is dropped if the selected environment has no such service. */
function useClient(project: string, environment: string) {
  const typed = `${project}/${environment}`;
  const isSettled = useDebounced(typed) === typed;
  const mayDeploy = useMay(["deploy", { project, environment }]);
  const { names, error } = useClientChoices(isSettled && mayDeploy && isName(project) && isName(environment) ? { project, environment } : undefined);
  const [chosen, choose] = useState("");
  const client = names?.includes(chosen) ? { project, environment, workload: chosen } : undefined;
  const settings = useGet<Settings>(client && settingsPath(client));
  return { names, client, choose, settings: settings.data, error: error ?? settings.error };
}

export function CreateDatabasePage() {
  const scope = useScope();
  const [project, setProject] = useState(scope.project ?? "");
  const [environment, setEnvironment] = useState(scope.environment ?? "prod");
  const [engine, setEngine] = useState<Engine>("postgres");
  const defaults = ENGINES[engine];
  const offer = useGet<DatabaseOffers>("/v1/database-offers").data?.offers.find((one) => one.engine === engine);
  const [typedVersions, setTypedVersions] = useState<Partial<Record<Engine, string>>>({});
  const version = typedVersions[engine] ?? offer?.version ?? defaults.version;
  const [name, setName] = useState("db");
  const [variable = defaults.variable, setVariable] = useState<string>();
  const { names, client, choose, settings, error } = useClient(project, environment);
  const denied = useDenied(["deploy", { project, environment }]);
  const [pending, setPending] = useState<PendingConnection>();
  if (pending) return <ConnectProgress {...pending} />;

  const submit = async (form: FormData, send: Send) => {
    const source = databaseFile(name, { engine, version: version.trim(), memory: optionalText(form, "memory"), standby: form.has("standby") || undefined });
    const deployments = await deployDatabase({ project, environment, workload: name }, source, send);
    const [deployment] = deployments;
    if (!client || !settings || !deployment) return progressLink(deployments);
    setPending({ deployment, client, request: changeRequest(client, connectChange(settings.values, variable, name), settings.release) });
  };
  return (
    <SourceForm title="Database" description="The database will get a volume, a private port, a generated password and daily backups." submitLabel="Create database" disabledReason={denied || (!!client && !settings && "The service's settings have not loaded")} submit={submit}>
      <FieldRow>
        <Field label="Project">
          <ScopeInput {...NAME_INPUT} value={project} onChange={(event) => setProject(event.target.value)} />
        </Field>
        <Field label="Environment">
          <ScopeInput within={project} {...NAME_INPUT} value={environment} onChange={(event) => setEnvironment(event.target.value)} />
        </Field>
        <Field label="Database name">
          <Input {...NAME_INPUT} value={name} onChange={(event) => setName(event.target.value)} />
        </Field>
      </FieldRow>
      <FieldRow>
        <Field label="Engine">
          <Select value={engine} onChange={(event) => setEngine(event.target.value as Engine)}>
            {Object.entries(ENGINES).map(([value, { title }]) => (
              <option key={value} value={value}>
                {title}
              </option>
            ))}
          </Select>
        </Field>
        <Field label="Version" hint="The major version.">
          <Input name="version" list="versions" required value={version} onChange={(event) => setTypedVersions({ ...typedVersions, [engine]: event.target.value })} />
        </Field>
        <Field label="Memory (optional)" hint="Request..limit, or one size for both.">
          <Input name="memory" placeholder={defaults.memory} />
        </Field>
      </FieldRow>
      <datalist id="versions">
        {[...new Set([offer?.version ?? defaults.version, ...defaults.versions])].map((known) => (
          <option key={known} value={known} />
        ))}
      </datalist>
      {offer?.unmet_need && (
        <Banner tone="warn" title={<Text>{offer.unmet_need.message}</Text>}>
          <Text>{offer.unmet_need.hint}</Text>
        </Banner>
      )}
      {engine === "postgres" && <Checkbox name="standby" label="Run a standby" hint="A synchronous standby on a second node takes over if the primary fails. Automatic failover needs three servers." />}
      <ServiceField label="Service to connect (optional)" placeholder="None" names={names} value={client?.workload ?? ""} onChange={choose} />
      {error && <ErrorBanner error={error} />}
      {settings && <VariableField values={settings.values} database={name} value={variable} onChange={setVariable} />}
    </SourceForm>
  );
}
