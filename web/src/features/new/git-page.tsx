import type { LinkOptions } from "@tanstack/react-router";
import { useRef, useState } from "react";
import { get } from "../../api/client";
import { useMay } from "../../api/me";
import type { ConnectRepositoryResponse, Key, Page, PipelineRun, Repository } from "../../api/types";
import { useScope } from "../../app/scope";
import { valueWarning } from "../../lib/env-file";
import { ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Checkbox, formText } from "../../ui/form";
import { Warnings } from "../configure/preview";
import { type Draft, resolveDrafts } from "../configure/variable-drafts";
import { VariableEditor } from "../configure/variable-editor";
import { ConnectFields } from "../pipelines/connect-fields";
import { connectRequest, variableFields } from "../pipelines/connect-request";
import { grantRequest, saveGitHostAction, useGitHosts } from "../pipelines/git-hosts";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";
import { lastConnection } from "./git-progress";
import { type Send, SourceForm } from "./source-form";
import { storeSecrets } from "./store-secrets";

const MAX_LISTED = 10;

export function GitPage() {
  const scope = useScope();
  const hosts = useGitHosts().data?.items;
  const isAdmin = useMay(["admin"]);
  const [existing, setExisting] = useState<{ project: string; workloads: Page<Key> }>();
  const ownSecrets = useRef(new Set<string>());
  const [drafts, setDrafts] = useState<Draft[]>([]);
  const { rows, changed: variables, isValid } = resolveDrafts(drafts);
  const [secrets, plain] = [variables.filter(({ secret }) => secret), variables.filter(({ secret }) => !secret)];

  const connect = async (form: FormData, send: Send): Promise<LinkOptions | undefined> => {
    const project = formText(form, "project");
    const [repositories, workloads, runs] = await Promise.all([
      get<Page<Repository>>("/v1/repositories", { project }),
      get<Page<Key>>("/v1/workloads", { project, filter: NOT_PIPELINE_JOB, fields: "environment,workload", page_size: MAX_LISTED }),
      get<Page<PipelineRun>>("/v1/pipeline-runs", { project, page_size: 1 }),
    ]);
    const [connected] = repositories.items;
    if (connected) throw new Error(`Project ${project} is already connected to ${connected.url}. Choose another project name, or edit that connection and its variables in the project's settings.`);
    // The repository's workloads are unknown until it is fetched, so any workload of the project could be replaced.
    if (workloads.items.length > 0 && form.get("replace") !== project) {
      setExisting({ project, workloads });
      return undefined;
    }
    const host = hosts?.find(({ name }) => name === form.get("stored_host"));
    if (host) {
      const [granted = [], repository] = [host.grants[project], formText(form, "stored_repository")];
      if (!granted.some((pattern) => (pattern.endsWith("*") ? repository.startsWith(pattern.slice(0, -1)) : pattern === repository))) {
        if (!isAdmin) throw new Error(`Project ${project} may not use the stored token for ${repository}. Ask an admin to grant it under Settings > Git hosts.`);
        await send(grantRequest(host.name, project, [...granted, repository]));
      }
    }
    await storeSecrets(send, { project, environment: formText(form, "environment"), secrets, own: ownSecrets.current });
    const { path, body } = connectRequest(form);
    const initial = plain.length > 0 && variableFields(plain);
    lastConnection.set(await send<ConnectRepositoryResponse>({ path, body: { ...(body as object), ...initial, deploy_now: true } }));
    const previous = runs.items[0]?.number;
    return { to: "/new/progress", search: { project, repository: project, after: previous?.toString() } };
  };

  return (
    <SourceForm title="Git repository" description="The cluster will build and deploy the default branch, now and after every push." submitLabel="Deploy repository" disabledReason={!isValid && "Correct the variables first"} submit={connect}>
      {isAdmin && hosts?.length === 0 && <Banner actions={<ActionButton action={saveGitHostAction()} />}>Store a git host's token once to choose repositories from a list.</Banner>}
      <ConnectFields project={scope.project} hosts={hosts}>
        <section className="space-y-2">
          <h2 className="text-sm font-medium">Variables (optional)</h2>
          <p className="text-xs text-soft">New services in the default environment will start with these values.</p>
          <VariableEditor rows={rows} onChange={setDrafts} buildVariables={[]} />
          <Warnings warnings={variables.flatMap((variable) => valueWarning(variable, variable.secret) ?? [])} />
          {secrets.length > 0 && <Banner>If the repository has an optimus.toml, a service will receive only the secrets that the file lists.</Banner>}
        </section>
      </ConnectFields>
      {existing && (
        <Banner key={existing.project} tone="warn" role="alert" title={`Project ${existing.project} already has workloads`}>
          <p className="mb-2">
            It has {existing.workloads.items.map(({ environment, workload }) => `${environment}/${workload}`).join(", ")}
            {existing.workloads.next_page_token && " and more"}. Choose another project name, or confirm to continue.
          </p>
          <Checkbox name="replace" value={existing.project} label="Replace the workloads that have the same name in the repository" />
        </Banner>
      )}
    </SourceForm>
  );
}
