// The ingress: a service's URL, traffic and access log, its domain's certificate, and the login through the ingress.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, noViolations, stranger, until } from "../harness.mjs";
import { breakAcme, requestThroughIngress, selfSignedCertificate } from "../ingress.mjs";

const HOST = "shop.test";
const PROJECT = `project = "edge"
[service.web]
run = "python3 -m http.server --bind 127.0.0.1 $PORT"
domain = "${HOST}"
cpu = 0.05
memory = "8M..64M"
`;

async function flatUrlsAndBudget(world, page) {
  try {
    await page.getByRole("button", { name: "Edit routing" }).click();
    await page.getByLabel("Base domain").fill("apps.corp.test");
    await page.getByLabel("Use flat URLs").check();
    await page.getByLabel("Fallback certificate").fill("off");
    await page.getByRole("button", { name: "Save routing" }).click();
    await until("the flat URL", async () => (await requestThroughIngress(world, "web--dev--edge.apps.corp.test", "/hello.txt")) === 200);
    assert.equal(JSON.parse(world.cli("api", "/v1/ingress").stdout).fallback_certificate, "off");
    await page.getByRole("button", { name: "Edit budget" }).click();
    await page.getByLabel("New certificates per week").fill("20");
    await page.getByRole("button", { name: "Save budget" }).click();
    await page.getByText("0 of 20").waitFor();
  } finally {
    world.cli("domains", "set", "--base-domain=localhost", "--flat-urls=off", "--fallback-certificate=", "--certificate-budget=");
  }
}

export async function domainAndTraffic(world, page) {
  const dir = join(world.dir, "edge");
  mkdirSync(dir, { recursive: true });
  writeFileSync(join(dir, "optimus.toml"), PROJECT);
  writeFileSync(join(dir, "hello.txt"), "hello");
  await breakAcme(world);
  try {
    const { status, stderr } = world.cli("deploy", "--env", "dev", dir);
    assert.equal(status, 0, stderr);
    await until("the route", async () => (await requestThroughIngress(world, "web.dev.edge.localhost", "/hello.txt")) === 200);

    await page.goto(`${world.origin}/services/edge/dev/web`);
    await page.getByRole("button", { name: new RegExp(`^Copy https?://${HOST}`) }).waitFor();
    await page.getByRole("list", { name: "Dependency graph" }).getByRole("link", { name: new RegExp(`^${HOST}`) }).waitFor();
    await page.getByRole("img", { name: /^Request rate/ }).waitFor();
    await page.getByRole("tab", { name: "Logs" }).click();
    await page.getByRole("combobox", { name: "Source" }).selectOption("Requests");
    await page.getByRole("log").getByText(/GET web\.dev\.edge\.localhost\/hello\.txt 200/).waitFor();

    await page.goto(`${world.origin}/?project=edge`);
    const health = page.getByRole("region", { name: "Problems" });
    await health.getByText(`certificate of ${HOST} could not be issued`).waitFor();
    await health.getByRole("link", { name: "View domain" }).click();
    const details = page.getByRole("region", { name: `Details of ${HOST}` });
    await details.getByText("Next attempt").waitFor();
    await noViolations(page, "a failed certificate order");
    await details.getByRole("button", { name: "Renew certificate" }).click();
    await page.getByRole("dialog").getByRole("button", { name: "Renew certificate" }).click();
    await details.getByText("2 failed orders in a row").waitFor();

    await page.getByRole("tab", { name: "Ingress" }).click();
    await page.getByRole("region", { name: "Ingress nodes" }).getByText(String(world.httpPort)).waitFor();
    await flatUrlsAndBudget(world, page);
    await page.getByRole("button", { name: "Edit ACME settings" }).click();
    await page.getByLabel("Order and renew certificates automatically").uncheck();
    await page.getByRole("button", { name: "Save ACME settings" }).click();
    await page.getByRole("dialog").waitFor({ state: "detached" });
    assert.equal(JSON.parse(world.cli("api", "/v1/ingress").stdout).acme, false);
    await editDnsSolver(world, page);

    const { cert, key } = selfSignedCertificate(world, HOST);
    await page.getByRole("tab", { name: "Certificates" }).click();
    await page.getByRole("button", { name: "Upload certificate" }).click();
    const dialog = page.getByRole("dialog");
    await dialog.getByLabel("Name", { exact: true }).fill("shop");
    for (const [label, file] of [["Certificate chain", cert], ["Private key", key]]) {
      await dialog.getByLabel(`${label} file`).setInputFiles(file);
      await until(label, () => dialog.getByLabel(label, { exact: true }).inputValue());
    }
    await noViolations(page, "the certificate upload");
    await dialog.getByRole("button", { name: "Save certificate" }).click();
    await dialog.waitFor({ state: "detached" });
    await page.getByRole("tab", { name: "Domains" }).click();
    await page.getByRole("row").filter({ hasText: HOST }).getByText("Supplied").waitFor();

    await page.getByRole("tab", { name: "Certificates" }).click();
    await choose(page, "Actions for shop", "Delete certificate");
    await dialog.getByRole("button", { name: "Delete certificate" }).click();
    await page.getByText("No certificates yet").waitFor();
  } finally {
    world.cli("rm", "--yes", "edge/dev/web");
  }
}

/** ACME must be off, so that nothing contacts the solver. */
async function editDnsSolver(world, page) {
  const dialog = page.getByRole("dialog");
  const save = async (solver, fields) => {
    await page.getByRole("button", { name: "Edit DNS solver" }).click();
    await dialog.getByRole("combobox", { name: "Solver" }).selectOption(solver);
    for (const [label, value] of Object.entries(fields)) await dialog.getByLabel(label).fill(value);
    assert.doesNotMatch(await dialog.textContent(), /c2VjcmV0/);
    await noViolations(page, "the DNS solver");
    await dialog.getByRole("button", { name: "Save DNS solver" }).click();
    await dialog.waitFor({ state: "detached" });
    return JSON.parse(world.cli("api", "/v1/ingress").stdout);
  };
  await save("rfc2136", { "Primary name server": "ns.shop.test", "TSIG key name": "acme", "TSIG secret": "c2VjcmV0" });
  await page.getByText("ns.shop.test:53").waitFor();
  assert.equal((await save("rfc2136", { "TSIG key name": "renamed" })).acme_dns_user, "renamed");
  assert.equal((await save("", {})).acme_dns, undefined);
}

export async function loginThroughIngress(world) {
  const link = world.cli("console").stdout.trim();
  assert.equal(new URL(link).origin, `http://localhost:${world.httpPort}`);
  const { page, context } = await stranger(world);
  let frames = 0;
  page.on("websocket", (socket) => socket.on("framereceived", () => frames++));
  await page.goto(link);
  await until("a message on the WebSocket, which must use the page's scheme", () => frames > 0);
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  // The session must survive a reload, and a change must pass the server's origin check.
  await page.goto(new URL("/domains?tab=ingress", link).href);
  await page.getByRole("button", { name: "Edit routing" }).click();
  await page.getByRole("button", { name: "Save routing" }).click();
  await page.getByRole("dialog").waitFor({ state: "detached" });
  await context.close();
}
