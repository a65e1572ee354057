import { optimus } from "../../api/client";
import type { Environment } from "../../api/types";
import type { Action } from "../../ui/action";
import { Checkbox, Field, formText, Input } from "../../ui/form";

export const NAME_PATTERN = "[a-z]([a-z0-9\\-]{0,61}[a-z0-9])?";

export const environmentPath = (project: string, name: string) => `/v1/projects/${encodeURIComponent(project)}/envs/${encodeURIComponent(name)}`;

function ProtectedCheckbox({ checked }: { checked?: boolean }) {
  return <Checkbox name="protected" label="Protected" hint="Every deployment requires approval." defaultChecked={checked} />;
}

export function createEnvironmentAction(project?: string): Action {
  return {
    label: "Create environment",
    icon: "plus",
    needs: ["environments:admin", { project }],
    dialog: (
      <>
        <Field label="Project">
          <Input name="project" required defaultValue={project} pattern={NAME_PATTERN} />
        </Field>
        <Field label="Name" hint="Lowercase letters, digits and hyphens, such as staging or prod.">
          <Input name="name" required pattern={NAME_PATTERN} />
        </Field>
        <ProtectedCheckbox />
      </>
    ),
    request: (form) => {
      const [owner, name, isProtected] = [formText(form, "project"), formText(form, "name"), form.has("protected")];
      return { method: "PUT", path: environmentPath(owner, name), body: { protected: isProtected, if_revision: 0 }, cli: optimus("env", "create", `${owner}/${name}`, isProtected && "--protected") };
    },
    success: "Environment created.",
  };
}

/** Formats a timestamp for a `datetime-local` input. */
function localDateTime(at: string) {
  const date = new Date(at);
  return new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 16);
}

function loginFlags(before: Environment["rules"], { require_login, login_exempt }: { require_login: boolean; login_exempt: string[] }) {
  const paths = login_exempt.length === 0 && before.login_exempt?.length ? [""] : login_exempt;
  return [require_login ? "--require-login" : before.require_login && "--no-require-login", ...paths.map((path) => `--login-exempt=${path}`)];
}

export function editRulesAction({ project, name, rules, revision }: Environment): Action {
  return {
    label: "Edit rules",
    icon: "edit",
    title: `Edit rules of ${project}/${name}`,
    submitLabel: "Save rules",
    needs: ["environments:admin", { project, environment: name }],
    dialog: (
      <>
        <Field label="Description">
          <Input name="description" maxLength={500} defaultValue={rules.description ?? ""} />
        </Field>
        <ProtectedCheckbox checked={rules.protected} />
        <Checkbox name="require_login" label="Require login" hint="Only users who may view this environment can open its sites, whatever the project file says." defaultChecked={rules.require_login} />
        <Field label="Paths exempt from login" hint="Path prefixes such as /webhooks, separated by spaces.">
          <Input name="login_exempt" defaultValue={rules.login_exempt?.join(" ")} />
        </Field>
        <Field label="Freeze deployments until" hint="Leave empty for no freeze. Recurring freeze windows still apply.">
          <Input name="until" type="datetime-local" defaultValue={rules.frozen ? localDateTime(rules.frozen.until) : ""} />
        </Field>
        <Field label="Freeze reason">
          <Input name="reason" maxLength={500} defaultValue={rules.frozen?.why ?? ""} />
        </Field>
        <div className="grid grid-cols-1 gap-4 sm:grid-cols-2">
          <Field label="Max replicas per workload">
            <Input name="replicas" type="number" min={1} placeholder="No limit" defaultValue={rules.maximum?.copies ?? ""} />
          </Field>
          <Field label="Max CPU cores per replica">
            <Input name="cpu" type="number" min={0} step="any" placeholder="No limit" defaultValue={rules.maximum?.cpu ?? ""} />
          </Field>
        </div>
      </>
    ),
    request: (form) => {
      const text = (field: string) => formText(form, field).trim() || undefined;
      const number = (field: string) => (text(field) ? Number(text(field)) : undefined);
      const [description, why, isProtected] = [text("description") ?? "", text("reason"), form.has("protected")];
      const until = new Date(formText(form, "until")).toJSON();
      const login = { require_login: form.has("require_login"), login_exempt: text("login_exempt")?.split(/,?\s+/) ?? [] };
      const maximum = { ...rules.maximum, copies: number("replicas"), cpu: number("cpu") };
      return {
        method: "PUT",
        path: environmentPath(project, name),
        body: { ...rules, ...login, description, protected: isProtected, frozen: until ? { until, why } : undefined, maximum, if_revision: revision },
        cli: optimus("env", "set", `${project}/${name}`, isProtected ? "--protected" : "--unprotected", ["--description", description], ["--freeze-until", until], ["--reason", until && why], ["--max-replicas", maximum.copies], ["--max-cpu", maximum.cpu], ...loginFlags(rules, login)),
      };
    },
    success: `Saved the rules of ${project}/${name}.`,
  };
}

export function deleteEnvironmentAction({ project, name, workloads, secret_count }: Environment): Action {
  return {
    label: "Delete environment",
    icon: "trash",
    title: `Delete ${project}/${name}`,
    danger: true,
    hidden: workloads.length > 0,
    disabledReason: secret_count > 0 && "Delete its secrets first, with Remove stack or on the Secrets page",
    needs: ["environments:admin", { project, environment: name }],
    dialog: <p>This will delete the environment, its rules and its log history. It will revoke the roles, API key scopes and invitations of the environment, and those of the project if this is its last environment. Volumes, backups and a connected repository will stay.</p>,
    request: () => ({ method: "DELETE", path: environmentPath(project, name), cli: `optimus env rm ${project}/${name}` }),
    success: `Deleted ${project}/${name}.`,
  };
}
