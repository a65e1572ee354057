// Compose files, templates and the actions on a whole stack.
import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { serveRepository } from "../git.mjs";
import { choose, noViolations } from "../harness.mjs";
import { run } from "./service.mjs";

const button = (page, name) => page.getByRole("button", { name, exact: true });
const field = (page, label) => page.getByLabel(label, { exact: true });
const api = (world, path) => JSON.parse(run(world, "api", path));

/** The image is on a loopback registry that does not exist, and `pull_policy` keeps any engine from requesting it. */
const COMPOSE = `services:
  web:
    image: 127.0.0.1:1/acme/notes:\${TAG:?choose a version}
    pull_policy: never
    environment:
      TITLE: \${TITLE}
      DB_PASSWORD: \${DB_PASSWORD}
`;

const WATCHER = "services:\n  web: {image: 127.0.0.1:1/acme/watcher, pull_policy: never, volumes: ['/var/run/docker.sock:/var/run/docker.sock']}\n";

async function remove(world, page, stack, { secrets }) {
  const dialog = page.getByRole("dialog");
  await page.goto(`${world.origin}/environments?project=${stack.split("/")[0]}`);
  await choose(page, `Actions for ${stack}`, "Remove stack");
  await dialog.getByLabel("Delete the secrets").setChecked(secrets);
  await dialog.getByLabel(/to confirm/).fill(stack);
  await noViolations(page, "the removal of a stack");
  await button(dialog, "Remove stack").click();
  await dialog.getByText("The stack was removed").waitFor();
  await button(dialog, "Done").click();
}

export async function newFromComposeAndTemplate(world, page) {
  const repository = await serveRepository(world, "templates", { "templates/compose/notes.yaml": `# slogan: Keeps your notes\n# tags: wiki\n${COMPOSE}`, "templates/compose/watcher.yaml": WATCHER });
  const dialog = page.getByRole("dialog");
  const secrets = () => api(world, "/v1/secrets?project=pasted").items.map(({ name }) => name);
  try {
    await page.goto(`${world.origin}/new`);
    await page.getByRole("link", { name: "Compose file", exact: true }).click();
    await field(page, "Compose file").fill(COMPOSE);
    await field(page, "Choose files").setInputFiles({ name: ".env", mimeType: "text/plain", buffer: Buffer.from("TITLE=Notes\n") });
    await field(page, "Project").fill("pasted");
    await page.getByText("choose a version").last().waitFor();
    await field(page, "TAG").fill("1");
    await field(page, "DB_PASSWORD").fill("not-in-the-spec");
    await page.getByText("will be stored as secrets: DB_PASSWORD").waitFor();
    await noViolations(page, "the Compose form");
    assert.equal(await page.getByText("does not exist").count(), 0);
    // The first answer is that of a node that is still pulling an image.
    const pending = { code: "OPT-1150", status: 503, retryable: true, title: "image is being pulled", detail: "host-1 is pulling the image" };
    await page.route("**/v1/deploy", (route) => route.fulfill({ status: 503, json: pending }), { times: 1 });
    await button(page, "Deploy stack").click();
    await page.getByText(pending.detail).waitFor();
    await page.getByRole("heading", { name: "pasted/prod/web" }).waitFor();
    const { spec } = api(world, "/v1/projects/pasted/envs/prod/workloads/web");
    assert.equal(spec.env.TITLE, "Notes");
    assert.doesNotMatch(JSON.stringify(spec), /not-in-the-spec/);
    await remove(world, page, "pasted/prod", { secrets: false });
    assert.deepEqual(secrets(), ["DB_PASSWORD"]);
    await remove(world, page, "pasted/prod", { secrets: true });
    assert.deepEqual(secrets(), []);

    // The local repository stands in for the public one.
    await page.route("**/v1/template-sources/coolify", (route) => {
      assert.equal(route.request().postDataJSON().url, "https://github.com/coollabsio/coolify.git");
      return route.continue({ postData: JSON.stringify({ url: repository.url }) });
    });
    await page.goto(`${world.origin}/new/template`);
    await button(page, "Add Dokploy's templates").waitFor();
    await button(page, "Add Coolify's templates").click();
    await page.getByRole("listitem").filter({ hasText: "watcher" }).getByText("no node allows engine-socket").waitFor();
    assert.equal(await page.getByText("Needs a change").count(), 1);
    await noViolations(page, "the templates");
    run(world, "template", "source", "rm", "coolify");

    await page.goto(`${world.origin}/settings?tab=templates`);
    await button(page, "Add source").click();
    await field(dialog, "Name").fill("apps");
    await field(dialog, "Repository URL").fill(repository.url);
    await button(dialog, "Add source").click();
    await page.getByText("Fetched", { exact: true }).waitFor();
    await page.goto(`${world.origin}/new/template?find=wiki`);
    await page.getByRole("link", { name: "notes", exact: true }).click();
    await field(page, "TAG").fill("2");
    await page.getByText("to notes/prod.").waitFor();
    await button(page, "Deploy stack").click();
    await page.getByRole("heading", { name: "notes/prod/web" }).waitFor();
  } finally {
    for (const stack of ["pasted/prod", "notes/prod"]) world.cli("down", stack, "--volumes", "--secrets", "--yes");
    world.cli("template", "source", "rm", "apps");
    repository.close();
  }
}

export async function stopAndStartStack(world, page) {
  const dialog = page.getByRole("dialog");
  const file = join(world.dir, "paused.toml");
  writeFileSync(file, 'project = "paused"\nname = "web"\nrun = "sleep 600"\ndir = "/"\ncpu = 0.01\nreplicas = 2\n');
  run(world, "deploy", file);
  const running = () => api(world, "/v1/projects/paused/envs/dev/stack").workloads[0].running;
  try {
    await page.goto(`${world.origin}/environments?project=paused`);
    await page.getByText("2/2 ready").first().waitFor();
    await choose(page, "Actions for paused/dev", "Stop stack");
    await button(dialog, "Stop stack").click();
    await dialog.getByText("The stack has stopped").waitFor();
    assert.equal(running(), 0);
    await button(dialog, "Done").click();
    await choose(page, "Actions for paused/dev", "Start stack");
    await page.getByText("web is running").waitFor();
    assert.equal(running(), 2);
  } finally {
    world.cli("down", "paused/dev", "--yes");
  }
}
