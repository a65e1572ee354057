/** Reports a running build that has earlier values of its variables, as after a rollback of only the code. */
import type { Key, Workload } from "../../api/types";
import { ActionButton } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { ChangePreview, settingsAction } from "./form";
import { isEmpty, type Settings } from "./settings";
import { rebuildChange } from "./variables";

const rebuildAction = (workload: Key, stale: string[]) =>
  settingsAction(workload, { label: "Rebuild", submitLabel: "Rebuild and deploy", icon: "restart" }, (edit) => (
    <>
      <p>This will build the running code with the current variables, and deploy it.</p>
      <ChangePreview edit={edit} change={rebuildChange(edit.base.values, stale)} />
    </>
  ));

export function StaleBuild({ workload, settings }: { workload: Workload; settings: Settings }) {
  const stale = settings.stale_build_variables ?? [];
  const canRebuild = !isEmpty(rebuildChange(settings.values, stale));
  const action = { ...rebuildAction(workload, stale), hidden: !canRebuild, disabledReason: settings.held && "Another deployment is waiting" };
  if (stale.length === 0) return null;
  return (
    <Banner tone="warn" title={`The running build has earlier values of ${stale.join(", ")}`} actions={<ActionButton action={action} />}>
      {canRebuild ? "Rebuild to compile in the values below." : "These variables are no longer set. Deploy the source to build without them."}
    </Banner>
  );
}
