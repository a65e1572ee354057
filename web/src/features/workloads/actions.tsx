/** The lifecycle actions of a workload, shared by page headers and row menus. */
import { address, workloadPath } from "../../api/client";
import { useDenied } from "../../api/me";
import type { Key, Workload } from "../../api/types";
import type { Action } from "../../ui/action";
import { Checkbox, ConfirmName, Field, Input } from "../../ui/form";
import { settingsPath } from "../configure/settings";
import { isProduction, workloadLink } from "./links";

type Target = Key & Pick<Workload, "phase" | "replicas_desired" | "autoscaling"> & { spec: Pick<Workload["spec"], "kind" | "database"> };

export const lifecycleRequest = (workload: Key, command: "restart" | "stop") => ({ path: `${workloadPath(workload)}:${command}`, cli: `optimus ${command} ${address(workload)}` });

export function editAction({ project, environment, workload }: Key): Action {
  return { label: "Edit configuration", icon: "edit", needs: ["deploy", { project, environment }], link: { to: "/deploy", search: { project, environment, workload } } };
}

/** Saving the count is a deploy, which a role that may only scale cannot make. */
function KeepCountField({ workload }: { workload: Key }) {
  const denied = useDenied(["deploy", workload]);
  return <Checkbox key={String(denied)} name="keep" label="Save the count in the service's settings" hint={denied || "Otherwise a deploy that sets a count will replace it."} defaultChecked={!denied} disabled={!!denied} />;
}

/** Sets the replica count. The API refuses a fixed count for an autoscaled service, so its action opens the settings. */
export function scaleAction(workload: Target, label = "Scale"): Action {
  if (workload.autoscaling) return { ...editAction(workload), label: "Edit replica range", icon: "scale", link: workloadLink(workload, { tab: "settings" }) };
  const name = address(workload);
  return {
    label,
    submitLabel: "Scale",
    icon: "scale",
    title: `Scale ${name}`,
    hidden: workload.spec.kind !== "service" || !!workload.spec.database || workload.phase === "stopped",
    needs: ["scale", workload],
    dialog: (
      <>
        <Field label="Replicas" hint={`Currently ${workload.replicas_desired}.`}>
          <Input name="replicas" type="number" min={0} max={10_000} defaultValue={workload.replicas_desired} required />
        </Field>
        <KeepCountField workload={workload} />
      </>
    ),
    request: (form) => {
      const copies = Number(form.get("replicas"));
      if (form.has("keep")) return { path: settingsPath(workload), body: { set: { replicas: copies } }, cli: `optimus set ${name} replicas=${copies}` };
      return { path: `${workloadPath(workload)}:scale`, body: { copies }, cli: `optimus scale ${name} ${copies}` };
    },
    success: `Scaling ${name}.`,
  };
}

/** Restarts a running workload, or starts a stopped one. The API has one operation for both. */
export function restartAction(workload: Target): Action {
  const name = address(workload);
  const stopped = workload.phase === "stopped";
  const label = stopped ? "Start" : "Restart";
  return {
    label,
    icon: stopped ? "play" : "restart",
    title: `${label} ${name}`,
    hidden: workload.spec.kind === "job",
    needs: ["restart", workload],
    dialog: <p>{stopped ? `This will start ${workload.workload} with its last configuration.` : `This will replace all replicas of ${workload.workload}, a few at a time. The configuration will not change.`}</p>,
    request: () => lifecycleRequest(workload, "restart"),
    success: `${label}ing ${name}.`,
  };
}

export function stopAction(workload: Target): Action {
  const name = address(workload);
  return {
    label: "Stop",
    icon: "stop",
    title: `Stop ${name}`,
    danger: true,
    hidden: workload.phase === "stopped",
    needs: ["stop", workload],
    dialog: (
      <>
        <p>This will stop all replicas of {workload.workload}. Its configuration and history will be kept, so you can start or deploy it again.</p>
        <p>A deployment that is waiting to start will be cancelled, with the other waiting deployments of the same deploy.</p>
        {isProduction(workload.environment) && <ConfirmName name={workload.environment} />}
      </>
    ),
    request: () => lifecycleRequest(workload, "stop"),
    success: `Stopping ${name}.`,
  };
}

export function deleteAction(workload: Key & { spec?: Partial<Target["spec"]> }, onSuccess?: () => void): Action {
  const name = address(workload);
  return {
    label: "Delete",
    icon: "trash",
    title: `Delete ${name}`,
    danger: true,
    needs: ["remove", workload],
    dialog: (
      <>
        <p>This will stop all replicas of {workload.workload} and delete its releases and history. This cannot be undone.</p>
        {workload.spec?.database && <p>Its data and backups will be kept, and a new database of the same name will use them. Services that are connected to it will fail.</p>}
        <ConfirmName name={workload.workload} />
      </>
    ),
    request: () => ({ method: "DELETE", path: workloadPath(workload), cli: `optimus rm ${name}` }),
    success: `Deleting ${name}.`,
    onSuccess,
  };
}
