import { useState } from "react";
import { optimus } from "../../api/client";
import type { Alert, AlertRule, AlertScope, Page, SilenceRequest } from "../../api/types";
import type { Scope } from "../../app/scope";
import type { Action } from "../../ui/action";
import { Field, formText, Input, optionalText, PATTERNS, Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import { alertScope, nodeName } from "./alerts";
import { scopeFlags } from "./rules";
import { changeNeeds, NameOptions, PAGE_MAX, ScopeFields } from "./scope-fields";

type Matchers = Pick<SilenceRequest, "rule" | "scope" | "node">;

export const alertPath = (id: string) => `/v1/alerts/${encodeURIComponent(id)}`;

export const acknowledgeAction = (alert: Alert): Action => ({
  label: "Acknowledge alert",
  title: `Acknowledge ${alert.rule} on ${alert.subject}`,
  icon: "check",
  hidden: alert.state === "resolved" || !!alert.acknowledged,
  needs: changeNeeds(alertScope(alert)),
  request: () => ({ path: `${alertPath(alert.id)}:acknowledge`, cli: optimus("alerts", "ack", alert.id) }),
  success: "Alert acknowledged.",
});

function DurationFields() {
  return (
    <>
      <Field label="Duration" hint="Such as 30m, 4h or 7d. At most 30d.">
        <Input name="for" required defaultValue="1h" pattern={PATTERNS.duration} />
      </Field>
      <Field label="Comment (optional)">
        <Input name="comment" maxLength={255} />
      </Field>
    </>
  );
}

function silenceRequest(form: FormData, { rule, scope, node }: Matchers) {
  const body = { rule, scope, node, for: formText(form, "for"), comment: optionalText(form, "comment") };
  const flags = [!rule && !scope && !node && "--all", ...scopeFlags(scope ?? {})];
  return { path: "/v1/silences", body, cli: optimus("alerts", "silence", ...flags, ["--rule", rule], ["--node", node], ["--for", body.for], ["--comment", body.comment]) };
}

/** Silences fixed matchers, which `what` describes. */
const silenceAction = (label: string, what: string, matchers: Matchers): Action => ({
  label,
  title: `Silence ${what}`,
  icon: "pause",
  needs: changeNeeds(matchers.scope ?? { nodes: true }),
  dialog: (
    <>
      <p>This will suppress notifications for {what}. Silenced alerts stay listed.</p>
      <DurationFields />
    </>
  ),
  request: (form) => silenceRequest(form, matchers),
  success: "Silence created.",
});

export const silenceAlertAction = (alert: Alert): Action => ({
  ...silenceAction("Silence alert", `${alert.rule} on ${alert.subject}`, { rule: alert.rule, scope: alertScope(alert), node: nodeName(alert.subject) }),
  hidden: alert.state === "resolved",
});

export const silenceNodeAction = (node: string) => silenceAction("Silence node", `node ${node} and the alerts that its failure causes`, { node });

function MatcherFields({ initial }: { initial: AlertScope }) {
  const [scope, setScope] = useState(initial);
  const rules = useGet<Page<AlertRule>>("/v1/alert-rules", { project: scope.project, environment: scope.environment, page_size: PAGE_MAX, fields: "name" }).data?.items;
  return (
    <div className="grid grid-cols-1 gap-4 sm:grid-cols-2">
      <ScopeFields scope={scope} onChange={setScope} everything="The whole cluster" />
      <input type="hidden" name="scope" value={scope.nodes || scope.project ? JSON.stringify(scope) : ""} />
      {!scope.project && (
        <Field label="Node (optional)">
          <Input name="node" placeholder="All nodes" />
        </Field>
      )}
      <Field label="Rule">
        <Select name="rule">
          <option value="">All rules</option>
          <NameOptions names={rules?.map(({ name }) => name)} />
        </Select>
      </Field>
    </div>
  );
}

export function createSilenceAction(selected: Scope): Action {
  const initial = selected.project ? selected : {};
  return {
    label: "Create silence",
    icon: "plus",
    needs: changeNeeds(initial),
    dialog: (
      <>
        <p>This will suppress notifications for every alert that matches all of these fields.</p>
        <MatcherFields initial={initial} />
        <DurationFields />
      </>
    ),
    request: (form) => {
      const scope = optionalText(form, "scope");
      return silenceRequest(form, { rule: optionalText(form, "rule"), node: optionalText(form, "node"), scope: scope ? (JSON.parse(scope) as AlertScope) : undefined });
    },
    success: "Silence created.",
  };
}
