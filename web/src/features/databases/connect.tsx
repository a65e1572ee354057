/** The fields and the dialog that connect a service to a database. */
import { useState } from "react";
import type { Database, Key, Page, Workload } from "../../api/types";
import { isReserved } from "../../lib/env-file";
import { ErrorBanner } from "../../ui/banner";
import { Field, Input, Select } from "../../ui/form";
import { PreventSubmit } from "../../ui/prevent-submit";
import { useGet } from "../../ui/query";
import { ChangePreview, type FormProps, SettingsForm, settingsAction } from "../configure/form";
import { Warnings } from "../configure/preview";
import type { Values } from "../configure/settings";
import { NOT_PIPELINE_JOB } from "../pipelines/runs";
import { connectChange, ENGINES, replacementWarning } from "./databases";

const MAX_CHOICES = 500;
const VARIABLE_PATTERN = "(?!PORT$|PORT_|OPTIMUS_)[A-Za-z_]\\w*";

type Location = Pick<Key, "project" | "environment">;

/** Lists the workloads of an environment that can use a database. */
export function useClientChoices(location?: Location) {
  const query = useGet<Page<Workload>>(location && "/v1/workloads", { project: location?.project, environment: location?.environment, filter: NOT_PIPELINE_JOB, fields: "workload,spec.database.engine", page_size: MAX_CHOICES });
  const items = location && !query.isPlaceholderData ? query.data?.items : undefined;
  return { names: items?.filter(({ spec }) => !spec?.database).map(({ workload }) => workload), error: query.error };
}

interface ServiceFieldProps {
  label: string;
  /** The text of the empty option. */
  placeholder: string;
  names?: string[];
  value: string;
  onChange: (name: string) => void;
}

export function ServiceField({ label, placeholder, names, value, onChange }: ServiceFieldProps) {
  return (
    <Field label={label} hint={names?.length === 0 && "This environment has no services yet."}>
      <Select value={value} onChange={(event) => onChange(event.target.value)}>
        <option value="">{placeholder}</option>
        {names?.map((name) => (
          <option key={name}>{name}</option>
        ))}
      </Select>
    </Field>
  );
}

const isValid = (variable: string) => new RegExp(`^${VARIABLE_PATTERN}$`).test(variable);

export function VariableField({ values, database, value, onChange }: { values: Values; database: string; value: string; onChange: (name: string) => void }) {
  const warning = replacementWarning(values, value, database);
  const error = value && !isValid(value) && (isReserved(value) ? `${value} is set by Optimus.` : "Use letters, digits and _, and do not start with a digit.");
  return (
    <>
      <Field label="Variable" hint="The service will receive the database's URL in this variable." error={error}>
        <Input required pattern={VARIABLE_PATTERN} value={value} onChange={(event) => onChange(event.target.value.trim())} className="font-mono" />
      </Field>
      <Warnings warnings={warning ? [warning] : []} />
    </>
  );
}

type Target = Key & Pick<Database, "engine">;

function VariableForm({ edit, database: { workload: name, engine } }: FormProps & { database: Target }) {
  const [variable, setVariable] = useState(ENGINES[engine].variable);
  const { values } = edit.base;
  return (
    <>
      <VariableField values={values} database={name} value={variable} onChange={setVariable} />
      <ChangePreview edit={edit} change={isValid(variable) ? connectChange(values, variable, name) : undefined} />
    </>
  );
}

function ConnectForm({ database }: { database: Target }) {
  const { project, environment } = database;
  const { names, error } = useClientChoices(database);
  const [workload, setWorkload] = useState("");
  return (
    <>
      <ServiceField label="Service" placeholder="Select a service" names={names} value={workload} onChange={setWorkload} />
      {error && <ErrorBanner error={error} />}
      {workload ? <SettingsForm key={workload} workload={{ project, environment, workload }} render={(edit) => <VariableForm edit={edit} database={database} />} /> : <PreventSubmit reason="Select a service first" />}
    </>
  );
}

/** The form chooses the workload that changes, so it replaces the dialog that would edit the database. */
export const connectAction = (database: Target) => ({ ...settingsAction(database, { label: "Connect service", icon: "link" }, () => null), dialog: <ConnectForm database={database} /> });
