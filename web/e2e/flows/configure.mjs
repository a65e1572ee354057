// A service's settings. With OPTIMUS_SHOTS=DIR, every page and dialog is also saved as screenshots.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import http from "node:http";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { serveRepository } from "../git.mjs";
import { choose, noViolations, settled, until } from "../harness.mjs";
import { breakAcme } from "../ingress.mjs";
import { editorText, setEditorText } from "./editor.mjs";

/** Checks the accessibility and the width of the current view, on a dark phone. With screenshots, it also checks a light desktop. */
export async function inspect(page, name) {
  await settled(page);
  for (const [theme, width] of [["dark", 375], ["light", 1440]]) {
    await page.setViewportSize({ width, height: 900 });
    await page.evaluate((to) => (document.documentElement.dataset.theme = to), theme);
    if (theme === "light" && !process.env.OPTIMUS_SHOTS) return;
    await until(`${name} to fit ${width} px`, () => page.evaluate(() => [...document.querySelectorAll("html, dialog[open]")].every((box) => box.scrollWidth <= box.clientWidth)));
    // axe reports a button that is partly under the sticky header as too small.
    await page.evaluate(() => scrollTo(0, 0));
    if (process.env.OPTIMUS_SHOTS) await page.screenshot({ path: join(process.env.OPTIMUS_SHOTS, `${name}-${theme}.png`), fullPage: true });
    await noViolations(page, `${name}, ${theme}`);
  }
}

/** Submits a settings dialog, waits for the outcome of its deployment, and closes it. A dialog with a `name` is inspected first. */
export async function save(page, { name, button = "Save and deploy", outcome = "The change is in effect." } = {}) {
  const dialog = page.getByRole("dialog");
  const submit = dialog.getByRole("button", { name: button, exact: true, disabled: false });
  await submit.waitFor();
  if (name) await inspect(page, name);
  await submit.click();
  await dialog.getByText(outcome).waitFor();
  await dialog.getByRole("button", { name: "Done" }).click();
}

/** Adds a row to the variable editor, and returns it. */
export async function addVariable(form, name, value) {
  await form.getByRole("button", { name: /^Add (another )?variable$/ }).click();
  await form.getByLabel("Name", { exact: true }).last().fill(name);
  const row = form.getByRole("group", { name: `Variable ${name}` });
  await row.getByLabel("Value").fill(value);
  return row;
}

function controls(world, page) {
  const dialog = page.getByRole("dialog");
  const cli = (...args) => {
    const { status, stdout, stderr } = world.cli(...args);
    assert.equal(status, 0, stderr);
    return stdout;
  };
  return {
    dialog,
    cli,
    api: (...args) => JSON.parse(cli("api", ...args)),
    click: (name) => page.getByRole("button", { name, exact: true }).click(),
    fill: (label, value) => dialog.getByLabel(label, { exact: true }).fill(value),
    tab: (name) => page.getByRole("tab", { name, exact: true }).click(),
  };
}

const app = (version) => `import http.server, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(f"${version} {os.environ.get('API_TOKEN')}".encode())

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
`;

