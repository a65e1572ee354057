// Managed databases, with the machine's PostgreSQL. With OPTIMUS_SHOTS=DIR, the pages are also saved as screenshots.
import assert from "node:assert/strict";
import { chmodSync } from "node:fs";
import { choose, expectToast, until } from "../harness.mjs";
import { inspect, save } from "./configure.mjs";
import { rehearseAndAccept } from "./rehearsal.mjs";
import { deploy, run, SLEEP } from "./service.mjs";

const ENVIRONMENT = "/v1/projects/stock/envs/dev";

export async function createAndConnectDatabase(world, page) {
  const dialog = page.getByRole("dialog");
  const button = (name) => page.getByRole("button", { name, exact: true });
  const field = (label) => page.getByLabel(label, { exact: true });
  const fact = (label) => page.locator(`dt:text-is("${label}") + dd`);
  const api = (path) => JSON.parse(run(world, "api", path));
  const urlIn = (service, variable) => world.cli("exec", `stock/dev/${service}`, "--", "printenv", variable).stdout.trim();
  const begin = async (version) => {
    await page.goto(`${world.origin}/databases?project=stock&environment=dev`);
    await page.getByRole("link", { name: "Create database" }).first().click();
    await field("Version").fill(version);
    await field("Service to connect (optional)").selectOption("web");
    await page.getByText("The service already has the variable").waitFor();
  };
  const installed = Object.entries(api("/v1/nodes").items[0].attributes).find(([name]) => name === "toolchain.postgres")?.[1];
  const version = /^\d+/.exec(installed ?? "")?.[0] ?? assert.fail("PostgreSQL is not installed");
  // Under a root agent, the database runs as a user of its own, which must reach its volume.
  chmodSync(world.dir, 0o711);
  try {
    deploy(world, "stock", `[service.web]\n${SLEEP}env.DATABASE_URL = "old"\n[service.worker]\n${SLEEP}`);
    await page.goto(`${world.origin}/databases?project=stock`);
    await page.getByText("No databases yet").waitFor();
    await inspect(page, "databases-empty");

    await begin(version);
    await field("Database name").fill("worker");
    await button("Create database").click();
    await page.getByText("stock/dev/worker already exists").waitFor();
    await field("Database name").fill("db");
    await field("Memory (optional)").fill("1M");
    await button("Create database").click();
    await page.getByText("needs a memory limit of at least").waitFor();
    await inspect(page, "database-form");

    // No node has this much memory, so the database cannot start, and the service must keep its variable.
    await field("Memory (optional)").fill("900G");
    await button("Create database").click();
    await page.getByText("insufficient memory").first().waitFor();
    await page.getByText("web is not connected yet").waitFor();
    await inspect(page, "database-failed");
    await button("Delete").click();
    await dialog.getByLabel("Type db to confirm").fill("db");
    await dialog.getByRole("button", { name: "Delete", exact: true }).click();
    await page.getByText("No databases yet").waitFor();
    assert.equal(api(`${ENVIRONMENT}/workloads/web`).spec.env.DATABASE_URL, "old");

    await begin(version);
    await button("Create database").click();
    await page.getByText("The change is in effect.").waitFor();
    await inspect(page, "database-created");
    await page.getByRole("link", { name: "Open database" }).click();
    await button("Connect service").click();
    await dialog.getByLabel("Service", { exact: true }).selectOption("worker");
    await field("Variable").fill("STOCK_URL");
    await save(page, { name: "database-connect" });
    await fact("Used by").getByText("web, worker").waitFor();

    await button("Reveal URL").click();
    await dialog.getByRole("button", { name: "Reveal URL" }).click();
    const url = await dialog.getByText(/^postgresql:/).textContent();
    await button("Done").click();
    assert.deepEqual([urlIn("web", "DATABASE_URL"), urlIn("worker", "STOCK_URL")], [url, url]);

    run(world, "backup", "run", "stock/dev/db");
    await fact("Size").getByText(/^[\d.]+ Mi?B$/).waitFor();
    await fact("Connections").getByText(/^\d+ of \d+$/).waitFor();
    await fact("Recovery point").getByText(/^(Now|.* ago) \(only on its own node\)$/).waitFor();
    await page.getByRole("list", { name: "Dependency graph" }).getByRole("link", { name: /^web .*Depends on db/ }).waitFor();
    await inspect(page, "database");
    await page.getByRole("tab", { name: "Settings" }).click();
    await button("Edit limits").waitFor();
    assert.doesNotMatch(await page.getByRole("main").innerText(), /\/bin\/sh|Edit replicas|Add volume|Add domain/);

    await page.goto(`${world.origin}/databases?project=stock`);
    await page.getByRole("row", { name: new RegExp(`PostgreSQL ${version}.*Ready.*B \\d+ of \\d+.*Only on its own node.*web ?\\+1 more`) }).getByTitle("web, worker").waitFor();
    await inspect(page, "databases");
    await choose(page, "Actions for stock/dev/db", "Rotate password");
    await expectToast(page, "Rotating the password", () => dialog.getByRole("button", { name: "Rotate password" }).click());
    await until("the new password in web", () => ![url, ""].includes(urlIn("web", "DATABASE_URL")), undefined, 500);

    await page.goto(`${world.origin}/services/stock/dev/db?tab=backups`);
    await button("Restore").first().click();
    await field("Database name").fill("web");
    await dialog.getByText("stock/dev/web already exists").waitFor();
    await field("Database name").fill("old");
    await dialog.getByText("will be restored").waitFor();
    await inspect(page, "database-restore");
    await dialog.getByRole("button", { name: "Restore", exact: true }).click();
    await page.getByText("database stock/dev/old is running").waitFor();

    const sql = (name, query) => world.cli("db", "shell", `stock/dev/${name}`, "--", "-qAtc", query).stdout.trim();
    sql("db", "create table orders as select generate_series(1, 12500) as n");
    sql("db", "delete from orders where n > 100");
    await until("the deletion to be archived", () => world.cli("db", "history", "stock/dev/db").stdout.includes("orders"), undefined, 500);
    await page.reload();
    await page.getByRole("row", { name: /orders 12,?400 rows deleted.*db shell/ }).waitFor();
    await inspect(page, "database-history");
    await button("Restore to just before this").click();
    await dialog.getByText("will be restored").waitFor();
    await dialog.getByRole("button", { name: "Restore", exact: true }).click();
    await page.getByText("database stock/dev/db-restored is running").waitFor();
    assert.equal(sql("db-restored", "select count(*) from orders"), "12500");

    await rehearseAndAccept(world, page);
  } finally {
    for (const name of ["web", "worker", "billing", "db", "old", "db-restored"]) world.cli("rm", `stock/dev/${name}`, "--yes");
  }
}
