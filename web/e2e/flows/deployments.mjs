// Canary promotion, rollback, and promotion between environments.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { noViolations, until } from "../harness.mjs";

const CANARY = 'update = { strategy = "canary", steps = [{ weight = 10, bake = "1s" }, { weight = 25, bake = "1h" }, { weight = 50, bake = "2h" }] }';

function run(world, ...args) {
  const { status, stdout, stderr } = world.cli(...args);
  assert.equal(status, 0, stderr);
  return stdout;
}

function deploy(world, project, version, ...flags) {
  const folder = join(world.dir, project);
  mkdirSync(folder, { recursive: true });
  writeFileSync(join(folder, "optimus.toml"), `project = "${project}"\nname = "app"\nrun = "sleep 3600"\nreplicas = 2\ncpu = 0.01\nmemory = "16M"\nenv.VERSION = "${version}"\n${CANARY}\n`);
  run(world, "deploy", folder, ...flags);
}

const workload = (world, project, environment) => JSON.parse(run(world, "api", `/v1/projects/${project}/envs/${environment}/workloads/app`));

/** Waits until the rendered text matches. The parts of a page load separately. */
const shows = (locator, pattern) => until(`the text ${pattern}`, async () => pattern.test((await locator.allInnerTexts()).join("|")));

export async function canaryPromotion(world, page) {
  const project = "flow-canary";
  try {
    deploy(world, project, "one", "--env", "dev");
    deploy(world, project, "two", "--env", "dev", "--no-wait");
    await page.goto(`${world.origin}/deployments/${workload(world, project, "dev").deployment.id}`);
    const steps = page.getByRole("list", { name: "Canary steps" }).getByRole("listitem");
    await steps.nth(1).getByText("Baking").waitFor();
    await page.getByRole("region", { name: "Stable" }).getByText("2/2").waitFor();
    await shows(page.getByRole("region", { name: "Stable" }), /Release 1.*75%.*Error rate\s+No data/s);
    await shows(page.getByRole("region", { name: "Canary" }), /Release 2.*25%\s+Not measured.*1\/1/s);
    await page.getByText("No request metrics").waitFor();
    await noViolations(page, "a running canary");

    await page.getByRole("button", { name: "More actions" }).click();
    assert.deepEqual(await page.getByRole("menuitem").allInnerTexts(), ["Pause", "Copy CLI command", "Abort"]);
    await page.keyboard.press("Escape");

    await page.getByRole("button", { name: "Promote", exact: true }).click();
    const dialog = page.getByRole("dialog");
    assert.match(await dialog.getByRole("list", { name: "Skipped steps" }).innerText(), /^The rest of step 2: 25% for 1 h .*\nStep 3: 50% for 2 h$/);
    await noViolations(page, "the promote dialog");
    assert.equal(workload(world, project, "dev").deployment.promoted, false);
    await dialog.getByRole("button", { name: "Skip and promote" }).click();
    await until("the deployment to finish", async () => (await page.title()).startsWith("Done: app, release 2"));
    await shows(steps, /Passed.*\|.*Promoted early.*\|.*Skipped/s);
    assert.equal(await page.getByRole("button", { name: "Promote", exact: true }).count(), 0);

    await page.getByRole("button", { name: "More actions" }).click();
    await page.getByRole("menuitem", { name: "Roll back" }).click();
    const rollback = page.getByRole("dialog", { name: `Roll back ${project}/dev/app` });
    // Only a variable differs, so the dialog falls back to restoring the settings.
    await rollback.getByText("The code cannot be restored alone").waitFor();
    await rollback.getByRole("row", { name: 'env.VERSION "two" "one"' }).waitFor();
    await noViolations(page, "the rollback dialog");
    await rollback.getByRole("button", { name: "Roll back" }).click();
    await until("the rollback to start", () => workload(world, project, "dev").deployment.trigger === "rollback");

    await page.goto(`${world.origin}/deployments?project=${project}&state=done`);
    assert.doesNotMatch(await page.getByRole("row").filter({ hasText: "1 → 2" }).innerText(), /\d\/\d/);
  } finally {
    world.cli("rm", `${project}/dev/app`, "--yes");
  }
}

export async function environmentRules(world, page) {
  const project = "flow-rules";
  const rules = () => JSON.parse(run(world, "api", `/v1/projects/${project}/envs/live`)).rules;
  try {
    deploy(world, project, "one", "--env", "staging");
    run(world, "env", "create", `${project}/live`);
    await page.goto(`${world.origin}/environments?project=${project}`);
    const matrix = page.getByRole("region", { name: `Environments of ${project}` });
    await matrix.getByText("Ready", { exact: true }).waitFor();
    await matrix.getByText("Not deployed").waitFor();
    await page.getByRole("heading", { name: "Topology" }).waitFor();

    await page.getByRole("button", { name: "Compare and promote" }).click();
    await page.getByText("Will deploy app.").waitFor();
    await page.getByRole("button", { name: "Promote to live" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("Type live to confirm").fill("live");
    await dialog.getByRole("button", { name: "Promote to live" }).click();
    await matrix.getByText("Promoted from staging, release 1").waitFor();

    // Saving another rule must keep an existing freeze.
    run(world, "env", "set", `${project}/live`, "--freeze-until", `${new Date(Date.now() + 86_400_000).toISOString().slice(0, 16)}:00Z`);
    const { frozen } = rules();
    await matrix.getByText("Frozen", { exact: true }).waitFor();
    await page.getByRole("button", { name: `Actions for ${project}/live` }).click();
    await page.getByRole("menuitem", { name: "Edit rules" }).click();
    await dialog.getByLabel("Max replicas per workload").fill("4");
    await dialog.getByRole("button", { name: "Save rules" }).click();
    await matrix.getByText("Max 4 replicas").waitFor();
    assert.deepEqual(rules().frozen, frozen);
    await noViolations(page, "the environments");
  } finally {
    for (const environment of ["staging", "live"]) world.cli("rm", `${project}/${environment}/app`, "--yes");
    world.cli("env", "rm", `${project}/live`, "--yes");
  }
}
