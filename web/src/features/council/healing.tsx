/** The self-healing policy of each environment. */
import { optimus } from "../../api/client";
import type { Environment, HealingPolicy } from "../../api/types";
import { useScope } from "../../app/scope";
import { statusLabel } from "../../lib/phases";
import { type Action, ActionButton } from "../../ui/action";
import { Tag } from "../../ui/badge";
import { Banner } from "../../ui/banner";
import { Card } from "../../ui/card";
import type { Column } from "../../ui/columns";
import { EmptyState } from "../../ui/empty-state";
import { Field, formText, Input, PATTERNS, Select } from "../../ui/form";
import { useGet } from "../../ui/query";
import { List } from "../../ui/virtual-list";
import { environmentPath } from "../environments/actions";

const KINDS = [
  { kind: "roll_back", label: "Roll back", hint: "When a new release is failing." },
  { kind: "raise_memory", label: "Raise memory", hint: "When replicas run out of memory." },
  { kind: "raise_cpu", label: "Raise CPU", hint: "When replicas are throttled." },
  { kind: "lower_limits", label: "Lower limits", hint: "When limits are twice the right size." },
] as const;
const MODES = ["off", "suggest", "auto"] as const;

const fullName = ({ project, name }: Environment) => `${project}/${name}`;
const policyPath = ({ project, name }: Environment) => `${environmentPath(project, name)}/healing`;
/** The cells of a row share one request, and only visible rows send it. */
const usePolicy = (environment: Environment) => useGet<HealingPolicy>(policyPath(environment));

function editPolicyAction(environment: Environment, policy?: HealingPolicy): Action {
  const { project, name, rules } = environment;
  return {
    label: "Edit policy",
    submitLabel: "Save policy",
    title: `Self-healing in ${fullName(environment)}`,
    needs: ["environments:admin", { project, environment: name }],
    disabledReason: !policy && "The policy is not loaded",
    dialog: (
      <>
        <p>With Suggest, a user applies the recommendation. With Auto, the Council will apply it, and undo it if the predicted outcome fails.</p>
        {rules.protected && <Banner tone="warn">This environment is protected, so nothing will be applied automatically.</Banner>}
        <div className="grid grid-cols-1 gap-4 sm:grid-cols-2">
          {KINDS.map(({ kind, label, hint }) => (
            <Field key={kind} label={label} hint={hint}>
              <Select name={kind} defaultValue={policy?.modes[kind] ?? "suggest"}>
                {MODES.map((mode) => (
                  <option key={mode} value={mode}>
                    {statusLabel(mode)}
                  </option>
                ))}
              </Select>
            </Field>
          ))}
        </div>
        <Field label="Watch time" hint="The time for which the outcome of an action is measured, such as 30m. At most 7d.">
          <Input name="watch" required pattern={PATTERNS.duration} defaultValue={policy?.watch} />
        </Field>
      </>
    ),
    request: (form) => {
      const [modes, watch] = [KINDS.map(({ kind }) => [kind, formText(form, kind)] as const), formText(form, "watch")];
      const settings = modes.map(([kind, mode]) => `${kind.replace("_", "-")}=${mode}`);
      return { path: `${policyPath(environment)}:set`, body: { modes: Object.fromEntries(modes), watch }, cli: optimus("council", "policy", ["--project", project], ["--env", name], ...settings, ["--watch", watch]) };
    },
    success: "Self-healing policy saved.",
  };
}

function Name({ environment }: { environment: Environment }) {
  const { data } = usePolicy(environment);
  const automatic = KINDS.filter(({ kind }) => data?.modes[kind] === "auto").map(({ label }) => label);
  return (
    <>
      <span className="font-medium">{fullName(environment)}</span> {environment.rules.protected && <Tag>Protected</Tag>} {environment.frozen && <Tag tone="warn">Frozen</Tag>}
      {data && <span className="block truncate text-xs text-soft xl:hidden">{automatic.length > 0 ? `Auto: ${automatic.join(", ")}` : "No automatic actions"}</span>}
    </>
  );
}

function Mode({ environment, kind }: { environment: Environment; kind: (typeof KINDS)[number]["kind"] }) {
  const { data, isError } = usePolicy(environment);
  const mode = data?.modes[kind];
  if (mode === "auto") return <Tag tone="accent">Auto</Tag>;
  return <span className={mode === "suggest" ? undefined : "text-soft"}>{mode ? statusLabel(mode) : isError ? "Unavailable" : "–"}</span>;
}

function EditButton({ environment }: { environment: Environment }) {
  return <ActionButton action={editPolicyAction(environment, usePolicy(environment).data)} size="sm" />;
}

const COLUMNS: Column<Environment>[] = [
  { header: "Environment", cell: (row) => <Name environment={row} /> },
  ...KINDS.map(({ kind, label }): Column<Environment> => ({ header: label, showFrom: "xl", width: "8rem", cell: (row) => <Mode environment={row} kind={kind} /> })),
  { header: "Actions", hideHeader: true, align: "right", width: "7.5rem", cell: (row) => <EditButton environment={row} /> },
];

export function Healing() {
  return (
    <Card title="Self-healing policies" description="Automatic actions are rate-limited and audited. None is taken against a veto, or in a frozen or protected environment." flush>
      <List<Environment>
        label="Self-healing policies"
        path="/v1/envs"
        query={{ ...useScope(), fields: "project,name,rules,frozen.code" }}
        rowKey={fullName}
        columns={COLUMNS}
        empty={<EmptyState icon="environments" title="No environments yet">The first deployment to an environment creates it.</EmptyState>}
      />
    </Card>
  );
}