/** Needs an empty cluster. Everything is configured and checked in the browser, and the repository has no project file. */
export async function settingsSurvivePush(world, page) {
  const { dialog, click, fill, tab } = controls(world, page);
  const repository = await serveRepository(world, "notes", { "main.py": app("first") });
  const host = "my-notes.localhost";
  const visit = () => new Promise((resolve, reject) => http.get({ host: "127.0.0.1", port: world.httpPort, headers: { host } }, (response) => resolve(text(response))).on("error", reject));
  try {
    await page.goto(world.origin);
    await page.getByRole("link", { name: "New", exact: true }).first().click();
    await page.getByRole("link", { name: /^Git repository/ }).click();
    await page.getByLabel("Repository URL", { exact: true }).fill(repository.url);
    await page.getByLabel("Git host", { exact: true }).selectOption("git");
    await page.getByText("Directory, polling and host settings").click();
    await page.getByLabel("Poll interval").fill("10s");
    await click("Deploy repository");
    await page.getByRole("link", { name: "Visit" }).waitFor();
    await page.getByRole("link", { name: "Open service" }).click();

    await tab("Variables");
    await click("Add variable");
    await fill("Name", "API_TOKEN");
    await fill("Value", "hunter2");
    assert.ok(await dialog.getByLabel("Store as a secret").isChecked());
    await dialog.getByRole("region", { name: "Changes to notes" }).getByText("API_TOKEN").waitFor();
    assert.doesNotMatch(await dialog.innerText(), /does not exist/);
    await save(page, { name: "add-variable" });
    await tab("Settings");
    await click("Add domain");
    await fill("Domain", host);
    await save(page);
    await click("Schedule backups");
    await dialog.getByLabel("Frequency").selectOption({ label: "Sundays at 03:00" });
    // Without a mount path, the test does not need root.
    await fill("Mount path", "");
    await save(page, { name: "schedule-backups" });
    await until("the secret at the domain", async () => (await visit()) === "first hunter2");

    repository.commit({ "main.py": app("second") }, "Change the greeting");
    await until("the new commit, with the secret, at the domain", async () => (await visit()) === "second hunter2");
    await page.reload();
    await page.getByText("Sundays at 03:00 (UTC)").waitFor();
    await page.getByRole("region", { name: /^(Overrides|Saved settings)$/ }).getByText(`domain.${host}`).waitFor();
    await page.getByText("Copy as TOML").click();
    await page.locator("main pre", { hasText: 'schedule = "0 3 * * 0"' }).waitFor();
    await inspect(page, "settings");
    await tab("Backups");
    await page.getByText("Sundays at 03:00 UTC").waitFor();

    // A control that moves when the preview arrives would make a click miss it.
    const rollback = /:rollback/;
    let sendPreview;
    const measured = new Promise((resolve) => {
      sendPreview = resolve;
    });
    await page.route(rollback, (route) => measured.then(() => route.continue()));
    await choose(page, "More actions", "Roll back");
    const withSettings = dialog.getByLabel("Code and settings");
    await withSettings.waitFor();
    const position = await withSettings.boundingBox();
    sendPreview();
    await dialog.getByText("Data is not rolled back").waitFor();
    await page.unroute(rollback);
    assert.deepEqual(await withSettings.boundingBox(), position);
    await withSettings.check();
    await dialog.getByLabel("Target release").selectOption("1");
    await dialog.getByText("notes will return to release 1").waitFor();
    for (const kept of ["backup policy", host, "notes-data"]) assert.equal(await dialog.getByRole("list", { name: "Removals" }).getByText(kept).count(), 0);
    await inspect(page, "rollback");
    await click("Cancel");
  } finally {
    world.cli("repo", "disconnect", "-p", "notes", "--yes");
    world.cli("rm", "notes/prod/notes", "--yes");
    world.cli("volume", "rm", "notes/prod/notes-data", "--yes");
    repository.close();
  }
}

/** Runs `test` with the services `web` and `mailer` of one file. `web` exits if BROKEN is set. */
async function withServices(world, page, project, test) {
  const tools = controls(world, page);
  const directory = join(world.dir, project);
  mkdirSync(directory);
  writeFileSync(join(directory, "main.py"), app("web"));
  const web = `[service.web]\nrun = 'test -z "$BROKEN" && exec python3 main.py'\nport = "auto"\ncpu = "0.05..1"\nrestart.delay = "100ms"\n`;
  const deploy = (version) => {
    writeFileSync(join(directory, "optimus.toml"), `${web}env.VERSION = "${version}"\n[service.mailer]\nrun = "sleep 3600"\ndir = "/"\ncpu = 0.05\n`);
    tools.cli("deploy", directory);
  };
  try {
    deploy(1);
    await test({ ...tools, deploy, settings: (name) => tools.api(`/v1/projects/${project}/envs/dev/workloads/${name}/settings`) });
  } finally {
    world.cli("env", "set", `${project}/dev`, "--unprotected");
    for (const name of ["web", "mailer"]) world.cli("rm", `${project}/dev/${name}`, "--yes");
  }
}

