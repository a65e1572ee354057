/** The stored access tokens of git hosts. An admin adds them and grants repositories to projects. */
import { optimus } from "../../api/client";
import type { GitHost, Page } from "../../api/types";
import { type Action, ActionButton, type ActionRequest } from "../../ui/action";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Input, optionalText, PATTERNS, Select } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";

export const API_HOSTS = { github: "GitHub", gitea: "Gitea or Forgejo", gitlab: "GitLab" };

export const gitHostPath = (name: string) => `/v1/git-hosts/${encodeURIComponent(name)}`;

export const useGitHosts = () => useGet<Page<GitHost>>("/v1/git-hosts");

/** Replaces the repositories that a project may read with a host's token. */
export const grantRequest = (host: string, project: string, repositories: string[]): ActionRequest => ({
  path: `${gitHostPath(host)}:grant`,
  body: { project, repositories },
  cli: optimus("repo", "token", repositories.length > 0 ? "grant" : "revoke", host, ...repositories, ["-p", project]),
});

export const saveGitHostAction = (host?: GitHost): Action => ({
  label: host ? "Replace token" : "Add git host",
  submitLabel: "Save token",
  icon: host ? "edit" : "plus",
  needs: ["admin"],
  dialog: (
    <>
      <p>The token will be stored encrypted and never shown again. A project can use it only for the repositories that an admin grants.</p>
      <Field label="Name">
        <Input name="name" required readOnly={!!host} defaultValue={host?.name} pattern={PATTERNS.name} placeholder="github" />
      </Field>
      <Field label="Host URL">
        <Input name="url" type="url" required readOnly={!!host} defaultValue={host?.url} placeholder="https://github.com" />
      </Field>
      <Field label="Type">
        <Select name="kind" defaultValue={host?.kind ?? ""}>
          <option value="">Detect automatically</option>
          {Object.entries(API_HOSTS).map(([value, label]) => (
            <option key={value} value={value}>
              {label}
            </option>
          ))}
        </Select>
      </Field>
      <Field label="Access token" hint="It must be able to read repositories, manage webhooks, and write commit statuses and pull request comments.">
        <Input name="token" type="password" required autoComplete="new-password" />
      </Field>
    </>
  ),
  request: (form) => {
    const [name, url, kind] = [formText(form, "name"), formText(form, "url"), optionalText(form, "kind")];
    const api_url = host?.api_url;
    return { path: gitHostPath(name), body: { url, kind, api_url, token: formText(form, "token").trim() }, secret: true, cli: optimus("repo", "token", "add", name, url, ["--host", kind], ["--api-url", api_url]) };
  },
  success: "Token saved.",
});

const grantAction = ({ name }: GitHost): Action => ({
  label: "Grant repositories",
  title: `Grant repositories of ${name}`,
  icon: "key",
  needs: ["admin"],
  dialog: (
    <>
      <p>Everyone who may deploy to the project will be able to build these repositories. This will replace the project's current grant.</p>
      <Field label="Project">
        <Input name="project" required pattern={PATTERNS.name} />
      </Field>
      <Field label="Repositories" hint="Such as acme/shop or acme/*, separated by spaces. Leave empty to revoke the grant.">
        <Input name="repositories" />
      </Field>
    </>
  ),
  request: (form) => grantRequest(name, formText(form, "project"), formText(form, "repositories").split(/[\s,]+/).filter(Boolean)),
  success: "Grant saved.",
});

const removeAction = ({ name }: GitHost): Action => ({
  label: "Remove git host",
  title: `Remove ${name}`,
  icon: "trash",
  danger: true,
  needs: ["admin"],
  dialog: <p>This will delete the token and its grants. Projects that use it will no longer be able to fetch private repositories.</p>,
  request: () => ({ method: "DELETE", path: gitHostPath(name), cli: optimus("repo", "token", "rm", name) }),
  success: "Git host removed.",
});

const COLUMNS: Column<GitHost>[] = [
  { header: "Name", cell: ({ name }) => <span className="font-medium">{name}</span> },
  { header: "URL", showFrom: "md", cell: ({ url }) => url },
  { header: "Grants", cell: ({ grants }) => <span className="whitespace-normal wrap-anywhere">{Object.entries(grants).map(([project, patterns]) => `${project}: ${patterns.join(", ")}`).join(" · ") || "None"}</span> },
];

export function GitHosts() {
  const empty = (
    <EmptyState icon="pipelines" title="No git hosts" action={<ActionButton action={saveGitHostAction()} />}>
      Store a token once, and then choose repositories and branches from a list.
    </EmptyState>
  );
  return (
    <Card flush>
      <Loaded of={useGitHosts()}>
        {({ items }) => <Table label="Git hosts" rows={items} rowKey={({ name }) => name} columns={COLUMNS} rowMenu={{ name: ({ name }) => name, actions: (host) => [grantAction(host), saveGitHostAction(host), removeAction(host)] }} empty={empty} />}
      </Loaded>
    </Card>
  );
}
