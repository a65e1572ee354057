// Rollbacks of the code and of a whole deploy, verdicts, and the promotion of a rejected release.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, until } from "../harness.mjs";
import { inspect, save } from "./configure.mjs";
import { deploy, run, SLEEP } from "./service.mjs";

/** Returns functions for a project whose uploaded files are its code. */
function controls(world, page, project) {
  const path = (name, environment = "dev") => `/v1/projects/${project}/envs/${environment}/workloads/${name}`;
  const workload = (name, environment) => JSON.parse(run(world, "api", path(name, environment)));
  return {
    path,
    workload,
    dialog: page.getByRole("dialog"),
    deployVersion: (version, services) => {
      mkdirSync(join(world.dir, project), { recursive: true });
      writeFileSync(join(world.dir, project, "version.txt"), version);
      deploy(world, project, services);
    },
    rolledBack: (name) => until(`the rollback of ${name}`, () => [workload(name)].find(({ deployment }) => deployment.trigger === "rollback" && deployment.phase === "done"), undefined, 500),
  };
}

const submit = (dialog) => dialog.getByRole("button", { name: "Roll back", exact: true, disabled: false }).click();

export async function rollBackCodeOnly(world, page) {
  const { dialog, workload, deployVersion, rolledBack } = controls(world, page, "undo");
  const service = (level) => `[service.app]\n${SLEEP}build = 'test "$VITE_API" != bad && echo "$VITE_API" > built.txt'\nenv.VITE_API = "good"\nenv.LEVEL = "${level}"\nsecrets = ["TOKEN"]\n`;
  const setSecret = (value) => assert.equal(world.cliGiven(value, "secret", "set", "TOKEN", "--project", "undo", "--env", "dev").status, 0);
  try {
    setSecret("first");
    deployVersion("one", service("info"));
    const { artifact } = workload("app").spec;
    setSecret("second");
    deployVersion("two", service("debug"));
    await page.goto(`${world.origin}/services/undo/dev/app`);
    await choose(page, "More actions", "Roll back");
    await dialog.getByText("app will return to the code of release 1").waitFor();
    await dialog.getByText("will keep their current values: env.LEVEL secrets.TOKEN").waitFor();
    await dialog.getByLabel("Code and settings").check();
    await dialog.getByText("Secret TOKEN will change from version 2 to version 1.").waitFor();
    await dialog.getByLabel("Only the code").check();
    await inspect(page, "rollback-code");

    // The dialog must not undo a deploy that its preview has not shown.
    deployVersion("three", service("debug"));
    await submit(dialog);
    await dialog.getByText("the preview was outdated").waitFor();
    await dialog.getByText("app will return to the code of release 2").waitFor();
    assert.equal(workload("app").release, 3);

    await dialog.getByLabel("Target release").selectOption("1");
    await submit(dialog);
    const { spec, release } = await rolledBack("app");
    assert.deepEqual([spec.artifact, spec.env.LEVEL], [artifact, "debug"]);
    assert.deepEqual(JSON.parse(run(world, "api", `/v1/projects/undo/envs/dev/workloads/app/releases/${release}`)).secrets, { TOKEN: 2 });

    // After a change of settings, the default undoes that change and keeps the code.
    assert.notEqual(world.cli("set", "undo/dev/app", "VITE_API=bad").status, 0);
    run(world, "set", "undo/dev/app", "VITE_API=typo");
    await page.goto(`${world.origin}/services/undo/dev/app?tab=variables`);
    await choose(page, "More actions", "Roll back");
    await dialog.getByText(`app will return to release ${release}`).waitFor();
    await dialog.getByRole("row", { name: 'env.VITE_API "typo" "good"' }).waitFor();
    await dialog.locator("option:disabled", { hasText: "Build failed" }).waitFor({ state: "attached" });
    await inspect(page, "rollback-variable");

    await dialog.getByLabel("Target release").selectOption("2");
    await dialog.getByText("app will return to the code of release 2").waitFor();
    await submit(dialog);
    assert.deepEqual((await rolledBack("app")).spec.build.variables, { VITE_API: "good" });
    const stale = page.getByText("The running build has earlier values of VITE_API");
    await stale.waitFor();
    await inspect(page, "stale-build");
    await page.getByRole("button", { name: "Rebuild", exact: true }).click();
    await save(page, { name: "rebuild", button: "Rebuild and deploy" });
    await stale.waitFor({ state: "detached" });
    assert.deepEqual(workload("app").spec.build.variables, { VITE_API: "typo" });
  } finally {
    world.cli("rm", "undo/dev/app", "--yes");
    world.cli("secret", "rm", "undo/dev/TOKEN", "--yes");
  }
}

