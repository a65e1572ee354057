// Logging in with an identity provider: a real one (`oidc-provider`) behind HTTPS, in a browser and for a command line.
import assert from "node:assert/strict";
import { execFile, spawn, spawnSync } from "node:child_process";
import { mkdirSync, readdirSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:https";
import { join } from "node:path";
import { AxeBuilder } from "@axe-core/playwright";
import Provider from "oidc-provider";
import { choose, freePort, open, reportFailure, start, stranger, until } from "./harness.mjs";
import { expectSiteOpen, siteFiles } from "./private-site.mjs";

const SECRET = "a secret of the client, with : and %";

/** Whoever gives a name is let in by it; all are in the group `platform`. */
async function provider(world) {
  const [key, cert] = ["provider-key.pem", "provider-cert.pem"].map((name) => join(world.dir, name));
  const extensions = ["subjectAltName=IP:127.0.0.1", "basicConstraints=critical,CA:FALSE"].flatMap((text) => ["-addext", text]);
  const made = spawnSync("openssl", ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=provider", "-keyout", key, "-out", cert, ...extensions]);
  assert.equal(made.status, 0, String(made.stderr ?? made.error));
  const issuer = `https://127.0.0.1:${await freePort()}`;
  const client = { client_id: "optimus", client_secret: SECRET, redirect_uris: [`${world.origin}/login`, `http://localhost:${world.httpPort}/login`], response_types: ["code"], grant_types: ["authorization_code"] };
  const claims = (id) => ({ sub: `id-${id}`, preferred_username: id, groups: ["platform"] });
  const of = new Provider(issuer, {
    clients: [client],
    scopes: ["openid", "profile", "groups"],
    claims: { profile: ["preferred_username"], groups: ["groups"] },
    findAccount: (_, id) => ({ accountId: id, claims: () => claims(id) }),
    pkce: { required: () => true },
    cookies: { keys: ["one of the provider's own"] },
  });
  const server = createServer({ key: readFileSync(key), cert: readFileSync(cert) }, of.callback());
  await new Promise((done) => server.listen(Number(new URL(issuer).port), "127.0.0.1", done));
  const end = () => {
    server.close();
    server.closeAllConnections();
  };
  return { issuer, cert, end };
}

/** Goes through the provider's own pages. */
async function logIn(page, name) {
  // These pages import a web font.
  await page.route((url) => !/^127\.0\.0\.1$|(^|\.)localhost$/.test(url.hostname), (route) => route.abort());
  await page.getByRole("button", { name: "Log in with Staff" }).click();
  await page.getByPlaceholder("Enter any login").fill(name);
  await page.getByPlaceholder("and password").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

/** The cluster's CA, as somebody is given it who has never been here. */
function clusterCa(world) {
  const contexts = join(world.dir, "config/optimus/contexts");
  const path = join(world.dir, "cluster-ca.pem");
  writeFileSync(path, JSON.parse(readFileSync(join(contexts, readdirSync(contexts)[0]), "utf8")).ca_pem);
  return path;
}

async function noViolations(page) {
  const { violations } = await new AxeBuilder({ page }).analyze();
  assert.deepEqual(violations.map((found) => `${found.id}: ${found.nodes[0]?.html}`), [], page.url());
}

async function addProvider(world, { issuer, cert }) {
  const command = ["access", "providers", "set", "staff", "--label", "Staff", "--issuer", issuer, "--client-id", "optimus"];
  // The provider runs in this process, and could not answer the check during a synchronous call.
  const set = (...flags) => new Promise((done) => execFile(world.optimus, [...command, ...flags], { env: world.env }, (error, _, stderr) => done(`${error?.code ?? 0} ${stderr}`)).stdin.end(`${SECRET}\n`));
  assert.match(await set("--strict"), /^1 .*certificate/s);
  assert.equal(world.cli("access", "providers", "show", "staff").status, 3);
  assert.match(await set("--ca-file", cert), /^0 saved.*add `groups`/s);
  assert.match(await set("--scopes", "profile,groups"), /^0 warning: saved.*certificate/s);

  const { page, context } = await open(world);
  await page.goto(`${world.origin}/access?tab=providers`);
  await choose(page, "Actions for Staff", "Edit provider");
  const save = page.getByRole("button", { name: "Save provider" });
  await page.setViewportSize({ width: 375, height: 700 });
  await save.click();
  const error = page.getByText(/was not saved.*certificate/);
  await until("the error to scroll into view", async () => (await error.boundingBox()).y < (await save.boundingBox()).y);
  await page.setViewportSize({ width: 1440, height: 900 });
  await noViolations(page);
  await page.getByLabel("CA certificate").fill(readFileSync(cert, "utf8"));
  await save.click();
  await page.getByText("Identity provider saved").waitFor();
  await noViolations(page);
  await context.close();
}

async function acceptInvitations(world) {
  const invite = () => world.cli("access", "invite", "viewer", "--in", "shop").stdout.trim();
  const { page, context } = await stranger(world);
  await page.goto(`${world.origin}/invite${new URL(invite()).hash}`);
  await logIn(page, "ivo");
  await page.getByRole("button", { name: "Accept as ivo" }).waitFor();
  await noViolations(page);
  await page.getByRole("button", { name: "Accept as ivo" }).click();
  await page.getByText("No workloads in shop").waitFor();
  await context.close();

  const options = { env: { HOME: join(world.dir, "invited") }, encoding: "utf8" };
  const login = spawnSync(world.optimus, ["login", world.origin, "--ca-file", clusterCa(world), "--user", "ida", "--invitation", invite()], { ...options, input: "correct horse battery\n" });
  assert.match(spawnSync(world.optimus, ["whoami"], options).stdout, /^ida at .*viewer in shop/s, login.stderr);
}

async function openPrivateSite(world) {
  const dir = join(world.dir, "private");
  mkdirSync(dir);
  for (const [name, text] of Object.entries(siteFiles('{ auth = "login" }'))) writeFileSync(join(dir, name), text);
  const { status, stderr } = world.cli("deploy", "--env", "dev", dir);
  assert.equal(status, 0, stderr);
  const { page, context } = await stranger(world);
  const requested = `http://web.dev.private.localhost:${world.httpPort}/orders?page=2`;
  await page.goto(requested);
  await logIn(page, "olga");
  await expectSiteOpen(page, "olga");
  assert.equal(page.url(), requested);
  await context.close();
}

export async function elsewhere(optimus) {
  // The provider is on this host as well, and its pages are not ours.
  delete process.env.OPTIMUS_SITE;
  const step = (what) => console.log(`  ${what}`);
  const world = await start(optimus, []);
  let staff;
  try {
    staff = await provider(world);
    step("checks an identity provider when it is saved");
    await addProvider(world, staff);
    step("accepts invitations through single sign-on and with the CLI");
    await acceptInvitations(world);

    step("returns an SSO user to the requested page, once their group has a role");
    assert.equal(world.cliGiven("correct horse battery\n", "access", "users", "add", "vera", "--role", "admin").status, 0);
    assert(!world.cli("access", "providers", "--json").stdout.includes(SECRET), "the secret can be read");
    const { page, context } = await stranger(world);
    const requested = `${world.origin}/alerts?tab=rules`;
    await page.goto(requested);
    await page.getByRole("button", { name: "Log in with Staff" }).waitFor();
    await noViolations(page);
    await logIn(page, "olga");
    await page.getByRole("heading", { name: "You have no access yet" }).waitFor();
    await page.getByRole("listitem").getByText("platform").waitFor();
    await noViolations(page);
    assert.equal(world.cli("access", "grant", "--group", "platform", "developer").status, 0);
    await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
    const me = await (await context.request.get(`${world.origin}/v1/me`)).json();
    assert.deepEqual([me.user, me.roles], ["olga", [{ role: "developer", group: "platform" }]]);
    assert.equal(page.url(), requested);

    step("lets a command line in whose page somebody opens");
    // With contexts of its own, as on another machine.
    const env = { HOME: join(world.dir, "elsewhere"), NO_COLOR: "1" };
    const command = spawn(world.optimus, ["login", world.origin, "--ca-file", clusterCa(world)], { env });
    let said = "";
    for (const stream of [command.stdout, command.stderr]) stream.on("data", (bytes) => (said += bytes));
    const ended = new Promise((done) => command.once("exit", done));
    const [link] = await until("the link", () => said.match(/https:\S+\/admit#[0-9a-f]{32}/));
    // An open console would go to the login page on its own, and interrupt the next navigation.
    await page.goto("about:blank");
    await context.clearCookies();
    await page.goto(link);
    await logIn(page, "olga");
    const shown = said.match(/shows the code (\S+)/)[1];
    await page.getByText(shown, { exact: true }).waitFor();
    await noViolations(page);
    await page.getByRole("button", { name: "Authorize CLI" }).click();
    await page.getByRole("status").getByText("The CLI is logged in as olga").waitFor();
    assert.equal(await ended, 0, said);
    const whoami = spawnSync(world.optimus, ["whoami"], { env, encoding: "utf8" });
    assert.match(whoami.stdout, /^olga at /, whoami.stderr);
    await context.close();

    step("opens a private site through single sign-on");
    await openPrivateSite(world);

    step("lets nobody take over a name that has a password here");
    const { page: theirs, context: own } = await stranger(world);
    await theirs.goto(`${world.origin}/login`);
    await logIn(theirs, "vera");
    await theirs.getByText("was created manually").waitFor();
    assert.equal((await own.request.get(`${world.origin}/v1/me`)).status(), 401);
    await own.close();
  } catch (error) {
    await reportFailure(world);
    throw error;
  } finally {
    staff?.end();
    await world.end();
  }
}

if (process.argv[1] === import.meta.filename) await elsewhere(process.argv[2]);
