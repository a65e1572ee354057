// Two-factor login with codes from oathtool, and two tabs or users that act at once.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, expectToast, noViolations, stranger } from "../harness.mjs";
import { expectSiteOpen, siteFiles } from "../private-site.mjs";

const PASSWORD = "correct horse battery";

/** Each code works once. The server also accepts the next one, so the test need not wait for it. */
const oathtool = (secret, seconds = 0) => execFileSync("oathtool", ["--totp", "--base32", `--now=@${Math.floor(Date.now() / 1000) + seconds}`, secret], { encoding: "utf8" }).trim();

const button = (page, name) => page.getByRole("button", { name, exact: true });

function succeeds({ status, stdout, stderr }) {
  assert.equal(status, 0, stderr);
  return stdout;
}

async function enterPassword(page, user) {
  await page.getByLabel("Username").fill(user);
  await page.getByLabel("Password").fill(PASSWORD);
  await button(page, "Log in").click();
}

async function enterCode(page, code, label = "Verify code") {
  await page.getByLabel("Two-factor code").fill(code);
  await button(page, label).click();
}

async function enroll(page) {
  await page.getByRole("img", { name: "QR code of the setup key" }).waitFor();
  await noViolations(page, "the two-factor setup");
  const secret = await page.locator("pre").innerText();
  const code = oathtool(secret);
  await enterCode(page, code, "Enable two-factor login");
  await page.getByRole("heading", { name: "Recovery codes" }).waitFor();
  const recoveryCodes = (await page.locator("pre").innerText()).split("\n");
  await button(page, "Continue").click();
  return { secret, code, recoveryCodes };
}

function deployPrivateSite(world) {
  const dir = join(world.dir, "two-factor");
  mkdirSync(dir);
  for (const [name, text] of Object.entries(siteFiles('{ auth = "login" }'))) writeFileSync(join(dir, name), text);
  succeeds(world.cli("deploy", dir, "--env", "totp"));
  return `http://web.totp.private.localhost:${world.httpPort}`;
}

/** Tabs that start at the same moment have no cookie yet, so each gets its own nonce. */
async function openSiteInTwoTabs(world, site, code) {
  const { page, context } = await stranger(world);
  await page.goto(`${site}/first`);
  await context.clearCookies();
  const second = await context.newPage();
  await second.goto(`${site}/second`);
  await second.getByLabel("Username").waitFor();
  await enterPassword(page, "tess");
  await enterCode(page, code);
  for (const tab of [page, second]) await expectSiteOpen(tab, "tess");
  assert.deepEqual([page.url(), second.url()], [`${site}/first`, `${site}/second`]);
  await context.close();
}

function logInWithCli(world, recoveryCode) {
  const ca = join(world.dir, "two-factor-ca.pem");
  writeFileSync(ca, JSON.parse(succeeds(world.cli("api", "/v1/cluster"))).ca_pem);
  const env = { ...world.env, XDG_CONFIG_HOME: join(world.dir, "tess") };
  const logIn = (...flags) => execFileSync(world.optimus, ["login", world.origin, "--ca-file", ca, "--user", "tess", ...flags], { env, input: `${PASSWORD}\n`, stdio: "pipe" });
  assert.throws(() => logIn(), /two-factor code is required/);
  logIn("--otp", recoveryCode);
  assert.throws(() => logIn("--otp", recoveryCode), /incorrect two-factor code/);
}

async function signUpWhileRequired(world) {
  const link = succeeds(world.cli("access", "invite", "viewer"));
  const { page, context } = await stranger(world);
  await page.goto(`${world.origin}/invite#${link.match(/invitation=\w+/)[0]}`);
  await page.getByLabel("Username").fill("tom");
  for (const label of ["Password", "Confirm password"]) await page.getByLabel(label, { exact: true }).fill(PASSWORD);
  await button(page, "Create account").click();
  await enroll(page);
  await button(page, "User menu: tom").waitFor();
  await context.close();
}

export async function twoFactorLogin(world, adminPage) {
  succeeds(world.cliGiven(`${PASSWORD}\n`, "access", "users", "add", "tess", "--role", "viewer"));
  const { page, context } = await stranger(world);
  try {
    const site = deployPrivateSite(world);
    await page.goto(`${world.origin}/access?tab=sessions`);
    await enterPassword(page, "tess");
    await page.getByText("Enable two-factor login").click();
    await page.getByLabel("Current password").fill(PASSWORD);
    await button(page, "Continue").click();
    const { secret, code, recoveryCodes } = await enroll(page);
    await page.getByText("You have 10 recovery codes left.").waitFor();

    await choose(page, "User menu: tess", "Log out");
    await enterPassword(page, "tess");
    await enterCode(page, code);
    await page.getByText("has already been used").waitFor();
    await noViolations(page, "a rejected code");
    await enterCode(page, oathtool(secret, 30));
    await button(page, "User menu: tess").waitFor();
    await openSiteInTwoTabs(world, site, recoveryCodes[0]);
    logInWithCli(world, recoveryCodes[1]);

    await adminPage.goto(`${world.origin}/access?tab=sessions`);
    await button(adminPage, "Require for all users").click();
    await expectToast(adminPage, "Two-factor login is required.", () => button(adminPage.getByRole("dialog"), "Require for all users").click());
    await signUpWhileRequired(world);
    succeeds(world.cli("access", "2fa", "reset", "tess"));
    await page.reload();
    await enterPassword(page, "tess");
    assert.notEqual((await enroll(page)).secret, secret);
    await button(page, "User menu: tess").waitFor();
    await context.close();
  } finally {
    world.cli("access", "2fa", "require", "--off");
    world.cli("rm", "private/totp/web", "--yes");
  }
}

export async function concurrentSecretWrites(world, page) {
  const version = () => JSON.parse(succeeds(world.cli("api", "/v1/projects/race/envs/dev/secrets/TOKEN"))).version;
  const set = (value) => succeeds(world.cliGiven(value, "secret", "set", "race/dev/TOKEN"));
  const dialog = page.getByRole("dialog");
  await page.goto(`${world.origin}/secrets?project=race&environment=dev`);
  await button(page, "Add secret").first().click();
  await dialog.getByLabel("Name", { exact: true }).fill("TOKEN");
  await dialog.getByLabel("Value", { exact: true }).fill("from the console");
  set("first");
  await button(dialog, "Add secret").click();
  await dialog.getByText("already exists").waitFor();
  await button(dialog, "Cancel").click();

  await choose(page, "Actions for race/dev/TOKEN", "Update value");
  await dialog.getByLabel("Value", { exact: true }).fill("from the console");
  await dialog.getByText("have not loaded").waitFor({ state: "detached" });
  set("second");
  await button(dialog, "Update value").click();
  await dialog.getByText("has changed since it was read").waitFor();
  assert.equal(version(), 2);
  await button(dialog, "Allow overwrite").click();
  await expectToast(page, "Saved a new version of TOKEN.", () => button(dialog, "Update value").click());
  assert.equal(version(), 3);
}