export async function rollBackWholeDeploy(world, page) {
  const { dialog, workload, deployVersion, rolledBack } = controls(world, page, "unit");
  const services = (...names) => names.map((name) => `[service.${name}]\n${SLEEP}`).join("");
  try {
    deployVersion("one", services("web", "api"));
    const { artifact } = workload("web").spec;
    deployVersion("two", services("web", "api", "mailer"));
    await page.goto(`${world.origin}/services/unit/dev/web?tab=deployments`);
    await page.getByRole("row", { name: /^New code Current Release 1 → 2 .*Unverified/ }).waitFor();
    await page.getByRole("button", { name: "Roll back whole deploy" }).waitFor();
    await choose(page, "More actions", "Roll back");
    await dialog.getByRole("checkbox", { name: "Roll back the whole deploy", checked: true }).waitFor();
    for (const name of ["web", "api"]) await dialog.getByText(`${name} will return to the code of release 1`).waitFor();
    await dialog.getByText("mailer stays at release 1: this is its first release.").waitFor();
    await dialog.getByText("Data is not rolled back").waitFor();
    await inspect(page, "rollback-deploy");
    await submit(dialog);
    for (const name of ["web", "api"]) assert.equal((await rolledBack(name)).spec.artifact, artifact);
    assert.equal(workload("mailer").deployment.trigger, "deploy");
  } finally {
    for (const name of ["web", "api", "mailer"]) world.cli("rm", `unit/dev/${name}`, "--yes");
  }
}

export async function rejectedRelease(world, page) {
  const { dialog, path, workload, deployVersion } = controls(world, page, "verdict");
  const reject = (release) => run(world, "api", "POST", `${path("app")}:rollback`, JSON.stringify({ reject: release, reason: "the smoke test failed" }));
  try {
    for (const version of ["one", "two", "three"]) deployVersion(version, `[service.app]\n${SLEEP}`);
    reject(2);
    await page.goto(`${world.origin}/services/verdict/dev/app?tab=deployments`);
    await page.getByRole("row", { name: /Release 1 → 2 .*the smoke test failed.* Rejected/ }).waitFor();
    await choose(page, "More actions", "Roll back");
    await dialog.getByText("app will return to the code of release 1").waitFor();

    // With no release left to return to, the rejected one keeps running.
    for (const release of [1, 3]) reject(release);
    run(world, "env", "create", "verdict/live");
    await page.goto(`${world.origin}/environments?project=verdict&from=dev&to=live`);
    await page.getByRole("alert").getByText("3 of verdict/dev/app was rejected").waitFor();
    assert.ok(await page.getByRole("button", { name: "Promote to live" }).isDisabled());
    await page.getByRole("button", { name: "Promote anyway" }).click();
    await dialog.getByLabel("Type live to confirm").fill("live");
    await dialog.getByRole("button", { name: "Promote anyway" }).click();
    await page.getByText("Promoted from dev, release 3").waitFor();
    assert.equal(workload("app", "live").spec.artifact, workload("app").spec.artifact);
  } finally {
    for (const environment of ["dev", "live"]) world.cli("rm", `verdict/${environment}/app`, "--yes");
    world.cli("env", "rm", "verdict/live", "--yes");
  }
}
