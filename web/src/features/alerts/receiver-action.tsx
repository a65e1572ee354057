import { useState } from "react";
import { optimus } from "../../api/client";
import type { Receiver, ReceiverKind } from "../../api/types";
import type { Action, ActionRequest } from "../../ui/action";
import { Checkbox, Disclosure, Field, formText, Input, optionalText, PATTERNS, Select } from "../../ui/form";
import { SeverityOptions } from "./parts";

export const RECEIVER_KINDS: Record<ReceiverKind, { label: string; placeholder: string; hint: string }> = {
  slack: { label: "Slack", placeholder: "https://hooks.slack.com/services/…", hint: "An incoming webhook of Slack, Mattermost, Google Chat or Rocket.Chat." },
  discord: { label: "Discord", placeholder: "https://discord.com/api/webhooks/…", hint: "A channel's webhook URL." },
  email: { label: "E-mail", placeholder: "smtp://USER:PASSWORD@HOST", hint: "Use smtp:// for STARTTLS or smtps:// for implicit TLS." },
  webhook: { label: "Webhook", placeholder: "https://example.com/alerts", hint: "Receives the alerts as JSON." },
  alertmanager: { label: "Alertmanager", placeholder: "http://alertmanager:9093", hint: "The base URL, with any credentials for basic authentication." },
  heartbeat: { label: "Heartbeat", placeholder: "https://hc-ping.com/…", hint: "A service that alerts you when the requests stop because the cluster is down." },
};

export const receiverPath = (name: string) => `/v1/notification-receivers/${encodeURIComponent(name)}`;

const ANNOUNCEMENTS = [
  ["deploys", "Successful deploys"],
  ["errors", "New errors"],
] as const;

const GRID = "grid grid-cols-1 gap-4 sm:grid-cols-2";

function RouteFields({ route }: Partial<Receiver["settings"]>) {
  return (
    <>
      <Field label="Minimum severity">
        <Select name="min_severity" defaultValue={route?.min_severity ?? "warning"}>
          <SeverityOptions />
        </Select>
      </Field>
      <div>
        <div className={GRID}>
          <Field label="Projects (optional)">
            <Input name="projects" placeholder="All projects" defaultValue={route?.projects?.join(", ")} />
          </Field>
          <Field label="Environments (optional)">
            <Input name="environments" placeholder="All environments" defaultValue={route?.environments?.join(", ")} />
          </Field>
        </div>
        <p className="mt-1.5 text-xs text-soft">Separate names with commas. With either field, the receiver gets no alerts about nodes.</p>
      </div>
    </>
  );
}

