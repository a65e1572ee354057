import type { PipelineRun, Repository } from "../../api/types";
import { count, humane, person } from "../../lib/format";
import { type Action, ActionButton, ActionMenu } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card, DescriptionList } from "../../ui/card";
import { CodeBlock } from "../../ui/code";
import { ConfirmName, Disclosure } from "../../ui/form";
import { Time } from "../../ui/time";
import { EnvironmentTag } from "../workloads/links";
import { connectAction } from "./connect-action";
import { HOSTS } from "./connect-fields";
import { disconnectRequest } from "./connect-request";
import { startAction } from "./run-actions";
import { sharedVariablesAction } from "./variables-action";

const disconnectAction = ({ project }: Repository): Action => ({
  label: "Disconnect repository",
  title: `Disconnect the repository of ${project}`,
  icon: "trash",
  danger: true,
  needs: ["deploy", { project }],
  dialog: (
    <>
      <p>This will cancel the runs of {project}, and remove its run history and preview environments. Other deployed workloads will keep running.</p>
      <ConfirmName name={project} />
    </>
  ),
  request: () => disconnectRequest(project),
  success: "Repository disconnected.",
});

/** Warns that the git host cannot be polled or does not accept commit statuses. */
export function RepositoryFailures({ repository: { project, poll_failure, report_failure, comment_failure } }: { repository: Repository }) {
  const failures = [
    { title: `Cannot poll the repository of ${project}`, failure: poll_failure },
    { title: `Cannot send the commit statuses of ${project}`, failure: report_failure },
    { title: `Cannot comment on the pull requests of ${project}`, failure: comment_failure },
  ];
  return failures.map(
    ({ title, failure }) =>
      failure && (
        <Banner key={title} tone="warn" title={title}>
          <bdi>{failure.error}</bdi>{" "}
          <span className="text-soft">
            (started <Time at={failure.since} />)
          </span>
        </Banner>
      ),
  );
}

function triggers({ host, webhook_registered, poll_interval }: Repository) {
  const webhook = host !== "git" && (webhook_registered ? "Webhook" : "Webhook (manual setup)");
  return [webhook, poll_interval && `Polling every ${humane(poll_interval)}`].filter(Boolean).join(" · ");
}

export function RepositoryCard({ repository, title = repository.project, onStarted }: { repository: Repository; title?: string; onStarted: (run: PipelineRun) => void }) {
  const { project, url, host, directory, default_branch, environment, environments, identity, role, has_token, deploy_key, previews, connected_by, changed_at } = repository;
  const actions = (
    <>
      <ActionButton action={connectAction(project, repository)} size="sm" />
      <ActionMenu label={`Actions for ${project}`} actions={[startAction([repository], onStarted), sharedVariablesAction(project), disconnectAction(repository)]} button={{ variant: "ghost", size: "sm" }} />
    </>
  );
  return (
    <Card title={title} description={<span className="wrap-anywhere">{url}</span>} actions={actions}>
      <div className="space-y-4">
        <RepositoryFailures repository={repository} />
        <DescriptionList
          inline
          items={[
            ["Host", HOSTS[host]],
            ["Default branch", <bdi key="branch">{default_branch}</bdi>],
            ["Directory", directory],
            ["Default environment", <EnvironmentTag key="environment" name={environment} />],
            ["Allowed environments", environments?.join(", ") || "All"],
            ["Deploy access", repository.deploy_access?.map((line) => <div key={line}>{line}</div>)],
            ["Untrusted authors", repository.untrusted_authors?.join(", ")],
            ["Triggers", triggers(repository)],
            ["Credentials", [repository.git_host ? `Stored token ${repository.git_host}` : has_token && "Access token", deploy_key && "Deploy key"].filter(Boolean).join(" · ") || "None"],
            ["Identity", <span key="identity">{identity} <Tag>{role}</Tag></span>],
            ["Previews", previews.enabled ? `Up to ${count(previews.max ?? 0, "preview", "previews")}, expiring after ${humane(previews.expiry ?? "")}${previews.require_login ? ", login required" : ", public"}` : "Disabled"],
            ["Updated", <span key="updated"><Time at={changed_at} /> by {person(connected_by)}</span>],
          ]}
        />
        {deploy_key && (
          <Disclosure summary="Public deploy key">
            <CodeBlock label="deploy key">{deploy_key}</CodeBlock>
          </Disclosure>
        )}
      </div>
    </Card>
  );
}
