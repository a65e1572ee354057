import { optimus } from "../../api/client";
import type { Page, Webhook, WebhookTested } from "../../api/types";
import { type Action, ActionButton } from "../../ui/action";
import { StatusBadge } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import { Code, Message } from "../../ui/code";
import type { Column } from "../../ui/columns";
import { Table } from "../../ui/data-table";
import { EmptyState } from "../../ui/empty-state";
import { Checkbox, Disclosure, Field, Input, optionalText, PATTERNS, Select } from "../../ui/form";
import { Loaded, useGet } from "../../ui/query";
import { Time } from "../../ui/time";

const webhookPath = (name: string) => `/v1/webhooks/${encodeURIComponent(name)}`;

function WebhookFields({ webhook }: { webhook?: Webhook }) {
  const filterHint = (
    <>
      For example <Code>{'kind = deployment_ended AND subject = "shop/prod/*"'}</Code>. The default covers finished and waiting deployments, nodes going down or up, and failed jobs, builds and backups.
    </>
  );
  return (
    <>
      <Field label="Name">
        <Input name="name" required readOnly={!!webhook} defaultValue={webhook?.name} pattern={PATTERNS.name} />
      </Field>
      <Field label="URL" hint={webhook ? `The URL is secret, so enter it again in full. The current host is ${webhook.host}.` : "The URL is stored as a secret. For Discord, append /slack."}>
        <Input name="url" type="password" required pattern="https?://.*" placeholder="https://hooks.slack.com/services/…" />
      </Field>
      <Field label="Format" hint="Text works with Slack, Mattermost, Google Chat, Rocket.Chat and Discord.">
        <Select name="form" defaultValue={webhook?.form ?? "text"}>
          <option value="text">Text message</option>
          <option value="json">JSON event</option>
        </Select>
      </Field>
      <Checkbox name="include_logs" defaultChecked={webhook?.include_logs} label="Include log text" hint="Adds text from workloads, such as the last log line, which may contain sensitive data." />
      <Disclosure summary="Event filter and signing">
        <Field label="Event filter (optional)" hint={filterHint}>
          <Input name="filter" defaultValue={webhook?.filter} className="font-mono text-sm" />
        </Field>
        <Field label="Signing secret (optional)" hint="Leave empty to send unsigned requests.">
          <Input name="secret" type="password" />
        </Field>
      </Disclosure>
    </>
  );
}

/** Edits a webhook, or adds one if none is given. */
export const webhookAction = (webhook?: Webhook): Action => ({
  label: webhook ? "Edit webhook" : "Add webhook",
  title: webhook ? `Edit webhook ${webhook.name}` : "Add webhook",
  submitLabel: "Save webhook",
  icon: webhook ? "edit" : "plus",
  needs: ["webhooks"],
  dialog: <WebhookFields webhook={webhook} />,
  request: (fields) => {
    const [name = "NAME", url, form, filter, secret] = ["name", "url", "form", "filter", "secret"].map((field) => optionalText(fields, field));
    const include_logs = fields.has("include_logs") || undefined;
    return { method: "PUT", path: webhookPath(name), body: { url, form, filter, secret, include_logs }, cli: optimus("webhooks", "set", name, form === "text" && "--text", ["--filter", filter], include_logs && "--include-logs", secret && "--sign"), secret: true };
  },
  success: "Webhook saved.",
});

const testAction = ({ name, host }: Webhook): Action<WebhookTested> => ({
  label: "Send test event",
  title: `Test webhook ${name}`,
  icon: "play",
  needs: ["webhooks"],
  dialog: <p>This will send a test event to {host}.</p>,
  request: () => ({ path: `${webhookPath(name)}:test`, cli: optimus("webhooks", "test", name) }),
  result: ({ delivered, reason }) => (
    <Banner role="status" tone={delivered ? "good" : "bad"} title={delivered ? "Test event delivered" : "Delivery failed"}>
      {!delivered && <Message>{reason ?? "No response"}</Message>}
    </Banner>
  ),
});

const deleteAction = ({ name, host }: Webhook): Action => ({
  label: "Delete webhook",
  title: `Delete webhook ${name}`,
  icon: "trash",
  danger: true,
  needs: ["webhooks"],
  dialog: <p>This webhook will no longer send events to {host}.</p>,
  request: () => ({ method: "DELETE", path: webhookPath(name), cli: optimus("webhooks", "rm", name) }),
  success: "Webhook deleted.",
});

function LastDelivery({ webhook: { failing_since, failure_reason, last_notified_at } }: { webhook: Webhook }) {
  if (!failing_since) return last_notified_at ? <Time at={last_notified_at} /> : <span className="text-soft">Never</span>;
  return (
    <>
      Started failing <Time at={failing_since} />
      <span className="block text-xs text-bad wrap-anywhere">{failure_reason}</span>
    </>
  );
}

const COLUMNS: Column<Webhook>[] = [
  { header: "Name", cell: ({ name }) => <span className="font-medium">{name}</span> },
  { header: "Status", cell: ({ failing_since }) => <StatusBadge status={failing_since ? "failing" : "enabled"} tone={failing_since ? "bad" : "good"} /> },
  { header: "Host", showFrom: "md", cell: ({ host }) => <code className="text-xs">{host}</code> },
  { header: "Last delivery", showFrom: "md", cell: (webhook) => <LastDelivery webhook={webhook} /> },
  { header: "Event filter", showFrom: "xl", width: "24rem", cell: ({ filter }) => <code title={filter} className="line-clamp-2 text-xs text-soft wrap-anywhere">{filter}</code> },
];

export function Webhooks() {
  return (
    <Card flush>
      <Loaded of={useGet<Page<Webhook>>("/v1/webhooks", { page_size: 200 })}>
        {({ items }) => (
          <Table
            label="Webhooks"
            rows={items}
            rowKey={(webhook) => webhook.name}
            columns={COLUMNS}
            rowMenu={{ name: (webhook) => webhook.name, actions: (webhook) => [testAction(webhook), webhookAction(webhook), deleteAction(webhook)] }}
            empty={
              <EmptyState icon="bell" title="No webhooks" action={<ActionButton action={{ ...webhookAction(), label: "Add the first webhook" }} />}>
                Notify a chat channel or your own service when a deployment finishes, a node goes down or a backup fails.
              </EmptyState>
            }
          />
        )}
      </Loaded>
    </Card>
  );
}
