/** The forms for the replica count, the limits and the image. */
import { Field, Input } from "../../ui/form";
import { SegmentedControl } from "../../ui/tabs";
import { ChangePreview, FieldRow, type FormProps } from "./form";
import { changeTo, joinRange, scalar, splitRange } from "./settings";
import { useDraft } from "./use-settings";

const MAX_REPLICAS = 10_000;
const MODES = [
  { value: "fixed", label: "Fixed count" },
  { value: "auto", label: "Autoscaling" },
];
const TARGETS = { cpu: "CPU (%)", memory: "Memory (%)", request_rate: "Requests per second", concurrency: "Concurrent requests" };

export function ReplicasForm({ edit, count }: FormProps & { count: number }) {
  const { values } = edit.base;
  const [min, max] = splitRange(values.replicas ?? count);
  const isRange = String(values.replicas).includes("..");
  const { draft, update, bind } = useDraft({ mode: isRange ? "auto" : "fixed", count: isRange ? String(count) : min, min, max: isRange ? max : String(Math.max(3, Number(min) * 2)) });
  const targets = useDraft(Object.fromEntries(Object.keys(TARGETS).map((name) => [name, String(values.autoscale?.[name] ?? "")])));
  const table = { ...values.autoscale, ...Object.fromEntries(Object.entries(targets.draft).map(([name, text]) => [name, scalar(text)])) };
  const autoscale = Object.values(table).some((value) => value !== undefined) ? table : undefined;
  const isFixed = draft.mode === "fixed";
  const wanted = isFixed ? draft.count && { replicas: Number(draft.count), autoscale: undefined } : draft.min && draft.max && { replicas: `${draft.min}..${draft.max}`, autoscale };
  const countInput = (name: "count" | "min" | "max") => <Input type="number" required min={0} max={MAX_REPLICAS} {...bind(name)} />;
  return (
    <>
      <SegmentedControl label="Scaling" options={MODES} value={draft.mode} onChange={(mode) => update({ mode })} />
      {isFixed ? (
        <Field label="Replicas">{countInput("count")}</Field>
      ) : (
        <>
          <FieldRow>
            <Field label="Minimum replicas" hint="With 0, an idle web service stops until its next request.">{countInput("min")}</Field>
            <Field label="Maximum replicas">{countInput("max")}</Field>
          </FieldRow>
          <fieldset className="min-w-0 space-y-3">
            <legend className="mb-0! font-semibold">Targets per replica</legend>
            <p className="text-sm text-soft">The target that needs the most replicas wins. Without any, the target is 70% CPU.</p>
            <FieldRow>
              {Object.entries(TARGETS).map(([name, label]) => (
                <Field key={name} label={label}>
                  <Input type="number" min={0} step="any" {...targets.bind(name)} />
                </Field>
              ))}
            </FieldRow>
          </fieldset>
        </>
      )}
      <ChangePreview edit={edit} change={wanted ? changeTo({ replicas: count, ...values }, wanted) : undefined} />
    </>
  );
}

/** A reservation that equals its limit is left blank, so that it follows a new limit. */
function bounds(range?: string | number) {
  const [reserved, limit] = splitRange(range);
  return { reserved: reserved === limit ? "" : reserved, limit };
}

export function LimitsForm({ edit }: FormProps) {
  const { values } = edit.base;
  const cpu = useDraft(bounds(values.cpu));
  const memory = useDraft(bounds(values.memory));
  // Both fields are sent, so that saving also keeps limits that only `optimus scale` has set.
  const wanted = { cpu: joinRange(cpu.draft.reserved, cpu.draft.limit), memory: joinRange(memory.draft.reserved, memory.draft.limit) };
  return (
    <>
      <FieldRow>
        <Field label="CPU limit (cores)" hint="A replica is throttled above its limit.">
          <Input required inputMode="decimal" {...cpu.bind("limit")} />
        </Field>
        <Field label="CPU reserved (cores)" hint="Set aside on the node for each replica.">
          <Input inputMode="decimal" placeholder="Same as the limit" {...cpu.bind("reserved")} />
        </Field>
      </FieldRow>
      <FieldRow>
        <Field label="Memory limit" hint="Such as 512M or 2G. A replica is killed above its limit.">
          <Input required {...memory.bind("limit")} />
        </Field>
        <Field label="Memory reserved" hint="Set aside on the node for each replica.">
          <Input placeholder="Same as the limit" {...memory.bind("reserved")} />
        </Field>
      </FieldRow>
      <ChangePreview edit={edit} change={cpu.draft.limit.trim() && memory.draft.limit.trim() ? { set: wanted } : undefined} />
    </>
  );
}

export function ImageForm({ edit }: FormProps) {
  const { values } = edit.base;
  const { draft, bind } = useDraft({ image: values.image ?? "" });
  const image = draft.image.trim();
  return (
    <>
      <Field label="Image" hint="A name with a tag or digest. The preview does not check that the image exists.">
        <Input required {...bind("image")} className="font-mono" />
      </Field>
      <ChangePreview edit={edit} change={image ? changeTo(values, { image }) : undefined} />
    </>
  );
}

export function CommandForm({ edit }: FormProps) {
  const { values } = edit.base;
  const { draft, bind } = useDraft({ run: typeof values.run === "string" ? values.run : "" });
  const run = draft.run.trim();
  return (
    <>
      <Field label="Start command" hint="It runs in a shell, so it can use variables such as $PORT.">
        <Input required {...bind("run")} className="font-mono" />
      </Field>
      <ChangePreview edit={edit} change={run ? changeTo(values, { run }) : undefined} />
    </>
  );
}