function ReceiverFields({ receiver }: { receiver?: Receiver }) {
  const settings = receiver?.settings;
  const [kind, setKind] = useState(settings?.kind ?? "slack");
  const { placeholder, hint } = RECEIVER_KINDS[kind];
  return (
    <>
      <div className={GRID}>
        <Field label="Name">
          <Input name="name" required readOnly={!!receiver} defaultValue={receiver?.name} pattern={PATTERNS.name} title="Lowercase letters, digits and hyphens" />
        </Field>
        <Field label="Kind">
          <Select name="kind" value={kind} onChange={({ target }) => setKind(target.value as ReceiverKind)}>
            {Object.entries(RECEIVER_KINDS).map(([value, { label }]) => (
              <option key={value} value={value}>
                {label}
              </option>
            ))}
          </Select>
        </Field>
      </div>
      <Field label="URL" hint={`${hint} ${receiver ? `The URL is secret, so enter it again in full. The current host is ${receiver.host}.` : "The URL is stored as a secret."}`}>
        <Input name="url" type="password" required placeholder={placeholder} />
      </Field>
      {kind === "email" && (
        <div className={GRID}>
          <Field label="From">
            <Input name="from" required defaultValue={settings?.from ?? ""} placeholder="optimus@example.com" />
          </Field>
          <Field label="To" hint="Separate addresses with commas.">
            <Input name="to" required defaultValue={settings?.to?.join(", ")} placeholder="ops@example.com" />
          </Field>
        </div>
      )}
      {kind === "webhook" && (
        <Field label="Signing secret (optional)" hint={`Leave empty to send unsigned requests.${receiver ? " An earlier secret is not kept." : ""}`}>
          <Input name="secret" type="password" />
        </Field>
      )}
      {kind === "heartbeat" ? (
        <Field label="Interval (optional)">
          <Input name="interval" defaultValue={settings?.interval ?? ""} placeholder="1m" pattern={PATTERNS.duration} />
        </Field>
      ) : (
        <>
          <RouteFields route={settings?.route} />
          <fieldset className="space-y-2">
            <legend className="mb-1.5 text-sm font-medium">Also send</legend>
            {kind !== "alertmanager" && ANNOUNCEMENTS.map(([topic, label]) => <Checkbox key={topic} name="announce" value={topic} defaultChecked={receiver?.topics?.announce?.includes(topic)} label={label} />)}
            <Checkbox name="previews" defaultChecked={!!receiver && !receiver.topics?.skip_previews} label="Messages about previews of pull requests" />
          </fieldset>
          <Disclosure summary="Advanced settings">
            <Checkbox name="include_logs" defaultChecked={settings?.include_logs} label="Include log text" hint="Adds text from workloads, such as the last log line, which may contain sensitive data." />
            {kind !== "alertmanager" && (
              <Field label="Group wait (optional)" hint="How long related alerts are collected into one notification. At most 10m.">
                <Input name="group_wait" defaultValue={settings?.group_wait ?? ""} placeholder="30s" pattern={PATTERNS.duration} />
              </Field>
            )}
            <Field label="Console URL (optional)" hint="For links. The default is the API domain, or else the leader's API address.">
              <Input name="console_url" defaultValue={settings?.console_url ?? ""} placeholder={location.origin} />
            </Field>
          </Disclosure>
        </>
      )}
    </>
  );
}

/** The form has only the fields of the selected kind, so the request has no setting that the kind rejects. */
function setRequest(form: FormData): ActionRequest {
  const [name = "NAME", url, secret, kind, min_severity, from, interval, group_wait, console_url] = ["name", "url", "secret", "kind", "min_severity", "from", "interval", "group_wait", "console_url"].map((field) => optionalText(form, field));
  const list = (field: string) => formText(form, field).split(",").map((item) => item.trim()).filter(Boolean);
  const [projects, environments, to] = [list("projects"), list("environments"), list("to")];
  const repeat = (flag: string, items: string[]) => items.flatMap((item) => [flag, item]);
  const options = Object.entries({ "--kind": kind, "--min-severity": min_severity, "--from": from, "--interval": interval, "--group-wait": group_wait, "--console-url": console_url });
  const include_logs = form.has("include_logs") || undefined;
  const announce = form.getAll("announce").map(String);
  const topics = kind === "heartbeat" ? undefined : { announce, skip_previews: !form.has("previews") };
  const cli = optimus("notifications", "add", name, ...options, ...repeat("--to", to), ...repeat("--project", projects), ...repeat("--env", environments), ...repeat("--announce", announce), form.has("previews") && "--previews", include_logs && "--include-logs", secret && "--sign");
  const settings = { kind, route: { projects, environments, min_severity }, from, to, interval, group_wait, console_url, include_logs };
  return { method: "PUT", path: receiverPath(name), body: { url, secret, settings, topics }, cli, secret: true };
}

/** Edits a receiver, or adds one if none is given. */
export const receiverAction = (receiver?: Receiver): Action => ({
  label: receiver ? "Edit receiver" : "Add receiver",
  title: receiver ? `Edit receiver ${receiver.name}` : "Add receiver",
  submitLabel: "Save receiver",
  icon: receiver ? "edit" : "plus",
  needs: ["webhooks"],
  dialog: <ReceiverFields receiver={receiver} />,
  request: setRequest,
  success: "Receiver saved.",
});
