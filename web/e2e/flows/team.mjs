// A team member's way in: an invitation, a console limited to one project, and the login after a revoked session.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, noViolations, settled, stranger } from "../harness.mjs";
import { inspect } from "./configure.mjs";

const PASSWORD = "correct horse battery";

async function createLink(page, note) {
  const dialog = page.getByRole("dialog");
  await page.getByRole("button", { name: "Invite user" }).click();
  await dialog.getByLabel("Role", { exact: true }).selectOption("viewer");
  await dialog.getByLabel("Project (optional)").fill("guests");
  await dialog.getByLabel("Note (optional)").fill(note);
  await noViolations(page, "the invitation form");
  await dialog.getByRole("button", { name: "Create link" }).click();
  const link = await dialog.getByText("#invitation=").textContent();
  await dialog.getByText("works only on your machine").waitFor();
  await noViolations(page, "the invitation link");
  await dialog.getByRole("button", { name: "Done" }).click();
  return link;
}

async function browseWithoutDenials(world, page) {
  const denied = [];
  page.on("response", (response) => response.status() === 403 && denied.push(response.url()));
  await page.getByRole("button", { name: "More", exact: true }).click();
  const links = await page.getByRole("navigation", { name: "Main" }).getByRole("link").evaluateAll((all) => all.map(({ pathname }) => pathname));
  assert.ok(links.includes("/services") && !links.includes("/nodes"), String(links));
  for (const path of [...links, "/?project=guests", "/services/guests/dev/idle", "/nodes"]) {
    await page.goto(world.origin + path);
    await settled(page);
    assert.deepEqual(await page.getByRole("main").getByRole("alert").allTextContents(), [], path);
  }
  await page.getByText("You cannot view this page").waitFor();
  await page.getByRole("link", { name: "Overview", exact: true }).click();
  await page.getByRole("heading", { name: "Resource usage of guests" }).waitFor();
  await settled(page);
  assert.deepEqual(denied, []);
}

async function deployIsDisabled(world, page) {
  for (const [path, name] of [["/?project=guests", "New"], ["/services", "New"], ["/databases", "Create database"], ["/jobs", "Deploy a project file"]]) {
    await page.goto(world.origin + path);
    assert.match(await page.getByRole("button", { name, exact: true, disabled: true }).first().getAttribute("title"), /^Requires the "deploy" permission/);
  }
  await page.goto(`${world.origin}/new/git`);
  await page.getByText("You cannot deploy").waitFor();
  await inspect(page, "new-denied");
}

export async function invitedViewer(world, admin) {
  const dir = join(world.dir, "guests");
  mkdirSync(dir);
  writeFileSync(join(dir, "optimus.toml"), 'name = "idle"\nproject = "guests"\nrun = "sleep 1000"\ncpu = 0.01\nmemory = "16M"\n');
  const deployed = world.cli("deploy", dir);
  assert.equal(deployed.status, 0, deployed.stderr);
  const { page, context } = await stranger(world);
  await admin.goto(`${world.origin}/access?tab=invitations`);
  const link = await createLink(admin, "for Ines");
  const revoked = await createLink(admin, "a mistake");
  await noViolations(admin, "the invitations");
  await choose(admin, "Actions for a mistake", "Revoke invitation");
  await admin.getByRole("dialog").getByRole("button", { name: "Revoke invitation" }).click();
  await admin.getByRole("dialog").waitFor({ state: "detached" });
  await page.goto(revoked);
  await page.getByText("This invitation is not valid").waitFor();
  await noViolations(page, "an invalid invitation");

  await page.goto(link);
  await page.getByLabel("Username").fill("ines");
  for (const label of ["Password", "Confirm password"]) await page.getByLabel(label, { exact: true }).fill(PASSWORD);
  await noViolations(page, "the sign-up form");
  assert.equal(page.url(), `${world.origin}/invite`);
  await page.getByRole("button", { name: "Create account" }).click();
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  assert.ok(!world.said().includes("opt_invite_"), "the token is in the server's log");
  await browseWithoutDenials(world, page);
  await page.getByRole("button", { name: "Project: guests" }).waitFor();
  await noViolations(page, "a project viewer's overview");
  assert.equal(await page.getByText(/Setup checklist|Nodes up/).count(), 0);
  await deployIsDisabled(world, page);

  await page.goto(link);
  await page.getByText("This invitation is not valid").waitFor();
  for (const change of ["disable", "enable"]) world.cli("access", "users", change, "ines");
  const requested = `${world.origin}/alerts?tab=silences`;
  await page.goto(requested);
  await page.getByText("Your session has ended").waitFor();
  await noViolations(page, "the login after a revoked session");
  await page.getByLabel("Username").fill("ines");
  await page.getByLabel("Password").fill(PASSWORD);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await page.waitForURL(requested);

  world.cli("access", "revoke", "ines", "viewer", "--in", "guests");
  await page.getByRole("heading", { name: "You have no access yet" }).waitFor();
  await context.close();
  world.cli("access", "users", "rm", "ines");
  assert.equal(world.cli("rm", "guests/dev/idle", "--yes").status, 0);
}
