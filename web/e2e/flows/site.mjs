// A service's redirects, headers, pages, access and maintenance mode, as the console sets them and a visitor sees them.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, noViolations, stranger, until } from "../harness.mjs";
import { requestThroughIngress } from "../ingress.mjs";

const HOST = "blog.localhost";
const PROJECT = `project = "blog"
[service.web]
run = "python3 -m http.server --bind 127.0.0.1 $PORT"
domain = "${HOST}"
cpu = 0.05
memory = "8M..64M"
`;

async function edit(page, label, fill) {
  await page.getByRole("button", { name: label }).click();
  const dialog = page.getByRole("dialog");
  await fill(dialog);
  await dialog.getByRole("region", { name: "Preview" }).getByText(/^ingress/).first().waitFor();
  await noViolations(page, label);
  await dialog.getByRole("button", { name: "Save and deploy" }).click();
  await dialog.getByRole("region", { name: "Preview" }).waitFor({ state: "detached" });
  await page.reload();
}

/** Checks that the ingress admits only a user. */
async function expectOnlyLogin(world, host) {
  await until("the login", async () => (await requestThroughIngress(world, host, "/")) === 401);
  const headers = { "x-optimus-site-token": world.cli("domains", "token", host).stdout.trim() };
  await until("the site", async () => (await requestThroughIngress(world, host, "/", headers)) === 200);
}

export async function environmentRequiresLogin(world, page) {
  const dir = join(world.dir, "intranet");
  mkdirSync(dir, { recursive: true });
  writeFileSync(join(dir, "optimus.toml"), PROJECT.replace('"blog"', '"intranet"').replace(/^domain.*/m, 'port = "auto"'));
  try {
    const { status, stderr } = world.cli("deploy", "--env", "dev", dir);
    assert.equal(status, 0, stderr);
    await page.goto(`${world.origin}/environments?project=intranet`);
    await choose(page, "Actions for intranet/dev", "Edit rules");
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("Require login").check();
    await noViolations(page, "the login rule");
    await dialog.getByRole("button", { name: "Save rules" }).click();
    await dialog.waitFor({ state: "detached" });
    await expectOnlyLogin(world, "web.dev.intranet.localhost");
  } finally {
    world.cli("rm", "--yes", "intranet/dev/web");
  }
}

export async function siteSettings(world, page) {
  const dir = join(world.dir, "blog");
  mkdirSync(dir, { recursive: true });
  writeFileSync(join(dir, "optimus.toml"), PROJECT);
  writeFileSync(join(dir, "index.html"), "<p>Welcome</p>".repeat(200));
  const visitor = await stranger(world);
  const visit = () => visitor.page.goto(`http://www.${HOST}:${world.httpPort}/?at=${Date.now()}`);
  const hasStatus = (host, status) => until(`status ${status} from ${host}`, async () => (await requestThroughIngress(world, host, "/")) === status);
  const settings = `${world.origin}/services/blog/dev/web?tab=settings`;
  try {
    const { status, stderr } = world.cli("deploy", "--env", "dev", dir);
    assert.equal(status, 0, stderr);
    await page.goto(settings);
    await edit(page, "Edit pages", (dialog) => dialog.getByLabel("Maintenance page", { exact: true }).fill("<h1>Back at noon</h1>"));
    await edit(page, "Edit responses", async (dialog) => {
      await dialog.getByLabel("Response headers").fill("X-Frame-Options: DENY");
      await dialog.getByLabel("Compress responses").check();
    });
    await edit(page, "Edit redirects", (dialog) => dialog.getByLabel("Redirected hosts").fill(`https://WWW.${HOST}/`));
    await hasStatus(`www.${HOST}`, 308);
    const headers = (await visit()).headers();
    assert.deepEqual([new URL(visitor.page.url()).hostname, headers["x-frame-options"], headers["content-encoding"]], [HOST, "DENY", "gzip"]);
    assert.equal(await visitor.page.getByText("Welcome").count(), 200);

    await page.goto(`${world.origin}/domains?project=blog`);
    await page.getByText(`Redirects to ${HOST}`).waitFor();
    await choose(page, `Actions for ${HOST}`, "Start maintenance");
    await page.getByRole("dialog").getByRole("button", { name: "Start maintenance" }).click();
    await page.getByText("In maintenance").first().waitFor();
    await hasStatus(HOST, 503);
    await visit();
    await visitor.page.getByRole("heading", { name: "Back at noon" }).waitFor();

    await page.goto(settings);
    await page.getByRole("button", { name: "End maintenance" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "End maintenance" }).click();
    await hasStatus(HOST, 200);
    await edit(page, "Edit access", (dialog) => dialog.getByLabel("Require login").check());
    await expectOnlyLogin(world, HOST);
    assert.equal(world.cli("deploy", "--env", "dev", dir).status, 0);
    await expectOnlyLogin(world, HOST);
  } finally {
    await visitor.context.close();
    world.cli("rm", "--yes", "blog/dev/web");
  }
}
