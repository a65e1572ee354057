// The schedule editor and the table of backups, against a real server.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, writeFileSync } from "node:fs";
import { homedir } from "node:os";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import { noViolations, until } from "../harness.mjs";
import { save } from "./configure.mjs";

/** Runs `test` with a workload `PROJECT/dev/db` that has a volume, and removes both afterwards. */
async function withDatabase(world, project, test) {
  const cli = (...args) => {
    const { status, stdout, stderr } = world.cli(...args);
    assert.equal(status, 0, stderr);
    return stdout;
  };
  const api = (...args) => JSON.parse(cli("api", ...args));
  const name = `${project}/dev/db`;
  const path = `/v1/projects/${project}/envs/dev/workloads/db`;
  const directory = join(world.dir, project);
  mkdirSync(directory, { recursive: true });
  const run = `run = "sh -c 'echo first > $OPTIMUS_VOLUME_DATA/row; exec sleep 1000'"`;
  const deploy = (lines) => {
    writeFileSync(join(directory, "optimus.toml"), `name = "db"\nproject = "${project}"\n${run}\nvolumes = ["data"]\ncpu = 0.05\nmemory = "16M..64M"\n${lines}\n`);
    cli("deploy", "--env", "dev", directory);
  };
  const volumes = () => api(`/v1/volumes?project=${project}`).items.map((volume) => volume.name);
  cli("volume", "create", `${project}/dev/data`, "--node", api("/v1/nodes").items.find((node) => node.pool === "default").name);
  try {
    deploy("");
    await test({ cli, api, name, path, deploy, volumes });
  } finally {
    world.cli("rm", name, "--yes");
    world.cli("backup", "rm", name, "--all", "--yes");
    for (const volume of volumes()) world.cli("volume", "rm", `${project}/dev/${volume}`, "--yes");
  }
}

export async function scheduleBackups(world, page) {
  await withDatabase(world, "flow-schedule", async ({ cli, api, name, path, deploy }) => {
    const dialog = page.getByRole("dialog");
    const allocations = () => api(`${path}/allocations`).items.map(({ id, restarts }) => [id, restarts]);
    const [original, replicas] = [api(path).spec, allocations()];

    // The empty page offers the editor, and the editor's preview agrees with the server.
    await page.goto(`${world.origin}/backups?project=flow-schedule`);
    await page.getByRole("button", { name: "Create a schedule" }).click();
    const cron = dialog.getByLabel("Cron expression");
    await dialog.getByLabel("Frequency").selectOption({ label: "Every 6 hours" });
    assert.equal(await cron.inputValue(), "0 */6 * * *");
    await cron.fill("61 * * * *");
    await dialog.getByText('Invalid minute "61"').waitFor();
    await cron.fill("30 2 29 FEB *");
    await dialog.getByLabel("Time zone").selectOption("America/New_York");
    await dialog.getByLabel("Daily", { exact: true }).fill("21");
    const predicted = await dialog.getByRole("list", { name: "Next runs" }).locator("time").first().getAttribute("datetime");
    await dialog.getByText("without a restart").waitFor();
    await dialog.getByRole("button", { name: "Save and deploy", disabled: false }).waitFor();
    await noViolations(page, "the schedule editor");
    await save(page);
    const scheduled = await until("the next run", () => api("/v1/backups?project=flow-schedule").items[0]?.next_at);
    assert.equal(Date.parse(scheduled), Date.parse(predicted));
    await until("the deployment", () => api(path).deployment.phase === "done");
    const { backup, ...rest } = api(path).spec;
    assert.deepEqual(rest, original);
    assert.equal(backup.keep.daily, 21);
    assert.deepEqual(allocations(), replicas);

    // A concurrent change to the policy is not overwritten.
    await page.goto(`${world.origin}/services/${name}?tab=backups`);
    await page.getByRole("button", { name: "Edit schedule" }).click();
    await dialog.getByLabel("Weekly").fill("9");
    cli("set", name, "backup.rpo=5h", "backup.keep.monthly=12");
    await dialog.getByText("db changed while you were editing").waitFor();
    await dialog.getByRole("button", { name: "Save and deploy", disabled: true }).waitFor();
    await dialog.getByRole("button", { name: "Load current settings" }).click();
    await save(page);
    const edited = api(path).spec.backup;
    assert.deepEqual(edited, { ...backup, rpo: "5h", keep: { ...backup.keep, weekly: 9, monthly: 12 } });

    // A deploy of the project file keeps the schedule.
    deploy('labels.team = "data"');
    assert.deepEqual(api(path).spec.backup, edited);
  });
}

