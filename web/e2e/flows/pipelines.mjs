// Pipelines: a repository is connected, and its first run is cancelled, retried and approved.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";
import { choose, noViolations } from "../harness.mjs";

const PROJECT = `project = "pushed"
[service.app]
run = ["sleep", "3600"]
[[pipeline.stages]]
test = "echo all tests passed"
[[pipeline.stages]]
approve = true
[[pipeline.stages]]
deploy = "dev"
`;
/** Both are markup, which the console must show as text. */
const BRANCH = "<i>main</i>";
const MESSAGE = "Fix the <img src=x> tag";

/** Commits the project to a new repository, and serves it on loopback with git's smart HTTP protocol. */
async function serveRepository(world) {
  const cwd = join(world.dir, "pushed");
  mkdirSync(cwd, { recursive: true });
  writeFileSync(join(cwd, "optimus.toml"), PROJECT);
  const git = (...args) => execFileSync("git", ["-c", "user.name=tester", "-c", "user.email=tester@example.com", ...args], { cwd, env: world.env });
  git("init", "--initial-branch", BRANCH);
  git("add", ".");
  git("commit", "-m", MESSAGE);
  const server = createServer((request, response) => {
    const listsRefs = request.method === "GET";
    response.setHeader("content-type", `application/x-git-upload-pack-${listsRefs ? "advertisement" : "result"}`);
    if (listsRefs) response.write("001e# service=git-upload-pack\n0000");
    const env = { ...world.env, GIT_PROTOCOL: request.headers["git-protocol"] };
    const child = spawn("git", ["upload-pack", "--stateless-rpc", ...(listsRefs ? ["--advertise-refs"] : []), "."], { cwd, env });
    if (!listsRefs) request.pipe(child.stdin);
    child.stdout.pipe(response);
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  return server;
}

export async function pipelineRun(world, page) {
  const server = await serveRepository(world);
  const dialog = page.getByRole("dialog");
  const status = (text) => page.locator("main header").getByRole("status").getByText(text).waitFor();
  const stage = (name) => page.getByRole("list", { name: "Stages" }).getByRole("button", { name: new RegExp(`^${name}`) });
  const submit = async (name) => {
    await dialog.getByRole("button", { name, exact: true }).click();
    await dialog.waitFor({ state: "detached" });
  };
  try {
    await page.goto(`${world.origin}/pipelines?project=pushed`);
    await page.getByRole("button", { name: "Connect the first repository" }).click();
    await dialog.getByLabel("Repository URL", { exact: true }).fill(`http://127.0.0.1:${server.address().port}/acme/pushed.git`);
    await dialog.getByLabel("Git host", { exact: true }).selectOption("git");
    await noViolations(page, "the connect form");
    await dialog.getByRole("button", { name: "Connect repository" }).click();
    await dialog.getByText("The repository is connected to pushed").waitFor();
    await submit("Done");

    // The first poll starts a run for the default branch.
    await page.getByRole("link", { name: `pushed/1 ${MESSAGE}` }).click();
    await page.getByRole("heading", { name: "Run pushed/1" }).waitFor();
    await status("Awaiting approval");
    await page.getByText(BRANCH, { exact: true }).waitFor();
    await stage("test").click();
    await page.getByRole("region", { name: "Job log" }).getByText("all tests passed").waitFor();
    await noViolations(page, "a pipeline run");

    await choose(page, "More actions", "Cancel run");
    await submit("Cancel run");
    await status("Cancelled");
    await page.getByRole("button", { name: "Retry run" }).click();
    assert.deepEqual(await dialog.getByRole("option").allTextContents(), ["source", "build", "test", "approve"]);
    await submit("Retry run");
    await page.getByRole("button", { name: "Approve run" }).click();
    await dialog.getByText("This will continue the run and deploy to dev.").waitFor();
    await submit("Approve run");
    await status("Succeeded");

    await stage("deploy").click();
    await page.getByRole("region", { name: "Releases" }).getByRole("link", { name: "View deployment" }).click();
    await page.getByRole("heading", { name: "app, release 1" }).waitFor();
    await page.getByText(`${MESSAGE} by tester`).waitFor();
  } finally {
    world.cli("repo", "disconnect", "-p", "pushed", "--yes");
    world.cli("rm", "pushed/dev/app", "--yes");
    server.close();
    server.closeAllConnections();
  }
}
