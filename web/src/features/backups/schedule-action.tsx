/** The schedule editor. It overrides the `backup` field, and adds a volume to a workload that has nothing to back up. */
import type { Key } from "../../api/types";
import type { Scope } from "../../app/scope";
import { ChangePreview, confirmAction, type FormProps, settingsAction } from "../configure/form";
import { Warnings } from "../configure/preview";
import { useDraft } from "../configure/use-settings";
import { useNewVolume } from "../configure/volumes";
import { applyDraft, draftOf, uncoveredMounts } from "./policy";
import { DestinationFields, RetentionFields, ScheduleFields } from "./schedule-fields";

function ScheduleForm({ edit }: FormProps) {
  const { container, engine, volumes: mounted } = edit.base.values;
  const backup = edit.base.values.backup || undefined;
  const { draft, update } = useDraft(draftOf(backup, edit.base.backup_in_force));
  const { fields, volumes } = useNewVolume(edit);
  const needsVolume = !backup && !mounted?.length && !engine;
  const set = { backup: applyDraft(backup, draft) };
  return (
    <>
      <Warnings warnings={uncoveredMounts(container?.mounts, backup).map((mount) => `Backups will not contain the container mount \`${mount}\`. Move its data to a volume.`)} />
      {needsVolume && (
        <fieldset className="min-w-0 space-y-3 border-b border-line pb-4">
          <legend className="mb-0! font-semibold">Volume</legend>
          <p className="text-sm text-soft">{edit.workload.workload} has no volume yet. Backups will contain only the files that it writes to this one.</p>
          {fields}
        </fieldset>
      )}
      {/* Any other policy gets the default schedule if it has none. */}
      <ScheduleFields draft={draft} onChange={update} policy={backup} needsSchedule={!!engine || backup?.consistency !== "stopped"} />
      <RetentionFields draft={draft} onChange={update} />
      <DestinationFields draft={draft} onChange={update} />
      <ChangePreview edit={edit} change={needsVolume ? volumes && { set: { volumes, ...set } } : { set }} />
    </>
  );
}

/** Edits a workload's backup settings, or creates them if `exists` is false. */
export const scheduleAction = (target: Key | Scope, exists = false) =>
  settingsAction(target, { title: "Backup schedule", ...(exists ? { label: "Edit schedule", icon: "edit" } : { label: "Schedule backups", icon: "backups" }) }, (edit) => <ScheduleForm edit={edit} />);

export const turnOffBackupsAction = (workload: Key) =>
  confirmAction(workload, { label: "Turn off backups", icon: "trash", danger: true }, `${workload.workload} will no longer be backed up. Its existing backups will be kept.`, { set: { backup: false } });
