// Moves a tag in a real registry, updates the stack from the console's notice, and returns the stack and its data to the state before.
import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { copyFileSync, mkdirSync, mkdtempSync, readFileSync, rmSync, symlinkSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { run } from "./flows/service.mjs";
import { freePort, noViolations, open, reportFailure, start, until } from "./harness.mjs";

const dir = mkdtempSync(join(tmpdir(), "optimus-update-"));
const socket = join(dir, "docker.sock");
const registry = `127.0.0.1:${await freePort()}`;
const dockerEnv = { ...process.env, DOCKER_HOST: `unix://${socket}`, DOCKER_CONFIG: join(dir, "client") };
const docker = (args, input) => execFileSync("docker", args, { env: dockerEnv, input, encoding: "utf8" });

/** Each start appends its image's version to the volume, as a migration would change it. */
const COMPOSE = `x-optimus: {backup: daily}
services:
  web:
    image: ${registry}/app:latest
    command: sh -c 'cat /version >> /data/starts; exec sleep 100000'
    restart: always
    init: true
    network_mode: none
    volumes: [data:/data]
volumes: {data: }
`;

/** Points the tag to a new image in the registry only, as a push from another machine does. */
async function publish(version) {
  const root = join(dir, version);
  mkdirSync(join(root, "bin"), { recursive: true });
  copyFileSync(execFileSync("sh", ["-c", "command -v busybox"], { encoding: "utf8" }).trim(), join(root, "bin/busybox"));
  for (const applet of ["sh", "cat", "sleep"]) symlinkSync("busybox", join(root, "bin", applet));
  writeFileSync(join(root, "version"), `${version} `);
  const image = `${registry}/app:${version}`;
  docker(["import", "-", image], execFileSync("tar", ["-C", root, "-c", "."], { maxBuffer: 64 << 20 }));
  docker(["push", image]);
  docker(["rmi", image]);
  const type = "application/vnd.docker.distribution.manifest.v2+json";
  const manifest = await fetch(`http://${registry}/v2/app/manifests/${version}`, { headers: { accept: type } });
  const moved = await fetch(`http://${registry}/v2/app/manifests/latest`, { method: "PUT", headers: { "content-type": type }, body: await manifest.text() });
  assert.equal(moved.status, 201);
}

async function updateAndReturn(world) {
  const read = (file) => world.cli("exec", "shop/dev/web", "--", "cat", file).stdout.trim();
  const notices = () => JSON.parse(run(world, "api", "/v1/problems")).notices.map(({ code }) => code);
  await until("the engine", () => run(world, "nodes", "--json").includes("driver.container"));
  mkdirSync(join(dir, "shop"));
  writeFileSync(join(dir, "shop/compose.yaml"), COMPOSE);
  run(world, "deploy", join(dir, "shop"));
  assert.ok(!notices().includes("image_outdated"));

  await publish("two");
  await until("the notice", () => notices().includes("image_outdated"));
  assert.equal(read("/version"), "one");
  run(world, "exec", "shop/dev/web", "--", "sh", "-c", "echo order >> /data/starts");
  const { page } = await open(world);
  await page.goto(`${world.origin}/services/shop/dev/web`);
  await page.getByText("the registry has a newer image").first().waitFor();
  await page.getByRole("button", { name: "Update images", exact: true }).first().click();
  const dialog = page.getByRole("dialog");
  await dialog.getByText("data will be backed up first").waitFor();
  await noViolations(page, "the update of images");
  await dialog.getByRole("button", { name: "Update images", exact: true }).click();
  await dialog.getByText("Deploying newer images of web").waitFor();
  await until("the new image", () => read("/data/starts") === "one order\ntwo");
  await until("the end of the deployment", () => JSON.parse(run(world, "api", "/v1/projects/shop/envs/dev/workloads/web")).deployment.phase === "done");
  assert.ok(!notices().includes("image_outdated"));

  run(world, "rollback", "shop/dev/web");
  run(world, "stack", "restore", "shop/dev", "--yes");
  assert.equal(read("/version"), "one");
  await until("the data from before the update", () => read("/data/starts") === "one order\none");
  run(world, "deploy", join(dir, "shop"));
  assert.equal(read("/version"), "one", "only an update follows the tag that an update moved");
}

writeFileSync(join(dir, "registry.yml"), `version: 0.1\nstorage: {filesystem: {rootdirectory: ${dir}/registry}}\nhttp: {addr: "${registry}"}\n`);
const engineArgs = ["--host", `unix://${socket}`, "--data-root", join(dir, "data"), "--exec-root", join(dir, "exec"), "--pidfile", join(dir, "pid"), "--bridge=none", "--iptables=false", "--ip-forward=false"];
const helpers = [spawn("dockerd", engineArgs, { stdio: "ignore" }), spawn("docker-registry", ["serve", join(dir, "registry.yml")], { stdio: "ignore" })];
const exits = helpers.map((helper) => once(helper, "exit"));
let world;
try {
  await until("dockerd", () => spawnSync("docker", ["info"], { env: dockerEnv }).status === 0, undefined, 500);
  await publish("one");
  Object.assign(process.env, { OPTIMUS_CONTAINER_ENGINE: socket, OPTIMUS_TEST_IMAGE_CHECK_SECONDS: "5" });
  world = await start(process.argv[2], []);
  await updateAndReturn(world);
} catch (error) {
  if (world) await reportFailure(world);
  throw error;
} finally {
  await world?.end();
  for (const helper of helpers) helper.kill();
  await Promise.all(exits);
  const mounts = readFileSync("/proc/self/mounts", "utf8").split("\n");
  for (const point of mounts.map((line) => line.split(" ")[1]).reverse()) if (point?.startsWith(dir)) spawnSync("umount", ["--lazy", point]);
  rmSync(dir, { recursive: true, force: true });
}
