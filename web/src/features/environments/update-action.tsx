/** Updates the images of a stack, after a backup of its data. */
import { get, optimus, sendSurely, workloadPath } from "../../api/client";
import type { BackupAnswer, BackupRun, DeployAnswer, Key, Stack } from "../../api/types";
import type { Action } from "../../ui/action";
import { Banner } from "../../ui/banner";
import { Loaded, useGet } from "../../ui/query";
import { environmentPath } from "./actions";

const POLL_MS = 1000;

/** Sends a request that a pull or an election may delay. */
const post = <T,>(path: string) => sendSurely<T>({ path }, new AbortController().signal, () => {});

async function backUp(key: Key) {
  let { run } = await post<BackupAnswer>(`${workloadPath(key)}:backup`);
  while (!run.ended_at) {
    await new Promise((next) => setTimeout(next, POLL_MS));
    run = await get<BackupRun>(`${workloadPath(key)}/backup-runs/${run.number}`);
  }
  if (run.phase !== "succeeded" || run.findings?.includes("may_not_restore")) throw new Error(run.message);
}

/** Pulls the images and, if one is newer, backs up the stack. It fails unless every backup succeeds. */
async function prepare(project: string, environment: string) {
  const path = environmentPath(project, environment);
  const { updated_images = [] } = await post<DeployAnswer>(`${path}/stack:update?dry_run=true`);
  if (updated_images.length === 0) return;
  const { with_backups = [] } = await get<Stack>(`${path}/stack`);
  const fail = (workload: string, cause: Error) => Promise.reject(new Error(`Nothing was updated, because the backup of ${workload} did not succeed: ${cause.message}`));
  await Promise.all(with_backups.map((workload) => backUp({ project, environment, workload }).catch((cause: Error) => fail(workload, cause))));
}

function Consequences({ path }: { path: string }) {
  return (
    <Loaded of={useGet<Stack>(`${path}/stack`)}>
      {({ with_backups = [], without_backups = [] }) => (
        <div className="space-y-4 wrap-anywhere">
          <p>This will pull the tag of each image, and deploy those that have moved.</p>
          {with_backups.length > 0 && <p>The data of {with_backups.join(", ")} will be backed up first. Keep this dialog open until the update starts.</p>}
          {without_backups.length > 0 && (
            <Banner tone="warn" title={`The data of ${without_backups.join(", ")} will not be backed up`}>
              It has no backup policy. A newer image may change the data so that the old one cannot read it.
            </Banner>
          )}
        </div>
      )}
    </Loaded>
  );
}

export function updateStackAction(project: string, environment: string): Action<DeployAnswer> {
  const [path, stack] = [environmentPath(project, environment), `${project}/${environment}`];
  return {
    label: "Update images",
    title: `Update the images of ${stack}`,
    icon: "restart",
    needs: ["deploy", { project, environment }],
    dialog: <Consequences path={path} />,
    precheck: () => prepare(project, environment),
    request: () => ({ path: `${path}/stack:update`, cli: optimus("stack", "update", stack) }),
    result: ({ updated_images = [] }) => <Banner tone="good" role="status" title={updated_images.length > 0 ? `Deploying newer images of ${updated_images.join(", ")}` : "No tag has a newer image"} />,
  };
}
