// Alert rules, silences and notification receivers.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { choose, noViolations } from "../harness.mjs";

const items = (world, path) => JSON.parse(world.cli("api", path).stdout).items;

/** Submits the open dialog and waits until it has closed. */
async function submit(page, button) {
  await page.getByRole("dialog").getByRole("button", { name: button, exact: true }).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
}

export async function alertRuleSilenceAndReceiver(world, page) {
  const dialog = page.getByRole("dialog");
  const bodies = [];
  const receiver = createServer(async (request, response) => {
    bodies.push(Buffer.concat(await request.toArray()).toString());
    response.end();
  }).listen(0, "127.0.0.1");
  await once(receiver, "listening");
  try {
    // The router must not parse a hexadecimal ID as a number with an exponent.
    await page.goto(`${world.origin}/alerts?id=1234567890e1`);
    await page.getByText("Alert not found").waitFor();
    await page.getByRole("navigation", { name: "Breadcrumb" }).getByText("1234567890e1").waitFor();
    await page.getByRole("link", { name: "View all alerts" }).click();

    await page.getByRole("tab", { name: "Rules" }).click();
    await page.getByRole("button", { name: "Create rule" }).click();
    await dialog.getByLabel("Name", { exact: true }).fill("huge");
    await dialog.getByLabel("Applies to").selectOption("Nodes and control plane");
    await dialog.getByLabel("Metric or condition").selectOption("memory");
    await dialog.getByLabel("Threshold (MiB)").fill("4194304");
    await dialog.getByRole("region", { name: "Preview" }).getByText("Threshold 4 TiB", { exact: true }).waitFor();
    await noViolations(page, "the rule editor");
    await submit(page, "Save rule");
    const saved = items(world, "/v1/alert-rules").find(({ name }) => name === "huge");
    assert.deepEqual([saved.scope, saved.spec], [{ nodes: true }, { metric: "memory", above: 2 ** 42, for: "5m", severity: "warning" }]);
    await choose(page, "Actions for huge for all nodes", "Delete rule");
    await submit(page, "Delete rule");

    // Enabling a disabled default rule leaves no override behind.
    for (const action of ["Disable rule", "Enable rule"]) {
      await choose(page, "Actions for quorum-at-risk for all nodes", action);
      await submit(page, action);
    }
    assert.deepEqual(items(world, "/v1/alert-rules").filter(({ name, source }) => ["huge", "quorum-at-risk"].includes(name) && source !== "default"), []);

    await page.getByRole("tab", { name: "Silences" }).click();
    await page.getByRole("button", { name: "Create silence" }).click();
    await dialog.getByLabel("Rule", { exact: true }).selectOption("quorum-at-risk");
    await submit(page, "Create silence");
    await choose(page, "Actions for quorum-at-risk", "End silence");
    await submit(page, "End silence");
    assert.ok(!items(world, "/v1/silences").some(({ rule }) => rule === "quorum-at-risk"));

    await page.getByRole("tab", { name: "Receivers" }).click();
    await page.getByRole("button", { name: "Add receiver" }).click();
    await dialog.getByLabel("Name", { exact: true }).fill("pager");
    await dialog.getByLabel("Kind").selectOption("Webhook");
    await dialog.getByLabel("URL", { exact: true }).fill(`http://127.0.0.1:${receiver.address().port}/alerts`);
    await dialog.getByLabel("Projects (optional)").fill("billing, payroll");
    await submit(page, "Save receiver");
    await page.getByText("Warning and critical alerts of billing, payroll").waitFor();
    await choose(page, "Actions for pager", "Send test notification");
    await dialog.getByRole("button", { name: "Send test notification" }).click();
    await dialog.getByText("Test notification delivered").waitFor();
    assert.equal(JSON.parse(bodies[0]).receiver, "pager");
    await submit(page, "Done");
    await choose(page, "Actions for pager", "Delete receiver");
    await submit(page, "Delete receiver");
    assert.ok(!items(world, "/v1/notification-receivers").some(({ name }) => name === "pager"));
  } finally {
    receiver.close();
    receiver.closeAllConnections();
  }
}
