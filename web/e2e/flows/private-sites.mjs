// Private sites: previews require login by default, and a pull request tries to turn it off.
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { createHmac } from "node:crypto";
import { promisify } from "node:util";
import { serveRepository } from "../git.mjs";
import { noViolations, stranger, until } from "../harness.mjs";
import { requestThroughIngress } from "../ingress.mjs";
import { expectSiteOpen, siteFiles } from "../private-site.mjs";

const HOST = "web.pr-7.private.localhost";
const PASSWORD = "correct horse battery";

async function openPullRequest(world, context, repository) {
  // The git server runs in this process, and could not answer during a synchronous call.
  const { stdout } = await promisify(execFile)(world.optimus, ["repo", "connect", repository.url, "--host=gitea", "--previews", "--json"], { env: world.env });
  repository.git("update-ref", "refs/pull/7/head", "HEAD");
  const head = { ref: "feature", sha: String(repository.git("rev-parse", "HEAD")).trim(), repo: { id: 1 } };
  const data = JSON.stringify({ action: "opened", pull_request: { number: 7, state: "open", title: "Open the site", user: { login: "owner" }, head, base: { ref: "main", repo: head.repo } } });
  const signature = createHmac("sha256", JSON.parse(stdout).webhook_secret).update(data).digest("hex");
  const response = await context.request.post(`${world.origin}/v1/git-hooks/private`, { data, headers: { "content-type": "application/json", "x-gitea-event": "pull_request", "x-gitea-signature": signature } });
  assert.equal(response.status(), 200, await response.text());
  await until("the preview", async () => JSON.parse(world.cli("api", "/v1/previews").stdout).items.some(({ url }) => url?.includes(HOST)), undefined, 500);
}

async function logIn(world, page, user, project) {
  assert.equal(world.cliGiven(`${PASSWORD}\n`, "access", "users", "add", user, "--role", "viewer", "--in", project).status, 0);
  await page.getByLabel("Username").fill(user);
  await page.getByLabel("Password").fill(PASSWORD);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
}

async function exemptPathInConsole(world, page) {
  await page.goto(`${world.origin}/domains?host=${HOST}`);
  await page.getByRole("region", { name: `Details of ${HOST}` }).getByText("Private", { exact: true }).waitFor();
  await page.goto(`${world.origin}/environments?project=private`);
  await page.getByRole("button", { name: /^Actions for .*pr-7$/ }).click();
  await page.getByRole("menuitem", { name: "Edit rules" }).click();
  await page.getByLabel("Paths exempt from login").fill("/hooks");
  await page.getByRole("button", { name: "Save rules" }).click();
  await until("the exempt path", async () => (await requestThroughIngress(world, HOST, "/hooks/git")) === 200);
}

export async function privatePreview(world, adminPage) {
  const repository = await serveRepository(world, "private", siteFiles('{ auth = "none", auth_exempt = ["/orders"] }'));
  const { page, context } = await stranger(world);
  try {
    await openPullRequest(world, context, repository);
    await until("the route", async () => (await requestThroughIngress(world, HOST, "/orders")) === 401);
    const requested = `http://${HOST}:${world.httpPort}/orders/7?q=a%20b&sort=%2Bdate#total`;
    await page.goto(requested);
    await logIn(world, page, "outsider", "another");
    await page.getByText("you do not have access to it").waitFor();
    await noViolations(page, "a refused site login");
    await page.getByRole("button", { name: "Switch user" }).click();
    await logIn(world, page, "reviewer", "private");
    await expectSiteOpen(page, "reviewer");
    assert.equal(page.url(), requested);

    // An altered cookie is refused, and the console's session replaces it without a prompt.
    const cookie = (await context.cookies()).find(({ name }) => name.startsWith("optimus_site_session"));
    await context.addCookies([{ ...cookie, value: cookie.value.replace(".ey", ".ez") }]);
    assert.equal(await page.evaluate(async () => (await fetch("/")).status), 401);
    await page.reload();
    await expectSiteOpen(page, "reviewer");

    await page.goto(`http://localhost:${world.httpPort}/site-login?url=http://foreign.localhost:${world.httpPort}/&state=${"a".repeat(64)}`);
    await page.getByText("foreign.localhost not found").waitFor();
    await context.close();
    await exemptPathInConsole(world, adminPage);
  } finally {
    world.cli("repo", "disconnect", "-p", "private", "--yes");
    world.cli("rm", "private/prod/web", "--yes");
    repository.close();
  }
}
