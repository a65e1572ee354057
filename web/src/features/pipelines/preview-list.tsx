import { Link } from "@tanstack/react-router";
import type { Preview } from "../../api/types";
import { useScope } from "../../app/scope";
import { StatusBadge, Tag } from "../../ui/badge";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Time } from "../../ui/time";
import { List } from "../../ui/virtual-list";
import { ScopeLabel, scopeText } from "../workloads/links";
import { AppLink } from "./parts";
import { runLink } from "./runs";

const lastRunLink = ({ project, run }: Preview) => runLink({ project, number: run });

function PreviewUrl({ preview: { removing, url } }: { preview: Preview }) {
  if (removing) return <StatusBadge status="removing" tone="warn" title={removing} />;
  return url ? <AppLink url={url} /> : <span className="text-soft">No URL</span>;
}

const COLUMNS: Column<Preview>[] = [
  {
    header: "Pull request",
    cell: (preview) => (
      <>
        {preview.pull_request.fork && <Tag tone="warn">Fork</Tag>}{" "}
        <Link {...lastRunLink(preview)} className="name-link">
          #{preview.pull_request.number} <bdi className="ml-1 font-normal">{preview.pull_request.title}</bdi>
        </Link>
      </>
    ),
  },
  { header: "URL", cell: (preview) => <PreviewUrl preview={preview} /> },
  { header: "Environment", showFrom: "md", width: "9.5rem", cell: (preview) => <ScopeLabel scope={preview} /> },
  { header: "Branch", showFrom: "xl", width: "9rem", cell: ({ pull_request }) => <bdi>{pull_request.branch}</bdi> },
  { header: "Author", showFrom: "xl", width: "8rem", cell: ({ pull_request }) => <bdi>{pull_request.author}</bdi> },
  { header: "Expires", showFrom: "md", align: "right", width: "6.5rem", cell: ({ expires_at }) => <Time at={expires_at} /> },
];

export function PreviewList() {
  const { project } = useScope();
  return (
    <Card flush>
      <List<Preview>
        label="Previews"
        path="/v1/previews"
        query={{ project }}
        rowKey={scopeText}
        columns={COLUMNS}
        rowMenu={{
          name: scopeText,
          actions: (preview) => [
            { label: "View last run", icon: "pipelines", link: lastRunLink(preview) },
            { label: "View services", icon: "services", link: { to: "/services", search: { project: preview.project, environment: preview.environment } } },
          ],
        }}
        empty={
          <EmptyState icon="environments" title="No previews">
            When previews are enabled in a repository's connection, each pull request gets its own environment and URL. Closing the pull request removes the environment.
          </EmptyState>
        }
      />
    </Card>
  );
}