export async function settingsForms(world, page) {
  await withServices(world, page, "forms", async ({ dialog, click, fill, tab, deploy, settings }) => {
    const original = settings("web").values;
    await breakAcme(world);
    await page.goto(`${world.origin}/domains?project=forms`);
    await click("Add domain");
    await dialog.getByLabel("Service").selectOption("forms/dev/web");
    await fill("Domain", "https://Forms.example.com/");
    await dialog.getByRole("region", { name: "DNS records" }).getByText("forms.example.com").first().waitFor();
    await save(page, { name: "add-domain" });

    await page.goto(`${world.origin}/services/forms/dev/web?tab=variables`);
    await click("Import .env");
    await fill("Contents of the .env file", '# Local\r\nexport ZIP=007 # text\r\nPORT=3000\r\nDEBUG=1\r\nMOTD="one\r\n# two"\r\nDB_PASSWORD=\'hunter2\'\r\n');
    await dialog.getByText("PORT will be skipped").waitFor();
    await save(page, { name: "import-env" });
    const { release } = settings("web");
    await click("Edit variables");
    await dialog.getByRole("group", { name: "Variable DB_PASSWORD" }).getByLabel("Value").fill("hunter3");
    await click("Remove DEBUG");
    await addVariable(dialog, "REGION", "eu");
    await dialog.getByRole("row", { name: "secrets.DB_PASSWORD current value new value" }).waitFor();
    await save(page, { name: "edit-variables" });
    assert.equal(settings("web").release, release + 1, "three changes make one release");
    await page.getByRole("row", { name: /DB_PASSWORD/ }).getByText("version 2", { exact: true }).waitFor();

    await click("Add variable");
    await fill("Name", "BROKEN");
    await fill("Value", "yes");
    await save(page, { outcome: "was rolled back" });
    await inspect(page, "variables");

    await tab("Settings");
    await click("Edit limits");
    await fill("Memory limit", "lots");
    await dialog.getByRole("alert").waitFor();
    await dialog.getByRole("button", { name: "Save and deploy", disabled: true }).waitFor();
    await fill("Memory limit", "192M");
    await fill("CPU limit (cores)", "2");
    await save(page, { name: "limits" });
    await click("Edit health check");
    await dialog.getByLabel("Check", { exact: true }).selectOption("http");
    await fill("Timeout", "5s");
    await save(page, { name: "health" });
    await click("Edit replicas");
    await click("Autoscaling");
    await fill("Requests per second", "50");
    await save(page, { name: "replicas" });
    deploy(2);
    assert.deepEqual(settings("web").values, {
      ...original,
      domain: ["forms.example.com"],
      env: { VERSION: "2", ZIP: "007", REGION: "eu", MOTD: "one\n# two" },
      secrets: ["DB_PASSWORD"],
      cpu: "0.05..2",
      memory: "192M",
      health: { http: "/", timeout: "5s" },
      replicas: "1..3",
      autoscale: { request_rate: 50 },
    });

    await page.reload();
    await choose(page, "Actions for cpu", "Reset override");
    await save(page, { button: "Reset override" });
    const { cpu, memory } = settings("web").values;
    assert.deepEqual([cpu, memory], [original.cpu, "192M"]);
    await click("Reset all settings");
    await dialog.getByRole("list", { name: "Removals" }).getByText("forms.example.com").waitFor();
    await save(page, { name: "reset-all", button: "Reset all settings" });
    await page.getByText("No saved settings").waitFor();
    assert.deepEqual(settings("web").values, { ...original, env: { VERSION: "2" } });
  });
}

export async function editOneService(world, page) {
  await withServices(world, page, "edits", async ({ dialog, cli, click, fill, deploy, settings }) => {
    // The file that mailer was deployed with is now outdated.
    deploy(2);
    const web = settings("web");
    await page.goto(`${world.origin}/services/edits/dev/mailer`);
    await choose(page, "More actions", "Edit configuration");
    const addLine = async () => {
      await setEditorText(page, `${await editorText(page)}\nenv.MINE = "1"`);
      await page.getByRole("region", { name: "Changes to mailer" }).getByText("env.MINE").waitFor();
    };
    await addLine();
    cli("set", "edits/dev/mailer", "env.THEIRS=yes");
    await page.getByText("mailer changed while you were editing").waitFor();
    await page.getByRole("button", { name: "Deploy", exact: true, disabled: true }).waitFor();
    await inspect(page, "edit-conflict");
    await click("Load current settings");
    await addLine();
    await click("Deploy");
    await dialog.getByRole("button", { name: "Deploy" }).click();
    await until("the deployment", async () => (await page.title()).startsWith("Done: mailer"));
    assert.deepEqual(settings("mailer").values.env, { MINE: "1", THEIRS: "yes" });
    assert.deepEqual(settings("web"), web);

    cli("env", "set", "edits/dev", "--protected");
    await page.goto(`${world.origin}/services/edits/dev/mailer?tab=settings`);
    await click("Edit replicas");
    await fill("Replicas", "2");
    await dialog.getByText("Approval required").waitFor();
    await save(page, { outcome: "not in effect yet" });
    await page.getByRole("main").getByText("is waiting to start").waitFor();
    await inspect(page, "awaiting-approval");
    await page.getByRole("main").getByRole("link", { name: "View deployment", exact: true }).click();
    await page.getByRole("region", { name: "Changed fields of mailer" }).getByText("replicas").waitFor();
    await click("Approve");
    await dialog.getByRole("region", { name: "Changed fields of mailer" }).getByText("replicas").waitFor();
    await inspect(page, "approve");
  });
}
