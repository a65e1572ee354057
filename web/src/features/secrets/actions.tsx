import { optimus } from "../../api/client";
import type { Secret } from "../../api/types";
import type { Scope } from "../../app/scope";
import { is } from "../../lib/filter";
import type { Action } from "../../ui/action";
import { Checkbox, ConfirmName, Field, formText, Input, Textarea } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { ScopeInput } from "../environments/name-input";
import { type Precondition, useWriteGuard } from "./write-guard";

type SecretKey = Pick<Secret, "project" | "environment" | "name">;

export const secretAddress = ({ project, environment, name }: SecretKey) => `${project}/${environment}/${name}`;

export const secretPath = ({ project, environment, name }: SecretKey) => `/v1/projects/${encodeURIComponent(project)}/envs/${encodeURIComponent(environment)}/secrets/${encodeURIComponent(name)}`;

export function setSecretRequest(secret: SecretKey, value: string, precondition: Precondition, restart = false) {
  return { ...precondition, method: "PUT" as const, path: secretPath(secret), body: { value, restart }, cli: optimus("secret", "set", secretAddress(secret), restart && "--restart"), secret: true };
}

const setRequest = (secret: SecretKey, form: FormData, precondition: Precondition) => setSecretRequest(secret, formText(form, "value"), precondition, form.has("restart"));

function OverwriteGuard({ secret }: { secret: SecretKey }) {
  const { precondition, warning, blocked } = useWriteGuard(secret, [secret.name], is("name", secret.name));
  return (
    <>
      {blocked && <PreventSubmit reason={blocked} />}
      {warning}
      <input type="hidden" name="precondition" value={JSON.stringify(precondition(secret.name))} />
    </>
  );
}

function ValueFields() {
  return (
    <>
      <Field label="Value" hint="The value cannot be viewed after you save it.">
        <Textarea name="value" required rows={3} className="font-mono" />
      </Field>
      <Checkbox name="restart" label="Restart the workloads that use this secret" hint="Replicas will be replaced a few at a time." />
    </>
  );
}

export function addSecretAction(scope: Scope): Action {
  return {
    label: "Add secret",
    icon: "plus",
    needs: ["secrets", scope],
    dialog: (
      <>
        <div className="grid grid-cols-2 gap-3">
          <Field label="Project">
            <ScopeInput name="project" defaultValue={scope.project} required />
          </Field>
          <Field label="Environment">
            <ScopeInput within={scope.project ?? ""} name="environment" defaultValue={scope.environment} required />
          </Field>
        </div>
        <Field label="Name" hint="To change an existing secret, use Update value in its row.">
          <Input name="name" required placeholder="DATABASE_URL" className="font-mono" />
        </Field>
        <ValueFields />
      </>
    ),
    request: (form) => setRequest({ project: formText(form, "project"), environment: formText(form, "environment"), name: formText(form, "name") }, form, { createOnly: true }),
    success: "Secret saved.",
  };
}

export function updateSecretAction(secret: SecretKey): Action {
  return {
    label: "Update value",
    icon: "edit",
    title: `Update ${secretAddress(secret)}`,
    needs: ["secrets", secret],
    dialog: (
      <>
        <OverwriteGuard secret={secret} />
        <ValueFields />
      </>
    ),
    request: (form) => setRequest(secret, form, JSON.parse(formText(form, "precondition")) as Precondition),
    success: `Saved a new version of ${secret.name}.`,
  };
}

const setSecretAction = (secret: SecretKey): Action => ({ ...updateSecretAction(secret), label: `Set ${secret.name}`, icon: "key", title: `Set ${secretAddress(secret)}`, success: "Secret saved." });

/** Sets the secrets that an environment lacks, in one dialog. */
export function setSecretsAction(project: string, environment: string, names: string[]): Action {
  const [only] = names;
  if (only && names.length === 1) return setSecretAction({ project, environment, name: only });
  const entered = (form: FormData) => names.filter((name) => formText(form, `secret.${name}`) !== "");
  return {
    label: `Set ${names.length} secrets`,
    icon: "key",
    needs: ["secrets", { project, environment }],
    dialog: (
      <>
        <p>Leave a value empty to skip it. The values cannot be viewed after you save them.</p>
        {names.map((name) => (
          <Field key={name} label={name}>
            <Textarea name={`secret.${name}`} rows={1} className="font-mono" />
          </Field>
        ))}
      </>
    ),
    precheck: async (form) => {
      if (entered(form).length === 0) throw new Error("Enter at least one value.");
    },
    request: (form) => entered(form).map((name) => setSecretRequest({ project, environment, name }, formText(form, `secret.${name}`), { createOnly: true })),
    success: "Secrets saved.",
  };
}

export function deleteSecretAction(secret: Secret): Action {
  const users = [...secret.readers.map((reader) => reader.workload), ...(secret.backups ?? []).map((name) => `the backups of ${name}`)];
  return {
    label: "Delete",
    icon: "trash",
    title: `Delete ${secretAddress(secret)}`,
    danger: true,
    needs: ["secrets", secret],
    disabledReason: users.length > 0 && `In use by ${users.join(", ")}`,
    dialog: (
      <>
        <p>This will delete all versions of {secret.name}. This cannot be undone.</p>
        <ConfirmName name={secret.name} />
      </>
    ),
    request: () => ({ method: "DELETE", path: secretPath(secret), cli: optimus("secret", "rm", secretAddress(secret)) }),
    success: `Deleted ${secret.name}.`,
  };
}
