import { optimus } from "../../api/client";
import type { Page, TemplateSource } from "../../api/types";
import type { Action } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Field, Input, optionalText } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";
import { NAME_INPUT } from "../new/source-form";

/** The end of a fetch is not an event. */
const POLL_MS = 2000;

const sourcePath = (name: string) => `/v1/template-sources/${encodeURIComponent(name)}`;

export const addSourceAction = (): Action => ({
  label: "Add source",
  title: "Add template source",
  icon: "plus",
  needs: ["admin"],
  dialog: (
    <>
      <p>Every user who may deploy can then install the repository's templates. Add only repositories that you trust.</p>
      <Field label="Name">
        <Input name="name" {...NAME_INPUT} />
      </Field>
      <Field label="Repository URL" hint="The HTTPS clone URL of a public repository in Coolify's or Dokploy's layout.">
        <Input name="url" type="url" required placeholder="https://github.com/Dokploy/templates.git" />
      </Field>
      <Field label="Branch (optional)">
        <Input name="branch" />
      </Field>
    </>
  ),
  request: (form) => {
    const [name = "NAME", url = "URL", branch] = ["name", "url", "branch"].map((field) => optionalText(form, field));
    return { path: sourcePath(name), body: { url, branch }, cli: optimus("template", "source", "add", name, url, ["--branch", branch]) };
  },
  success: "Fetching the templates.",
});

const CATALOGUES = [
  { name: "coolify", title: "Coolify", url: "https://github.com/coollabsio/coolify.git" },
  { name: "dokploy", title: "Dokploy", url: "https://github.com/Dokploy/templates.git" },
];

/** Offers the public catalogues that the cluster has not fetched yet. */
export const catalogueActions = (sources: TemplateSource[]): Action[] =>
  CATALOGUES.filter(({ name, url }) => !sources.some((source) => (source.name === name || source.url === url) && (source.fetching || source.templates > 0))).map(({ name, title, url }) => ({
    label: `Add ${title}'s templates`,
    icon: "plus",
    needs: ["admin"],
    request: () => ({ path: sourcePath(name), body: { url }, cli: optimus("template", "source", "add", name, url) }),
    success: `Fetching ${title}'s templates.`,
  }));

export const useTemplateSources = () => useGet<Page<TemplateSource>>("/v1/template-sources", {}, POLL_MS);

const updateAction = ({ name, url, branch }: TemplateSource): Action => ({
  label: "Update templates",
  icon: "restart",
  needs: ["admin"],
  request: () => ({ path: sourcePath(name), body: { url, branch }, cli: optimus("template", "source", "update", name) }),
  success: `Fetching the templates of ${name}.`,
});

const removeAction = ({ name }: TemplateSource): Action => ({
  label: "Remove source",
  title: `Remove source ${name}`,
  icon: "trash",
  danger: true,
  needs: ["admin"],
  dialog: <p>Its templates will no longer be offered. Installed applications will keep running.</p>,
  request: () => ({ method: "DELETE", path: sourcePath(name), cli: optimus("template", "source", "rm", name) }),
  success: "Source removed.",
});

function Status({ source: { fetching, error } }: { source: TemplateSource }) {
  if (fetching) return <StatusBadge status="fetching" tone="busy" />;
  return (
    <>
      <StatusBadge status={error ? "failed" : "fetched"} tone={error ? "bad" : "good"} />
      {error && <span className="block text-xs text-bad wrap-anywhere">{error}</span>}
    </>
  );
}

const COLUMNS: Column<TemplateSource>[] = [
  { header: "Name", cell: ({ name }) => <span className="font-medium">{name}</span> },
  { header: "Status", cell: (source) => <Status source={source} /> },
  { header: "Templates", showFrom: "md", cell: ({ templates }) => templates },
  { header: "Last fetch", showFrom: "md", cell: ({ fetched_at }) => (fetched_at ? <Time at={fetched_at} /> : <span className="text-soft">Never</span>) },
  { header: "Repository", showFrom: "xl", width: "24rem", cell: ({ url }) => <code className="text-xs text-soft wrap-anywhere">{url}</code> },
];

export function TemplateSources() {
  return (
    <Card flush>
      <Loaded of={useTemplateSources()}>
        {({ items }) => (
          <Table
            label="Template sources"
            rows={items}
            rowKey={(source) => source.name}
            columns={COLUMNS}
            rowMenu={{ name: (source) => source.name, actions: (source) => [updateAction(source), removeAction(source)] }}
            empty={
              <EmptyState icon="folder" title="No template sources">
                Add a git repository of templates, and users can install its applications from the New page.
              </EmptyState>
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
