/** Actions on all workloads of an environment. */
import { useQuery } from "@tanstack/react-query";
import { useNavigate } from "@tanstack/react-router";
import { useRef, useState } from "react";
import { get, optimus, send } from "../../api/client";
import { type Needs, useDenied } from "../../api/me";
import type { Environment, Stack, StackActionResponse } from "../../api/types";
import type { Action, ActionRequest } from "../../ui/action";
import { Banner, ErrorBanner } from "../../ui/banner";
import { Checkbox, ConfirmName } from "../../ui/form";
import { isMissing, Loaded, useGet } from "../../ui/query";
import { progressLink } from "../new/sources";
import { disconnectRequest } from "../pipelines/connect-request";
import { environmentPath } from "./actions";

const POLL_MS = 500;

/** The volumes and secrets that the user has chosen to delete with a stack. */
interface Data {
  volumes: string[];
  secrets: string[];
}

const NO_DATA: Data = { volumes: [], secrets: [] };

/** Resolves when no replica runs, and for a removal when no workload is left. Then deletes `data`. */
export async function finish(path: string, isRemoval: boolean, data: Data, signal: AbortSignal) {
  const ignoreMissing = (error: unknown) => (isMissing(error) ? undefined : Promise.reject(error));
  for (;;) {
    const workloads = (await get<Stack>(`${path}/stack`, {}, signal).catch(ignoreMissing))?.workloads ?? [];
    const started = workloads.find(({ stopped, removing }) => !stopped || (isRemoval && !removing));
    if (started) throw new Error(`${started.name} was deployed or started in the meantime.`);
    const pending = workloads.filter(({ running }) => isRemoval || running > 0);
    if (pending.length === 0) break;
    if (pending.every(({ down_nodes }) => down_nodes.length > 0)) {
      throw new Error(`${pending.map(({ name }) => name).join(", ")} may still be running, because these nodes are down: ${[...new Set(pending.flatMap(({ down_nodes }) => down_nodes))].join(", ")}.`);
    }
    await new Promise((next) => setTimeout(next, POLL_MS));
  }
  const objects = [...data.volumes.map((name) => `volumes/${name}?files=true`), ...data.secrets.map((name) => `secrets/${name}`)];
  for (const object of objects) await send({ method: "DELETE", path: `${path}/${object}` }).catch(ignoreMissing);
  return true;
}

function Outcome({ path, isRemoval, data = NO_DATA, index }: { path: string; isRemoval: boolean; data?: Data; index: number }) {
  // The key ends like those of other queries that cluster events must not repeat.
  const query = useQuery({ queryKey: [`${path}/progress`, index], queryFn: ({ signal }) => finish(path, isRemoval, data, signal), staleTime: "static", gcTime: 0, retry: false });
  if (query.isError) return <ErrorBanner error={query.error} onRetry={() => void query.refetch()} />;
  if (query.data) return <Banner tone="good" role="status" title={isRemoval ? "The stack was removed" : "The stack has stopped"} />;
  return (
    <Banner tone="busy" role="status" title="Waiting for the replicas to stop">
      {data.volumes.length + data.secrets.length > 0 && "Keep this dialog open. If you close it, the volumes and secrets will be kept."}
    </Banner>
  );
}

