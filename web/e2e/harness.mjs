// A real `optimus dev` on fresh ports and in a fresh directory, and a browser that is logged in. All of it ends with `end`.
import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { closeSync, existsSync, mkdirSync, mkdtempSync, openSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { basename, extname, join } from "node:path";
import { chromium } from "playwright-core";

// A certificate that a person would be asked about also has to do for WebSockets; and those of files shown by OPTIMUS_SITE go to this host.
const FLAGS = ["--ignore-certificate-errors", "--disable-features=LocalNetworkAccessChecks", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"];
export const PATIENCE = Number(process.env.OPTIMUS_PATIENCE ?? 180_000);

// The headless shell has the same engine, but spends no CPU time on the browser's own interface.
const BROWSER = ["/usr/bin/chromium-headless-shell"].find(existsSync) ?? "/usr/bin/chromium";

export const launch = () => chromium.launch({ executablePath: BROWSER, args: FLAGS, timeout: PATIENCE });

const RULES = ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa", "wcag22aa"];
const AXE = readFileSync(createRequire(import.meta.resolve("@axe-core/playwright")).resolve("axe-core/axe.min.js"), "utf8");

const AXE_STRIDE = Number(process.env.OPTIMUS_AXE_STRIDE ?? 1);
let axeCalls = 0;

/** WCAG 2.2 AA, as far as a program can tell. */
export async function noViolations(page, where) {
  // A check takes seconds, so `make test` runs a fixed sample of them.
  if (axeCalls++ % AXE_STRIDE > 0) return;
  // AxeBuilder would inject axe twice per check and describe every passing element, which takes longer than the check itself.
  if (!(await page.evaluate(() => "axe" in window))) await page.evaluate(`${AXE};undefined`);
  const violations = await page.evaluate(async (runOnly) => (await axe.run({ runOnly, resultTypes: ["violations"] })).violations, RULES);
  const told = violations.map((v) => `${v.id}: ${v.nodes.map((n) => n.html).slice(0, 3).join(" | ")}`);
  assert.deepEqual(told, [], `axe on ${where}`);
}

/** Resolves to a listener, or to nothing if the port is taken. */
const listen = (port) =>
  new Promise((done, failed) => {
    const server = createServer();
    server.on("error", (error) => (error.code === "EADDRINUSE" ? done() : failed(error)));
    server.listen(port, "127.0.0.1", () => done(server));
  });

/** The ports between those of the Rust tests and the kernel's ephemeral ports. Each process claims one block. */
const PORTS = { first: 32_000, end: 32_768, block: 96 };

/** Listens on the first port of a free block until the process exits, and returns that port. */
async function claimPorts() {
  for (let port = PORTS.first; port < PORTS.end; port += PORTS.block) {
    if ((await listen(port))?.unref()) return port;
  }
  throw new Error(`other tests use all ports from ${PORTS.first} to ${PORTS.end - 1}`);
}

const CLAIMED_PORT = await claimPorts();
/** The ports of replicas. The rest of the block is for `freePort`. */
const FIRST_PORT = CLAIMED_PORT + 1;
const LAST_PORT = FIRST_PORT + 60;
const isReplicaPort = (port) => port >= FIRST_PORT && port <= LAST_PORT;
const SPARE_PORTS = CLAIMED_PORT + PORTS.block - 1 - LAST_PORT;
let portsTried = 0;

/** Returns an unused port that no other process will take, so its listener can be restarted. */
export async function freePort() {
  for (let attempt = 0; attempt < SPARE_PORTS; attempt++) {
    const port = LAST_PORT + 1 + (portsTried++ % SPARE_PORTS);
    const listener = await listen(port);
    if (listener) return new Promise((done) => listener.close(() => done(port)));
  }
  throw new Error(`no free port in the block at ${CLAIMED_PORT}`);
}

export async function until(what, condition, patience = PATIENCE, pause = 50) {
  for (const end = Date.now() + patience; ; ) {
    const found = await condition();
    if (found) return found;
    if (Date.now() > end) throw new Error(`gave up waiting for ${what}`);
    await new Promise((next) => setTimeout(next, pause));
  }
}

/** To something on a page with the Tab key alone, from its heading, which has the focus when the page is new. */
export async function tabTo(page, target, most = 150) {
  // What is not there yet may come before what then has the focus.
  await target.waitFor();
  await page.getByRole("heading", { level: 1 }).focus();
  for (let n = 0; n < most; n++) {
    await page.keyboard.press("Tab");
    if (await target.evaluate((element) => element === document.activeElement)) return;
  }
  throw new Error(`no way to ${target} by ${most} times Tab`);
}

/** Opens the menu with this label and selects an item. */
export async function choose(page, menu, item) {
  await page.getByRole("button", { name: menu, exact: true }).click();
  await page.getByRole("menuitem", { name: item, exact: true }).click();
}

/** Runs `action` and waits for a toast. The page records it, because a slow test could miss it before it disappears. */
export async function expectToast(page, text, action) {
  const seen = await page.evaluateHandle((text) => {
    const state = { shown: false };
    const observer = new MutationObserver(() => {
      state.shown = [...document.querySelectorAll('[role="status"]')].some((status) => status.textContent.includes(text));
      if (state.shown) observer.disconnect();
    });
    observer.observe(document.body, { childList: true, subtree: true });
    return state;
  }, text);
  await action();
  await until(`the toast "${text}"`, () => seen.evaluate(({ shown }) => shown));
}

const ended = (child) => child.exitCode !== null || child.signalCode !== null;
const stop = async (child, signal) => {
  if (ended(child)) return;
  child.kill(signal);
  await new Promise((done) => child.once("exit", done));
};

/** Only the logs of the last run are kept. */
const KEPT_LOGS = join(process.env.CARGO_TARGET_DIR ?? join(import.meta.dirname, "../../target"), "test-logs", `console.${basename(process.argv[1], ".mjs")}`);
rmSync(KEPT_LOGS, { recursive: true, force: true });
/** Only the end of a longer log is kept. */
const LOG_BYTES_MAX = 8 << 20;

/** Copies the logs of the processes that run in `dir`, before it is deleted. */
function keepLogs(dir) {
  mkdirSync(KEPT_LOGS, { recursive: true });
  const logs = [...readdirSync(dir).filter((name) => name.endsWith(".log")), "state/agent/proxy/proxy.log"];
  for (const log of logs.filter((name) => existsSync(join(dir, name)))) {
    writeFileSync(join(KEPT_LOGS, basename(log)), readFileSync(join(dir, log)).subarray(-LOG_BYTES_MAX));
  }
  console.error(`---- the complete logs are in ${KEPT_LOGS}`);
}

/** Prints the open pages and the end of the server's log, and keeps the complete logs. */
export async function reportFailure(world) {
  for (const page of world.browser.contexts().flatMap((context) => context.pages())) {
    console.error(`---- ${page.url()}\n${await page.locator("body").innerText().catch(() => "")}`);
  }
  console.error(`---- optimus dev\n${world.said().slice(-3000)}`);
  keepLogs(world.dir);
}

/** `prepare` is given the directory of it all before anything runs. `ingress` has the ports to use instead of free ones. */
export async function start(optimus, examples, prepare = () => {}, ingress = {}) {
  const dir = mkdtempSync(join(tmpdir(), "optimus-console-"));
  prepare(dir);
  const env = { ...process.env, XDG_CONFIG_HOME: join(dir, "config"), XDG_DATA_HOME: join(dir, "data"), HOME: dir, NO_COLOR: "1" };
  const [api, agent, httpPort] = [await freePort(), await freePort(), ingress.http ?? (await freePort())];
  const proxy = ["--http-listen", `127.0.0.1:${httpPort}`, "--https-listen", `127.0.0.1:${ingress.https ?? (await freePort())}`, "--tunnel-listen", "127.0.0.1:0"];
  const ports = `${FIRST_PORT}-${LAST_PORT}`;
  const args = ["dev", "--data-dir", join(dir, "state"), "--api-listen", `127.0.0.1:${api}`, "--agent-listen", `127.0.0.1:${agent}`, "--ports", ports, ...proxy];
  /** Starts `optimus` with its output in NAME.log. A pipe could fill up and block it while `cli` waits. */
  const spawnLogged = (name, words, variables) => {
    const log = openSync(join(dir, `${name}.log`), "a");
    const child = spawn(optimus, words, { env: variables, stdio: ["ignore", log, log] });
    closeSync(log);
    // An uncaught exception ends the test without `end`.
    const interrupt = () => child.kill("SIGINT");
    process.once("exit", interrupt);
    child.once("exit", () => process.off("exit", interrupt));
    return child;
  };
  const server = spawnLogged("dev", args, { ...env, OPTIMUS_TEST_STARTUP_CHECK_SPEEDUP: "10", OPTIMUS_TEST_HOST_ROOT: "/nonexistent" });
  const said = () => readFileSync(join(dir, "dev.log"), "utf8");
  const cli = (...words) => cliGiven("", ...words);
  /** The same with something on standard input. */
  const cliGiven = (input, ...words) => {
    const { status, stdout, stderr } = spawnSync(optimus, words, { env, encoding: "utf8", input });
    return { status, stdout, stderr };
  };
  let browser;
  /** Processes that were started beside the server. */
  const also = [];
  const end = async () => {
    await browser?.close();
    await Promise.all(also.map((child) => stop(child, "SIGTERM")));
    await stop(server, "SIGINT");
    rmSync(dir, { recursive: true, force: true });
  };
  try {
    await until("the server", () => {
      if (server.exitCode !== null) throw new Error(`optimus dev ended:\n${said()}`);
      return cli("status").status === 0;
    });
    // A plan that is made before the agent has connected is not repeated.
    await until("the node", () => JSON.parse(cli("nodes", "--json").stdout).items.some((node) => node.phase === "up"));
    for (const example of examples) {
      const { status, stderr } = cli("deploy", example);
      if (status !== 0) throw new Error(stderr);
    }
    browser = await launch();
  } catch (error) {
    keepLogs(dir);
    await end();
    throw error;
  }
  return { optimus, dir, env, cli, cliGiven, browser, server, also, spawnLogged, said, end, httpPort, origin: `https://127.0.0.1:${api}` };
}

const KINDS = { ".html": "text/html; charset=utf-8", ".js": "text/javascript; charset=utf-8", ".css": "text/css; charset=utf-8", ".svg": "image/svg+xml", ".woff2": "font/woff2", ".png": "image/png", ".webmanifest": "application/manifest+json" };

/**
 * With OPTIMUS_SITE=fresh the files last built are shown, not those in the binary, which need not be linked anew while a
 * page is worked on. The policy stays the server's.
 */
async function fresh(context, origin) {
  const site = new URL("../dist/site/", import.meta.url).pathname;
  const policy = (await context.request.get(origin, { headers: { accept: "text/html" } })).headers()["content-security-policy"] ?? "";
  await context.route(
    (url) => ["127.0.0.1", "localhost"].includes(url.hostname) && !url.pathname.startsWith("/v1") && !isReplicaPort(url.port),
    (route) => {
      const path = join(site, new URL(route.request().url()).pathname);
      const file = extname(path) && existsSync(path) ? path : join(site, "index.html");
      return route.fulfill({ body: readFileSync(file), headers: { "content-type": KINDS[extname(file)] ?? "text/plain", "content-security-policy": policy } });
    },
  );
}

/** Runs in the page. As on a busy machine, reads then finish in any order, and a change is visible before its response arrives. */
function delayResponses(maxMs) {
  const send = window.fetch;
  window.fetch = async (url, options) => {
    const response = await send(url, options);
    const isRead = (options?.method ?? "GET") === "GET";
    await new Promise((resolve) => setTimeout(resolve, maxMs * (isRead ? Math.random() ** 3 : 1)));
    return response;
  };
}

/** A page of a browser of its own, where nobody is logged in. */
export async function stranger(world) {
  // Without reduced motion, axe could measure the contrast of a dialog that is still fading in.
  const context = await world.browser.newContext({ ignoreHTTPSErrors: true, viewport: { width: 1440, height: 900 }, reducedMotion: "reduce" });
  // Also of pages that are opened later.
  context.setDefaultTimeout(PATIENCE);
  if (process.env.OPTIMUS_SITE === "fresh") await fresh(context, world.origin);
  if (process.env.OPTIMUS_JITTER_MS) await context.addInitScript(delayResponses, Number(process.env.OPTIMUS_JITTER_MS));
  const page = await context.newPage();
  return { page, context };
}

/** A page logged in by a link of its own; what it complains of is gathered in `faults`. */
export async function open(world) {
  const { page, context } = await stranger(world);
  const faults = [];
  // A preview that races with a new release gets a 409.
  const isStalePreview = (message) => message.text().includes("status of 409") && message.location().url.includes("dry_run=true");
  const isInvalidSearch = (message) => message.text().includes("status of 400") && message.location().url.includes("unclosed");
  page.on("console", (message) => message.type() === "error" && !isStalePreview(message) && !isInvalidSearch(message) && faults.push(message.text()));
  page.on("pageerror", (error) => faults.push(String(error)));
  const foreign = [];
  page.on("request", (request) => !request.url().startsWith(world.origin) && !request.url().startsWith("blob:") && foreign.push(request.url()));
  const link = world.cli("console", "--direct").stdout.trim();
  await page.goto(link);
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  // Browsers list as errors what are answers: not logged in, written wrongly, just removed. And what was under way when something
  // else on this machine changed its network.
  const rest = () => faults.filter((text) => !/status of 4(01|04|22)|ERR_NETWORK_CHANGED/.test(text));
  return { page, context, faults: rest, foreign };
}

const web = "/services/python-web/dev/web";
export const PAGES = [
  ["projects", "/"],
  ["project", "/?project=python-web&environment=dev"],
  ["project-settings", "/projects/python-web/settings"],
  ["overview", "/overview"],
  ["overview-scoped", "/overview?project=python-web&environment=dev"],
  ["services", "/services"],
  ["service", web],
  ...["replicas", "logs", "metrics", "deployments", "variables", "settings", "config", "backups", "events", "access", "diagnosis"].map((tab) => [`service-${tab}`, `${web}?tab=${tab}`]),
  ["service-recommendations", `${web}?tab=recommendations`],
  ["service-access-log", `${web}?tab=logs&source=access`],
  ...["errors", "requests"].map((view) => [`service-logs-${view}`, `${web}?tab=logs&view=${view}`]),
  ["service-replica", `${web}?tab=replicas&replica=web-0`],
  ...["metrics", "logs", "terminal", "diagnosis"].map((view) => [`service-replica-${view}`, `${web}?tab=replicas&replica=web-0&view=${view}`]),
  ["new", "/new"],
  ...["git", "image", "database", "compose", "template", "worker", "cron"].map((source) => [`new-${source}`, `/new/${source}`]),
  ["deploy", "/deploy"],
  ["change", "/deploy?project=python-web&environment=dev&workload=web"],
  ["pipelines", "/pipelines"],
  ["changes", "/deployments"],
  ["deployments", "/deployments?tab=deployments"],
  ["builds", "/deployments?tab=builds"],
  ["environments", "/environments"],
  ["domains", "/domains"],
  ["domain", "/domains?host=web.dev.python-web.localhost"],
  ...["certificates", "ingress"].map((tab) => [`domains-${tab}`, `/domains?tab=${tab}`]),
  ["databases", "/databases"],
  ["jobs", "/jobs"],
  ["backups", "/backups"],
  ["nodes", "/nodes"],
  ["nodes-map", "/nodes?view=map"],
  ["nodes-compact", "/nodes?view=map&zoom=compact"],
  ["nodes-dense", "/nodes?view=map&zoom=dense"],
  ["resources", "/resources"],
  ["resources-nodes", "/resources?of=nodes&by=memory"],
  ...["quotas", "pools", "volumes"].map((tab) => [tab, `/resources?tab=${tab}`]),
  ...["sizing", "forecasts"].map((tab) => [tab, `/resources?tab=${tab}`]),
  ["council", "/council"],
  ...["history", "healing"].map((tab) => [`council-${tab}`, `/council?tab=${tab}`]),
  ["secrets", "/secrets"],
  ["alerts", "/alerts"],
  ...["rules", "silences", "receivers"].map((tab) => [`alerts-${tab}`, `/alerts?tab=${tab}`]),
  ["logs-projects", "/logs"],
  ["logs", "/logs?project=python-web&environment=dev"],
  ...["errors", "requests"].map((view) => [`logs-${view}`, `/logs?project=python-web&environment=dev&view=${view}`]),
  ["events", "/events"],
  ["access", "/access"],
  ...["invitations", "roles", "keys", "sessions", "providers"].map((tab) => [`access-${tab}`, `/access?tab=${tab}`]),
  ["access-check", "/access?tab=check&permission=view"],
  ["audit", "/audit"],
  ["audit-entry", "/audit?row=1"],
  ["settings", "/settings"],
  ...["keys", "webhooks", "git", "templates", "rebalancing", "requests"].map((tab) => [`settings-${tab}`, `/settings?tab=${tab}`]),
  ["nothing", "/no/such/page"],
];

/** Those of a thing whose name is not known before; where the API is played, any name will do. */
export const PLAYED = [
  ["project-main", "/?project=shop"],
  ["deployment", "/deployments/00000000-0000-4000-8000-000000000001"],
  ...["previews", "repositories"].map((tab) => [`pipelines-${tab}`, `/pipelines?tab=${tab}`]),
  ...["test", "staging"].map((stage) => [`pipeline-run-${stage}`, `/pipelines/shop/1?stage=${stage}`]),
  ["new-progress", "/new/progress?deployments=00000000-0000-4000-8000-000000000001"],
  ["new-progress-git", "/new/progress?repository=shop"],
  ["alert", "/alerts?id=3f9c01d2a7b4"],
  ["build", "/builds/00000000-0000-4000-8000-000000000001"],
  ["database", "/services/shop/prod/db"],
  ["node", "/nodes/fra-1"],
  ["job", "/services/shop/prod/invoices"],
  ["promotion", "/environments?project=shop&from=staging&to=prod"],
  ["promotion-refused", "/environments?project=search&from=staging&to=prod"],
  ["recommendation", "/council?id=1"],
  ["login", "/login"],
  ["two-factor", "/two-factor"],
  ["invite", "/invite#invitation=opt_invite_0"],
  ["admit", `/admit#${"0".repeat(32)}`],
];

/** Loaded, and its first answers there. */
export async function settled(page) {
  await page.getByRole("heading", { level: 1 }).first().waitFor();
  await until("the first answers", async () => (await page.locator('[aria-label="Loading"]').count()) === 0);
  await page.evaluate(() => document.fonts.ready);
}

/** As it is in both themes, wide, middling and narrow. */
export async function picture(page, path) {
  for (const theme of ["light", "dark"]) {
    await page.evaluate((to) => (document.documentElement.dataset.theme = to), theme);
    for (const width of [320, 768, 1440]) {
      await page.setViewportSize({ width, height: 900 });
      await page.screenshot({ path: `${path}-${theme}-${width}.png`, fullPage: true });
    }
  }
}
