// A rehearsal is turned on in the settings, stops a deploy that breaks the current release, and is then accepted.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { until } from "../harness.mjs";
import { requestThroughIngress } from "../ingress.mjs";
import { inspect, save } from "./configure.mjs";
import { run } from "./service.mjs";

const server = (column) => `import os, subprocess
from http.server import BaseHTTPRequestHandler, HTTPServer
class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        failed = self.path == "/orders" and subprocess.call(["psql", os.environ["URL"], "-qAtc", "select max(${column}) from invoices"])
        self.send_response(500 if failed else 200)
        self.end_headers()
HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
`;

/** Deploys the service `billing` beside the database `db`. Its code reads `column`. */
function deployBilling(world, [project, environment], column, migration, ...flags) {
  const dir = join(world.dir, "billing");
  mkdirSync(dir, { recursive: true });
  const service = '[service.billing]\nrun = "python3 server.py"\nport = "auto"\ncpu = "0.05..1"\nenv.URL = "{{ databases.db.url }}"\nrelease_command = "sh migrate.sh"\n';
  writeFileSync(join(dir, "optimus.toml"), `project = "${project}"\n${service}`);
  writeFileSync(join(dir, "server.py"), server(column));
  writeFileSync(join(dir, "migrate.sh"), `psql "$URL" -qc '${migration}'`);
  return world.cli("deploy", dir, "--env", environment, ...flags);
}

/** Deploys and visits the service. `enable` turns its rehearsal on. Returns the deployment that the rehearsal then stops. */
export async function stopBreakingDeploy(world, place, enable) {
  const first = deployBilling(world, place, "total", "create table if not exists invoices as select n as total from generate_series(1, 200000) n");
  assert.equal(first.status, 0, first.stderr);
  for (const path of ["/", "/orders"]) await requestThroughIngress(world, `billing.${place[1]}.${place[0]}.localhost`, path);
  await until("the access log", () => world.cli("logs", `${place.join("/")}/billing`, "--access").stdout.includes("/orders"), undefined, 500);
  await enable();
  const second = deployBilling(world, place, "cents", "alter table invoices alter total type bigint; alter table invoices rename total to cents", "--json");
  assert.equal(second.status, 6, second.stderr);
  return JSON.parse(second.stdout).deployments[0].id;
}

export async function rehearseAndAccept(world, page) {
  const dialog = page.getByRole("dialog");
  const id = await stopBreakingDeploy(world, ["stock", "dev"], async () => {
    await page.goto(`${world.origin}/services/stock/dev/billing?tab=settings`);
    await page.getByRole("button", { name: "Edit release command" }).click();
    await dialog.getByLabel("Rehearse on a copy of the data").check();
    await dialog.getByLabel("Longest lock").fill("1m");
    await save(page, { name: "release-command" });
  });
  await page.goto(`${world.origin}/deployments/${id}`);
  await page.getByText("Dropped or renamed: invoices.total").waitFor();
  await page.getByText("Failed paths: /orders").waitFor();
  await inspect(page, "rehearsal");
  await page.getByRole("button", { name: "Deploy anyway" }).click();
  await dialog.getByRole("button", { name: "Deploy anyway" }).click();
  const newest = () => JSON.parse(run(world, "deployments", "stock/dev/billing", "--json")).items[0];
  await until("the accepted deploy", () => newest().phase === "done", undefined, 500);
  assert.equal(newest().rehearsal.result, "accepted");
}
