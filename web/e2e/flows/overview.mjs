// The overview's health banner and activity feed, and the pages of jobs and events.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { noViolations, until } from "../harness.mjs";

const ON_DEMAND = 'runs = { on = "request" }\ncpu = 0.02\nmemory = "16M"';

function deploy(world, project, sections, ...flags) {
  const dir = join(world.dir, project);
  mkdirSync(dir, { recursive: true });
  writeFileSync(join(dir, "optimus.toml"), `project = "${project}"\n${sections}\n`);
  const { status, stderr } = world.cli("deploy", ...flags, dir);
  assert.equal(status, 0, stderr);
}

const remove = (world, address) => world.cli("rm", "--yes", address);

export async function healthBannerShowsServerProblems(world, page) {
  const health = page.getByRole("region", { name: "Health" });
  try {
    deploy(world, "health", `[job.broken]\nrun = "exit 3"\n${ON_DEMAND}`);
    await page.goto(`${world.origin}/overview?project=health`);
    await health.getByRole("heading", { name: "No problems detected" }).waitFor();

    // An outdated list must not leave the page green. A malformed response fails without an error in the browser's log.
    const problemsUrl = /\/v1\/problems/;
    await page.route(problemsUrl, (route) => route.fulfill({ contentType: "application/json", body: "{" }));
    await page.getByText("Health unknown").waitFor();
    assert.equal(await health.count(), 0);
    await page.unroute(problemsUrl);
    await page.goto(`${world.origin}/services?project=health&state=attention`);
    await page.getByText("No matching workloads").waitFor();

    world.cli("run", "health/dev/broken");
    await page.getByRole("link", { name: "Run failed: details for broken" }).waitFor();
    await page.goto(`${world.origin}/overview?project=health`);
    await health.getByRole("heading", { name: "Run failed: health/dev/broken" }).waitFor();

    // The worse problem takes the lead, long before its deployment's deadline.
    deploy(world, "health", '[service.huge]\nrun = "sleep 600"\ncpu = 0.02\nmemory = "900G"', "--no-wait");
    await health.getByRole("heading", { name: "Unavailable: health/dev/huge" }).waitFor();
    await health.getByText(/unschedulable: .*insufficient memory/).first().waitFor();
    for (const name of ["health/dev/broken", "health/dev/huge"]) assert.equal(await health.getByRole("link", { name }).count(), 1, name);
    await page.getByRole("link", { name: "Replicas ready: 0 of 1" }).waitFor();
    await noViolations(page, "the overview with problems");
    await health.getByRole("link", { name: "Diagnose" }).and(page.locator('[href*="/huge"]')).click();
    await page.waitForURL(/\/services\/health\/dev\/huge\?.*tab=diagnosis/);

    await page.goto(`${world.origin}/overview?project=health&environment=staging&range=1h`);
    await health.getByText("There are no workloads in health/staging.").waitFor();
  } finally {
    remove(world, "health/dev/huge");
    remove(world, "health/dev/broken");
  }
}

export async function firingAlertIsProblem(world, page) {
  try {
    deploy(world, "alerted", '[service.app]\nrun = "sleep 600"\ncpu = 0.02\nmemory = "16M"');
    const { status, stderr } = world.cli(..."alerts rules set any-memory -p alerted --metric memory_percent --above 0 --for 0s --severity critical".split(" "));
    assert.equal(status, 0, stderr);
    await page.goto(`${world.origin}/overview?project=alerted`);
    await page.getByRole("region", { name: "Health" }).getByRole("heading", { name: "Alert firing: alerted/dev/app" }).waitFor();
    await page.goto(`${world.origin}/services?project=alerted`);
    await page.getByRole("link", { name: "Alert firing: details for app" }).click();
    await page.waitForURL(/\/alerts\?.*id=/);
  } finally {
    world.cli("alerts", "rules", "rm", "any-memory", "-p", "alerted", "--yes");
    remove(world, "alerted/dev/app");
  }
}

export async function activityGroupsJobRuns(world, page) {
  try {
    deploy(world, "feed", `[job.greet]\nrun = "true"\n${ON_DEMAND}`);
    await page.goto(`${world.origin}/jobs?project=feed`);
    await page.getByRole("link", { name: "greet" }).click();
    for (const number of [1, 2]) {
      await page.getByRole("button", { name: "Run now" }).click();
      await page.getByRole("dialog").getByText("This will start a run of greet.").waitFor();
      await page.getByRole("dialog").getByRole("button", { name: "Run now" }).click();
      // The run's events can arrive before the response that closes the dialog.
      await page.getByRole("dialog").waitFor({ state: "detached" });
      await page.getByRole("row").filter({ hasText: `#${number}` }).getByText("Succeeded").waitFor();
    }

    await page.getByRole("button", { name: "More", exact: true }).click();
    await page.getByRole("link", { name: "Overview" }).click();
    // The job's page has the same list.
    await page.getByRole("heading", { level: 1, name: "Overview" }).waitFor();
    const rows = page.getByRole("list", { name: "Activity" }).locator(":scope > li");
    const runs = rows.filter({ hasText: "2 runs succeeded" });
    await runs.waitFor();
    assert.equal(await rows.filter({ hasText: /Run \d/ }).count(), 1, "all runs share one row");
    assert.equal(await rows.filter({ hasText: "Release 1 is deployed" }).count(), 1, "the deployment has one row");
    await runs.getByRole("button", { name: /^\d+ events$/ }).click();
    await runs.getByText("Run 1 succeeded").waitFor();
    await noViolations(page, "an expanded activity row");

    await page.getByRole("link", { name: "All events" }).click();
    await page.getByRole("group", { name: "Type" }).getByRole("button", { name: "Jobs" }).click();
    await page.getByRole("searchbox", { name: "Search events" }).fill("succeeded");
    await page.waitForURL(/find=succeeded/);
    await until("the two finished runs", async () => (await page.locator("tr[data-index]").count()) === 2);
  } finally {
    remove(world, "feed/dev/greet");
  }
}