export async function restoreAndDeleteBackup(world, page) {
  await withDatabase(world, "flow-restore", async ({ cli, api, name, path, volumes }) => {
    const dialog = page.getByRole("dialog");
    const ids = () => api(`${path}/backups`).items.map(({ id }) => id);
    cli("backup", "run", name);
    await page.goto(`${world.origin}/services/${name}?tab=backups`);
    await page.getByRole("button", { name: "Back up now" }).click();
    await page.getByRole("heading", { name: "2 backups" }).waitFor();
    await page.getByRole("img", { name: /^Storage growth/ }).waitFor();
    await page.getByRole("img", { name: /^Deduplication/ }).waitFor();
    await noViolations(page, "the backups of a workload");

    const [newer, older] = ids();
    const row = page.getByRole("row").filter({ hasText: older.slice(0, 8) });
    await row.getByRole("button", { name: "Restore" }).click();
    assert.equal(await dialog.getByLabel("Backup", { exact: true }).inputValue(), older);
    await dialog.getByText("Select or download files").click();
    await dialog.getByRole("button", { name: "data/" }).click();
    await dialog.getByRole("checkbox", { name: "Restore /data/row" }).check();
    await dialog.getByText("1 file (6 B) will be restored").waitFor();
    await dialog.getByText("Copy as CLI or curl").click();
    await dialog.getByText(`--backup ${older.slice(0, 8)} --path /data/row --to-new-volume`).waitFor();
    await noViolations(page, "the restore dialog");
    await dialog.getByRole("button", { name: "Restore", exact: true }).click();
    await page.getByText("Restore succeeded").waitFor();
    assert.equal(volumes().filter((volume) => volume.startsWith("data-restored-")).length, 1);

    await row.getByRole("button", { name: /^Actions for/ }).click();
    await page.getByRole("menuitem", { name: "Delete backup" }).click();
    await dialog.getByLabel("Type db to confirm").fill("db");
    await dialog.getByRole("button", { name: "Delete backup" }).click();
    await row.waitFor({ state: "detached" });
    assert.deepEqual(ids(), [newer]);
  });
}

export async function setUpBucket(world, page) {
  const cache = process.env.OPTIMUS_CACHE ?? join(process.env.XDG_CACHE_HOME ?? join(homedir(), ".cache"), "optimus");
  const script = fileURLToPath(new URL("../../../agent/backup-engine/tests/engine/s3_server.py", import.meta.url));
  const server = spawn(join(cache, "tools/bin/python"), [script, "acme", "ID", "SECRET"], { stdio: ["ignore", "pipe", "ignore"] });
  try {
    const [port] = await once(server.stdout, "data", { signal: AbortSignal.timeout(120_000) });
    const dialog = page.getByRole("dialog");
    const submit = dialog.getByRole("button", { name: "Set up bucket" });
    await page.goto(`${world.origin}/backups`);
    await page.getByRole("button", { name: "Set up bucket" }).click();
    await dialog.locator("[name=to]").fill(`s3://acme/optimus?endpoint=http://127.0.0.1:${Number(port)}`);
    await dialog.getByLabel("Access key ID").fill("ID");
    await dialog.getByLabel("Secret access key").fill("wrong");
    await submit.click();
    await dialog.getByText("check that the access keys are correct").waitFor();
    await noViolations(page, "the bucket's form");
    await dialog.getByLabel("Secret access key").fill("SECRET");
    await submit.click();
    const key = await dialog.getByText(/^(\w{4}-){7}\w{4}$/).textContent();
    assert.match(world.cliGiven(key, "backup", "verify-recovery-key").stderr, /the key matches/);
    await until("the upload of the state", () => JSON.parse(world.cli("api", "/v1/backups/bucket").stdout).bucket.saved_at);
  } finally {
    server.kill();
  }
}
