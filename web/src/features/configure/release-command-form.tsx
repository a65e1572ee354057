/** The form for the release command and its rehearsal. */
import { Checkbox, Field, Input } from "../../ui/form";
import { ChangePreview, type FormProps } from "./form";
import { changeTo, type ReleaseCommand } from "./settings";
import { useDraft } from "./use-settings";

const commandLine = (command?: ReleaseCommand) => [command?.run ?? []].flat().join(" ");

export function describeReleaseCommand(command?: ReleaseCommand) {
  if (!command) return ["None"];
  return [`\`${commandLine(command)}\``, command.rehearse ? "Rehearsed on a copy of the data first" : "Not rehearsed"];
}

export function ReleaseCommandForm({ edit }: FormProps) {
  const { values } = edit.base;
  const before = values.release_command;
  const { draft, update, bind } = useDraft({ run: commandLine(before), rehearse: before?.rehearse ? "yes" : "", limit: before?.lock_limit ?? "" });
  // An unchanged list of arguments keeps its quoting.
  const run = draft.run === commandLine(before) ? before?.run : draft.run.trim();
  const wanted = run ? { ...before, run, rehearse: !!draft.rehearse || undefined, lock_limit: draft.limit.trim() || undefined } : undefined;
  return (
    <>
      <Field label="Release command" hint="Runs once for each deploy, before the new replicas start. Usually a migration.">
        <Input className="font-mono" {...bind("run")} />
      </Field>
      <Checkbox label="Rehearse on a copy of the data" hint="The deploy stops if the command fails on a copy of the managed PostgreSQL, locks a table for too long, or breaks the current release." checked={!!draft.rehearse} onChange={(event) => update({ rehearse: event.target.checked ? "yes" : "" })} />
      {draft.rehearse && (
        <Field label="Longest lock">
          <Input placeholder="5s" {...bind("limit")} />
        </Field>
      )}
      <ChangePreview edit={edit} change={changeTo(values, { release_command: wanted })} />
    </>
  );
}
