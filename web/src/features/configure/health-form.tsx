import { Field, Input, Select } from "../../ui/form";
import { ChangePreview, FieldRow, type FormProps } from "./form";
import { CHECKS, type CheckType, healthDraft, healthValue } from "./health";
import { changeTo } from "./settings";
import { useDraft } from "./use-settings";

const PATH = { name: "path", label: "Path", hint: "Must return a status from 200 to 399." } as const;
const TARGETS = {
  http: PATH,
  https: PATH,
  grpc: { name: "service", label: "gRPC service", hint: "Leave empty to check the whole server." },
  command: { name: "command", label: "Command", hint: "Runs in the replica, and must exit with code 0." },
  automatic: undefined,
  tcp: undefined,
  none: undefined,
} as const;
const TIMING = [
  ["interval", "Interval", "2s"],
  ["timeout", "Timeout", "1s"],
  ["grace", "Grace period", "10s"],
  ["failures", "Failure threshold", "3"],
] as const;

/** The choices that have no settings. */
const HINTS: Partial<Record<CheckType, string>> = {
  automatic: "A web service will count as ready once it answers a request, and any other service once its port is open.",
  none: "A replica will count as ready while its process runs.",
};

export function HealthForm({ edit }: FormProps) {
  const { health } = edit.base.values;
  const initial = healthDraft(health);
  const { draft, bind } = useDraft(initial);
  const target = TARGETS[draft.type];
  const complete = draft.type !== "command" || draft.command.trim();
  return (
    <>
      <FieldRow>
        <Field label="Check" hint={HINTS[draft.type] ?? "Only replicas that pass the check receive traffic."}>
          <Select {...bind("type")}>
            {Object.entries(CHECKS).map(([value, label]) => (
              <option key={value} value={value}>
                {label}
              </option>
            ))}
          </Select>
        </Field>
        {target && (
          <Field label={target.label} hint={target.hint}>
            <Input {...bind(target.name)} className="font-mono" />
          </Field>
        )}
      </FieldRow>
      {!(draft.type in HINTS) && (
        <div className="grid grid-cols-2 gap-3 sm:grid-cols-4">
          {TIMING.map(([name, label, fallback]) => (
            <Field key={name} label={label}>
              <Input placeholder={fallback} {...bind(name)} />
            </Field>
          ))}
        </div>
      )}
      <ChangePreview edit={edit} change={complete ? changeTo({ health: healthValue(health, initial) }, { health: healthValue(health, draft) }) : undefined} />
    </>
  );
}
