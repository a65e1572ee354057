import { useNavigate, useParams } from "@tanstack/react-router";
import { optimus } from "../../api/client";
import { useMay } from "../../api/me";
import type { Environment, Page, Repository } from "../../api/types";
import { is } from "../../lib/filter";
import { type Action, ActionButton } from "../../ui/action";
import { Card } from "../../ui/card";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Select } from "../../ui/form";
import { PageHeader } from "../../ui/page-header";
import { Loaded, useGet } from "../../ui/query";
import { Bindings } from "../access/role-bindings";
import { Row } from "../configure/row";
import { connectAction } from "../pipelines/connect-action";
import { RepositoryCard } from "../pipelines/repository-card";
import { runLink } from "../pipelines/runs";
import { PREVIEW, sharedVariablesAction } from "../pipelines/variables-action";
import { secretPath } from "../secrets/actions";
import { isUserSecret, useSecretList } from "../secrets/write-guard";
import { useDeleteProjectAction } from "./delete-action";
import { projectLink } from "./projects";

/** The environments that pipelines create and remove. */
const TEMPORARY = /^(pr-\d+|ci)$/;

function SecretField(from: { project: string; environment: string }) {
  return (
    <Field label="Secret">
      <Select name="name" required>
        {useSecretList(from).data?.items.filter(isUserSecret).map(({ name }) => (
          <option key={name}>{name}</option>
        ))}
      </Select>
    </Field>
  );
}

const copySecretAction = (project: string, from: string): Action => ({
  label: `Copy secret from ${from}`,
  submitLabel: "Copy secret",
  icon: "key",
  needsAll: [from, PREVIEW].map((environment) => ["secrets", { project, environment }]),
  dialog: (
    <>
      <p>Everyone who can push a branch will be able to read this secret through a preview. Pull requests from forks receive no secrets.</p>
      <SecretField project={project} environment={from} />
    </>
  ),
  request: (form) => {
    const path = `${secretPath({ project, environment: PREVIEW, name: formText(form, "name") })}:copy`;
    return { path, body: { from }, cli: optimus("api", "POST", path, JSON.stringify({ from })) };
  },
  success: "Secret copied.",
});

function VariablesRow({ project, environment, rules, menu }: { project: string; environment: string; rules?: Environment["rules"]; menu?: Action[] }) {
  const secrets = useSecretList({ project, environment }).data?.items.filter(isUserSecret).map(({ name }) => `\`${name}\` (secret)`) ?? [];
  const names = [...Object.keys(rules?.initial_variables ?? {}).map((name) => `\`${name}\``), ...secrets];
  return <Row title={environment === PREVIEW ? "Previews" : environment} lines={[names.join(", ") || "None"]} overrides={[]} action={sharedVariablesAction(project, environment)} menu={menu} />;
}

export function ProjectSettingsPage() {
  const { project } = useParams({ from: "/shell/projects/$project/settings" });
  const navigate = useNavigate();
  const repositories = useGet<Page<Repository>>("/v1/repositories", { project });
  const environments = useGet<Page<Environment>>("/v1/envs", { page_size: 200, filter: is("project", project) });
  const repository = repositories.data?.items[0];
  const deleteAction = useDeleteProjectAction(project);
  const managesAccess = useMay(["access", { project }]);
  return (
    <>
      <PageHeader title="Project settings" breadcrumb={[{ label: "Projects", link: projectLink() }, { label: project, link: projectLink(project) }]} />
      <div className="space-y-4">
        <Loaded of={repositories}>
          {() =>
            repository ? (
              <RepositoryCard repository={repository} title="Repository" onStarted={(run) => void navigate(runLink(run))} />
            ) : (
              <Card flush title="Repository">
                <EmptyState title="No repository" action={<ActionButton action={connectAction(project)} />}>
                  Connect a repository to deploy every push.
                </EmptyState>
              </Card>
            )
          }
        </Loaded>
        <Card flush title="Shared variables" description="Every workload except databases receives the variables. A Compose file can refer to them. All stored secrets are listed too.">
          <Loaded of={environments}>
            {({ items }) => (
              <ul className="divide-y divide-line">
                {items.map(({ name, rules }) => name !== PREVIEW && !TEMPORARY.test(name) && <VariablesRow key={name} project={project} environment={name} rules={rules} />)}
                {repository?.previews.enabled && <VariablesRow project={project} environment={PREVIEW} rules={items.find(({ name }) => name === PREVIEW)?.rules} menu={[copySecretAction(project, repository.environment)]} />}
              </ul>
            )}
          </Loaded>
        </Card>
        {managesAccess && <Bindings project={project} />}
        <Card title="Deletion" actions={<ActionButton action={deleteAction} />}>
          <p className="text-sm text-soft">Deleting the project removes its workloads, volumes and secrets. Backups are kept.</p>
        </Card>
      </div>
    </>
  );
}
