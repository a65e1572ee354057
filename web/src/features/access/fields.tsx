import { useState } from "react";
import type { Place } from "../../api/types";
import { Checkbox, Field, Input, optionalText } from "../../ui/form";
import { ScopeInput, useEnvironmentNames } from "../environments/name-input";
import { allPermissions, useRoles } from "./roles";

export function PasswordField({ label, name = "password", required, hint = "" }: { label: string; name?: string; required?: boolean; hint?: string }) {
  return (
    <Field label={label} hint={`At least 12 characters. ${hint}`}>
      <Input type="password" name={name} minLength={12} required={required} autoComplete="new-password" />
    </Field>
  );
}

/** An unknown name gets a warning and no error, because a role may be granted before the first deploy. */
export function ScopeFields(initial: Place) {
  const [project, setProject] = useState(initial.project ?? "");
  const [environment, setEnvironment] = useState(initial.environment ?? "");
  const known = useEnvironmentNames();
  const isUnknown = !!project && !!known && !known.next_page_token && !known.items.some((item) => item.project === project && (!environment || item.name === environment));
  return (
    <div className="grid grid-cols-1 gap-3 sm:grid-cols-2">
      <Field label="Project (optional)">
        <ScopeInput name="project" placeholder="All projects" value={project} onChange={(event) => setProject(event.target.value)} />
      </Field>
      <Field label="Environment (optional)">
        <ScopeInput within={project} name="environment" placeholder="All environments" value={environment} onChange={(event) => setEnvironment(event.target.value)} />
      </Field>
      {isUnknown && <p className="text-sm text-warn wrap-anywhere sm:col-span-2">{scopeArgument({ project, environment })} does not exist yet.</p>}
    </div>
  );
}

export const formScope = (form: FormData) => ({ project: optionalText(form, "project"), environment: optionalText(form, "environment") });

/** Formats a scope as the CLI's `--in` flag expects it. The whole cluster is an empty string. */
export const scopeArgument = ({ project, environment }: Place) => [project, environment].filter(Boolean).join("/");

export function PermissionFields({ hint }: { hint?: string }) {
  return (
    <fieldset>
      <legend className="mb-1.5 text-sm font-medium">Permissions</legend>
      <div className="columns-[9rem] rounded-md border border-line p-3 text-sm">
        {allPermissions(useRoles().data?.items).map((permission) => (
          <Checkbox key={permission} name="permission" value={permission} label={permission} />
        ))}
      </div>
      {hint && <p className="mt-1.5 text-xs text-soft">{hint}</p>}
    </fieldset>
  );
}

export const formPermissions = (form: FormData) => form.getAll("permission").map(String);