function RemovalFields({ environment: { project, name } }: { environment: Environment }) {
  const [volumes, setVolumes] = useState(false);
  const [secrets, setSecrets] = useState(false);
  const at = { project, environment: name };
  const [volumesDenied, secretsDenied] = [useDenied(["volumes", at]), useDenied(["secrets", at])];
  const hidden = (field: string, values: string[]) => values.map((value) => <input key={value} type="hidden" name={field} value={value} />);
  return (
    <>
      <Loaded of={useGet<Stack>(`${environmentPath(project, name)}/stack`)}>
        {(stack) => {
          // Data in a kept volume is useless without its password.
          const keepsData = stack.volumes.length > 0 && !volumes;
          return (
            <div className="space-y-4 wrap-anywhere">
              <p>{stack.workloads.length > 0 ? `This will remove ${stack.workloads.map((workload) => workload.name).join(", ")}, with all releases.` : "The stack has no workloads."} Backups will be kept.</p>
              {stack.volumes.length > 0 && <Checkbox label="Delete the volumes and their data" hint={volumesDenied || stack.volumes.join(", ")} disabled={!!volumesDenied} checked={volumes} onChange={(event) => setVolumes(event.target.checked)} />}
              {stack.secrets.length > 0 && (
                <Checkbox
                  label="Delete the secrets"
                  hint={secretsDenied || (keepsData ? "They are kept with the volumes, whose data may need them." : `${stack.secrets.join(", ")}. Data from a backup may need them.`)}
                  disabled={!!secretsDenied || keepsData}
                  checked={secrets && !keepsData}
                  onChange={(event) => setSecrets(event.target.checked)}
                />
              )}
              {stack.deployed_by_push && <Checkbox name="disconnect" defaultChecked label="Disconnect the repository" hint={`Otherwise the next push will deploy the repository again, without the settings and services that were added here. Disconnecting stops all pipelines of ${project} and removes its previews.`} />}
              {volumes && hidden("volume", stack.volumes)}
              {secrets && !keepsData && hidden("secret", stack.secrets)}
            </div>
          );
        }}
      </Loaded>
      <ConfirmName name={`${project}/${name}`} />
    </>
  );
}

export function useStackActions(environment: Environment): Action<StackActionResponse>[] {
  const navigate = useNavigate();
  const { project, name, workloads, workload_count, rules } = environment;
  const [path, stack, at] = [environmentPath(project, name), `${project}/${name}`, { project, environment: name }];
  const guarded = (permission: string): Needs[] => [permission, ...(rules.protected ? ["approve"] : [])].map((needed) => [needed, at]);
  const request = (verb: string) => () => ({ path: `${path}/stack:${verb}`, cli: optimus("stack", verb, stack) });
  const follow = ({ deployments }: StackActionResponse) => deployments.length > 0 && void navigate(progressLink(deployments));
  // Only the first workloads of a large environment are listed.
  const has = (stopped: boolean) => workload_count > workloads.length || workloads.some((workload) => !!workload.stopped === stopped);
  const data = useRef(NO_DATA);
  return [
    { label: "Start stack", icon: "play", hidden: !has(true), needs: ["restart", at], request: request("start"), success: `Starting ${stack}.`, onSuccess: follow },
    {
      label: "Restart stack",
      title: `Restart ${stack}`,
      icon: "restart",
      hidden: !has(false),
      needs: ["restart", at],
      dialog: <p>This will restart all workloads in dependency order, and start those that are stopped. Jobs that other workloads wait for will run again.</p>,
      request: request("restart"),
      success: `Restarting ${stack}.`,
      onSuccess: follow,
    },
    {
      label: "Stop stack",
      title: `Stop ${stack}`,
      icon: "stop",
      danger: true,
      hidden: !has(false),
      needsAll: guarded("stop"),
      dialog: <p>This will stop all workloads of {stack}, including its scheduled jobs. Its data will be kept.</p>,
      request: request("stop"),
      result: ({ index }) => <Outcome path={path} isRemoval={false} index={index} />,
    },
    {
      label: "Remove stack",
      title: `Remove ${stack}`,
      icon: "trash",
      danger: true,
      needsAll: guarded("remove"),
      dialog: <RemovalFields environment={environment} />,
      request: (form) => {
        data.current = { volumes: form.getAll("volume").map(String), secrets: form.getAll("secret").map(String) };
        const flags = form.has("secret") ? ["--volumes", "--secrets"] : [form.has("volume") && "--volumes"];
        const removal: ActionRequest = { method: "DELETE", path: `${path}/stack`, cli: optimus("stack", "rm", stack, ...flags) };
        return form.has("disconnect") ? [disconnectRequest(project), removal] : removal;
      },
      result: ({ index }) => <Outcome path={path} isRemoval data={data.current} index={index} />,
    },
  ];
}
