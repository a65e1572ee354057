// The console against a real server and agent, in Chromium: as a user meets it.
import assert from "node:assert/strict";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Commands } from "./commands.mjs";
import { elsewhere } from "./elsewhere.mjs";
import { editorText, setEditorText } from "./flows/editor.mjs";
import { DEFAULT_TIER, flows } from "./flows/index.mjs";
import { choose, expectToast, freePort, noViolations, open, PAGES, reportFailure, settled, start, stranger, tabTo, until } from "./harness.mjs";

// CI may keep only the last lines of the output, so they repeat the start of the error and its location.
process.on("uncaughtException", (error) => {
  const lines = String(error?.stack ?? error).split("\n");
  console.error(error, ["\n---- failed", ...lines.slice(0, 6), ...lines.filter((line) => /^ +at .*\/e2e\//.test(line)).slice(0, 4)].join("\n"));
  process.exit(1);
});

const [optimus] = process.argv.slice(2);
const root = new URL("../../", import.meta.url).pathname;
const world = await start(optimus, [], (dir) => {
  // Data that is no service's, and its operator's word that the shop may have it.
  for (const made of ["site", "state/agent"]) mkdirSync(join(dir, made), { recursive: true });
  writeFileSync(join(dir, "site/index.html"), "first");
  writeFileSync(join(dir, "state/agent/node.toml"), `[backup.directories]\nshop = [${JSON.stringify(join(dir, "site"))}]\n`);
});
const step = (what) => console.log(`  ${what} (at ${Math.round(process.uptime())} s)`);

try {
  const { page, context, faults, foreign } = await open(world);
  /** Asks the API as whoever is logged in on a page. */
  const asker = (of) => (method, path, body) =>
    of.evaluate(
      async ([method, path, body]) => {
        const headers = { "content-type": "application/json", "idempotency-key": crypto.randomUUID() };
        const response = await fetch(path, { method, headers, body: body && JSON.stringify(body) });
        return { status: response.status, body: await response.json().catch(() => undefined) };
      },
      [method, path, body],
    );
  const ask = asker(page);
  const deploy = page.getByRole("button", { name: "Deploy", exact: true });
  /** The dialog asks nothing, so its button has the focus. */
  const deployByKeys = async () => {
    await until("what it would do", async () => (await deploy.getAttribute("aria-disabled")) === null);
    await tabTo(page, deploy);
    await page.keyboard.press("Enter");
    await page.getByRole("dialog").waitFor();
    await page.keyboard.press("Enter");
  };
  const watched = (end) => until(`the page to say: ${end}`, async () => (await page.title()).startsWith(end));
  const replicasReady = (tab, n) => tab.getByRole("link", { name: `Replicas ready: ${n} of ${n}` }).waitFor();
  const asks = page.getByRole("dialog");
  step("logs in by a link, which is good once");
  assert.equal(new URL(page.url()).hash, "", "the code stays in nobody's history");
  const cookie = (await context.cookies()).find((c) => c.name === "__Host-optimus");
  assert.ok(cookie?.httpOnly && cookie.secure && cookie.sameSite === "Strict");

  step("shows the first steps, and deploys the example from its folder");
  await page.getByRole("heading", { name: "Welcome to Optimus" }).waitFor();
  await page.getByText("1 of 4 steps done").waitFor();
  await page.getByRole("link", { name: "Deploy from the browser" }).click();
  await page.getByRole("link", { name: "Project file" }).click();
  await page.getByLabel("Upload folder").setInputFiles(join(root, "examples/python-web"));
  await page.getByText("Starts 3 replicas on 1 node").waitFor();
  await deployByKeys();
  await page.getByRole("link", { name: "View deployment" }).click();
  await page.getByRole("heading", { level: 1, name: "web, release 1" }).waitFor();
  await page.getByRole("list", { name: "Stages" }).waitFor();
  await watched("Done: web");

  step("shows the example and follows a scale that was made elsewhere");
  await page.goto(`${world.origin}/overview`);
  await replicasReady(page, 3);
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  assert.equal(world.cli("scale", "web", "2").status, 0);
  await replicasReady(page, 2);

  step("keeps one stream for all tabs, which another tab takes over");
  const other = await context.newPage();
  let sockets = 0;
  other.on("websocket", () => sockets++);
  await other.goto(`${world.origin}/overview`);
  await other.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  assert.equal(world.cli("scale", "web", "1").status, 0);
  await replicasReady(other, 1);
  assert.equal(sockets, 0, "a stream of its own");
  await page.reload();
  await until("the other tab to take over", () => sockets === 1);
  assert.equal(world.cli("scale", "web", "2").status, 0);
  await replicasReady(page, 2);
  await other.close();

  step("scales by hand, with the keyboard alone");
  await page.keyboard.press("Control+k");
  await asks.getByRole("combobox").fill("web/dev");
  // Enter takes what is found by then.
  await page.getByRole("option", { selected: true }).getByText("python-web/dev/web", { exact: true }).waitFor();
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "web" }).waitFor();
  const graph = page.getByRole("list", { name: "Dependency graph" });
  await graph.getByRole("link", { name: /^web Ready 2\/2/ }).waitFor();
  await tabTo(page, page.getByRole("button", { name: "More actions" }));
  await page.keyboard.press("Enter");
  await page.getByRole("menuitem", { name: "Scale" }).press("Enter");
  await page.getByLabel("Save the count").press("Space");
  await page.getByRole("spinbutton", { name: "Replicas" }).fill("3");
  await page.keyboard.press("Enter");
  await graph.getByRole("link", { name: /^web Ready 3\/3/ }).waitFor();
  await asks.waitFor({ state: "detached" });

  step("goes by keys alone, and says which there are");
  await page.keyboard.press("g");
  await page.keyboard.press("s");
  await page.getByRole("heading", { level: 1, name: "Services" }).waitFor();
  await page.getByRole("region", { name: "Services" }).focus();
  await page.keyboard.press("j");
  await page.locator("tr[data-index] a:focus").waitFor();
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "web" }).waitFor();
  await page.keyboard.press("?");
  await page.getByRole("dialog", { name: "Keyboard shortcuts" }).waitFor();
  await noViolations(page, "the keys");
  await page.keyboard.press("Escape");

  step("shows the health checks and the diagnosis of a replica");
  await page.getByRole("link", { name: "Replicas", exact: true }).click();
  await page.getByRole("region", { name: "Replicas" }).getByRole("link", { name: "web-0" }).click();
  await page.getByRole("region", { name: "Health checks" }).getByText("HTTP 200").first().waitFor();
  await page.getByRole("button", { name: "Diagnosis", exact: true }).click();
  await page.getByText("web-0 is running and ready").waitFor();
  await page.getByRole("region", { name: "Recent events" }).waitFor();

  step("opens a terminal and the logs, with the keyboard alone");
  await tabTo(page, page.getByRole("button", { name: "Terminal", exact: true }));
  await page.keyboard.press("Enter");
  await page.getByText("Connected", { exact: true }).waitFor();
  await page.getByRole("textbox", { name: "Terminal input" }).pressSequentially("echo in-$((6*7))\n");
  await until("the answer of the shell", async () => (await page.locator(".xterm").innerText()).includes("in-42"));
  await noViolations(page, "the terminal");

  await tabTo(page, page.getByRole("tab", { selected: true }));
  await page.keyboard.press("ArrowRight");
  await page.getByRole("tab", { name: "Deployments", selected: true }).waitFor();
  await page.keyboard.press("ArrowRight");
  await page.getByRole("log").getByText("web-0").first().waitFor();
  await page.getByRole("combobox", { name: "Replica" }).selectOption("web-0");
  await page.waitForURL(/replica=web-0/);
  await until("only the logs of web-0", async () => {
    const text = await page.getByRole("log").innerText();
    return text.includes("web-0") && !text.includes("web-1");
  });

  step("searches the logs");
  await page.getByRole("searchbox", { name: "Search logs" }).fill("/GET .healthz/");
  await page.keyboard.press("Enter");
  await page.getByRole("log").locator("mark").first().waitFor();
  await page.getByRole("log").getByRole("button", { name: "Line details" }).last().click();
  await page.getByRole("link", { name: "Show surrounding lines" }).click();
  await page.waitForURL(/around=/);
  await page.getByRole("log").locator("[aria-current]").getByText("web-0").waitFor();

  step("charts resource usage, checks whether new limits fit, and reports the drift");
  await page.getByRole("tab", { name: "Metrics" }).click();
  await page.getByRole("img", { name: /^Memory.*latest/ }).first().waitFor();
  const cpu = page.getByRole("textbox", { name: "CPU limit (cores)" });
  await page.getByRole("textbox", { name: "Memory reserved" }).fill("900G");
  await page.getByText("3 replicas will not fit").waitFor();
  await page.getByRole("button", { name: "Reset", exact: true }).click();
  await cpu.fill("0.2");
  await page.getByText("The change fits").waitFor();
  await noViolations(page, "the preview");
  await page.getByRole("button", { name: "Apply changes" }).click();
  await asks.getByText("Copy as CLI or curl").click();
  await asks.getByText("optimus scale python-web/dev/web 3 --cpu 0.05..0.2").waitFor();
  await asks.getByRole("button", { name: "Apply changes" }).click();
  await asks.waitFor({ state: "detached" });
  await page.getByRole("tab", { name: "Settings" }).click();
  await page.getByRole("link", { name: "View project file" }).click();
  await page.getByRole("list", { name: "Configuration drift" }).getByText("resources.cpu is 0.2 (file: 1").waitFor();

  step("deploys a file that is written in the browser, with the keyboard alone, watches it, and changes it");
  await page.goto(`${world.origin}/deploy`);
  await page.getByText("Starts 2 replicas on 1 node").waitFor();
  await deployByKeys();
  await page.getByRole("link", { name: "View deployment" }).click();
  await page.getByRole("heading", { level: 1, name: "hello, release 1" }).waitFor();
  await watched("Done: hello");
  const hello = "/v1/projects/hello/envs/dev/workloads/hello";
  await until("it to be deployed", async () => (await ask("GET", hello)).body.phase === "ready");
  const [endpoint] = (await ask("GET", hello)).body.endpoints;
  assert.equal(await (await fetch(endpoint)).text(), "hello\n");
  await page.goto(`${world.origin}/services/hello/dev/hello`);
  await choose(page, "More actions", "Edit configuration");
  await setEditorText(page, (await editorText(page)).replace("replicas = 2", "replicas = 1"));
  await page.getByRole("region", { name: "Changes to hello" }).getByText("replicas").waitFor();

  step("deploys a broken release, and shows its rollback and last log lines");
  const broken = (await editorText(page)).replace("replicas = 1", 'replicas = 2\nupdate = { deadline = "20s" }').replace("port = int(", "print('no database'); raise SystemExit(3); $&");
  await setEditorText(page, broken);
  await page.getByRole("region", { name: "Changes to hello" }).getByText("update.deadline").waitFor();
  await deployByKeys();
  await page.getByRole("heading", { level: 1, name: "hello, release 2" }).waitFor();
  await watched("Rolled back: hello");
  await page.getByText(/exited with status 3/i).first().waitFor();
  await page.getByLabel(/Last log lines of hello-/).getByText("no database").first().waitFor();
  await page.getByRole("list", { name: "Stages" }).getByRole("listitem").filter({ hasText: "Start" }).getByText("Failed").waitFor();

  step("deploys a folder of code, as it is found to be and without its secrets");
  const folder = join(world.dir, "My Pages");
  mkdirSync(folder);
  const serve = "import http.server, os\nhttp.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), http.server.SimpleHTTPRequestHandler).serve_forever()\n";
  for (const [name, text] of [["main.py", serve], ["up.txt", "from a browser"], [".gitignore", ".env\n"], [".env", "SECRET=1"]]) writeFileSync(join(folder, name), text);
  await page.goto(`${world.origin}/deploy`);
  await page.getByLabel("Upload folder").setInputFiles(folder);
  await page.getByText(/Detected Python/).waitFor();
  await page.getByText("Starts 1 replica on 1 node").waitFor();
  await noViolations(page, "the plan of a folder");
  await page.getByRole("button", { name: "Deploy", exact: true }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Deploy" }).click();
  await page.getByRole("link", { name: "View deployment" }).click();
  await page.getByRole("heading", { level: 1, name: "my-pages, release 1" }).waitFor();
  const pages = "/v1/projects/my-pages/envs/dev/workloads/my-pages";
  await until("it to run", async () => (await ask("GET", pages)).body.phase === "ready");
  const [site] = (await ask("GET", pages)).body.endpoints;
  assert.equal(await (await fetch(`${site}/up.txt`)).text(), "from a browser");
  assert.equal((await fetch(`${site}/.env`)).status, 404);
  await page.getByRole("main").getByText("admin token", { exact: true }).waitFor();

  step("shows why a broken release went back");
  const bad = join(world.dir, "bad");
  mkdirSync(bad);
  const spec = 'name = "web"\nproject = "python-web"\nrun = "python3 -c \'import sys; print(\\"no database\\"); sys.exit(3)\'"\nreplicas = 3\ncpu = 0.25\nport = "auto"\n[update]\ndeadline = "20s"\n';
  writeFileSync(join(bad, "optimus.toml"), spec);
  const deployed = world.cli("deploy", bad);
  assert.equal(deployed.status, 6, deployed.stderr);
  await page.goto(`${world.origin}/deployments`);
  const change = page.getByRole("list", { name: "Changes" }).getByRole("group").filter({ hasText: "Rolled back" }).filter({ hasText: "python-web" });
  await change.locator("summary").click();
  await noViolations(page, "an open change");
  await change.getByRole("link", { name: /→/ }).click();
  await page.getByText(/exited with status 3/i).first().waitFor();
  await page.getByLabel(/Last log lines of web-/).getByText("no database").first().waitFor();
  await page.getByRole("region", { name: "Changed fields" }).getByText("run").first().waitFor();
  await noViolations(page, "the deployment");

  step("shows what was written, beside the release before");
  await page.goto(`${world.origin}/services/python-web/dev/web?tab=config`);
  await page.getByRole("combobox", { name: "Release", exact: true }).selectOption("1");
  await page.getByRole("region", { name: "Project file" }).getByText("a free host port").waitFor();

  step("lists a job, and shows the run that its deployment started");
  const job = join(world.dir, "job");
  mkdirSync(job);
  writeFileSync(join(job, "optimus.toml"), 'project = "python-web"\n[job.tidy]\nrun = "sleep 0.1"\n');
  const made = world.cli("deploy", job);
  assert.equal(made.status, 0, made.stderr);
  await page.goto(`${world.origin}/jobs`);
  await page.getByRole("link", { name: "tidy", exact: true }).click();
  await page.getByRole("row").filter({ hasText: "#1" }).getByText("Succeeded").waitFor();

  step("adds a webhook, and reports a failed delivery");
  await page.goto(`${world.origin}/settings?tab=webhooks`);
  await page.getByRole("button", { name: "Add webhook" }).click();
  await asks.getByLabel("Name").fill("pager");
  await asks.getByLabel("URL").fill(`https://127.0.0.1:${await freePort()}/hook`);
  await asks.getByRole("button", { name: "Save webhook" }).click();
  await choose(page, "Actions for pager", "Send test event");
  await asks.getByRole("button", { name: "Send test event" }).click();
  await asks.getByText("Delivery failed").waitFor();
  await asks.getByRole("button", { name: "Done" }).click();

  step("sets a secret and shows only its name");
  await page.goto(`${world.origin}/secrets`);
  await page.getByRole("button", { name: "Add secret" }).click();
  for (const [field, value] of [["Project", "web"], ["Environment", "dev"], ["Name", "API_KEY"], ["Value", "hush-hush-4711"]]) {
    await page.getByRole("dialog").getByLabel(field, { exact: true }).fill(value);
  }
  await page.getByRole("dialog").getByRole("button", { name: "Add secret" }).click();
  await asks.waitFor({ state: "detached" });
  await page.getByRole("region", { name: "Secrets" }).getByText("API_KEY").waitFor();
  assert.ok(!(await page.content()).includes("hush-hush-4711"));
  assert.equal((await ask("PUT", "/v1/projects/web/envs/dev/secrets/OTHER", { value: "4712" })).status, 200);
  await page.getByRole("region", { name: "Secrets" }).getByText("OTHER").waitFor();
  await choose(page, "Actions for web/dev/API_KEY", "Update value");
  const value = page.getByRole("dialog").getByLabel("Value", { exact: true });
  await value.pressSequentially("ajkb");
  assert.equal(await value.inputValue(), "ajkb", "j and k are keys of the list, not of a question in it");
  await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();

  step("backs data up, and brings it back beside what is there, with the keyboard alone");
  const node = JSON.parse(world.cli("nodes", "--json").stdout).items[0].name;
  assert.equal(world.cli("volume", "create", "shop/dev/data", "--node", node).status, 0);
  const db = join(world.dir, "db");
  mkdirSync(db);
  // None by itself while those made here are counted.
  const hour = (new Date().getUTCHours() + 12) % 24;
  const keeps = `name = "db"\nproject = "shop"\nrun = "sh -c 'date > $OPTIMUS_VOLUME_DATA/now; exec sleep 1000'"\nvolumes = ["data"]\nbackup = "0 ${hour} * * *"\ncpu = 0.1\nmemory = "16M..64M"\n`;
  writeFileSync(join(db, "optimus.toml"), keeps);
  const kept = world.cli("deploy", db);
  assert.equal(kept.status, 0, kept.stderr);
  await page.goto(`${world.origin}/services/shop/dev/db?tab=backups`);
  // A new schedule starts its first backup at once. The roles below each add one.
  await page.getByRole("heading", { name: "1 backup", exact: true }).waitFor();
  // A chosen second: the backup before it is taken.
  await page.getByRole("button", { name: "Restore selected point" }).press("Enter");
  const when = asks.getByLabel("Point in time");
  await when.fill(await page.evaluate(() => `${new Date(Date.now() - new Date().getTimezoneOffset() * 60_000 + 60_000).toISOString().slice(0, 17)}30`));
  await asks.getByText("will be restored").waitFor();
  await asks.getByRole("button", { name: "Restore", exact: true }).press("Enter");
  await page.getByText("Restore succeeded").waitFor();
  await noViolations(page, "the restored backup");

  step("does the same with a directory of the host that is no service's");
  await page.goto(`${world.origin}/backups`);
  await choose(page, "More actions", "Back up directories");
  for (const [field, value] of [["Project", "shop"], ["Environment", "dev"], ["Name", "old-site"], ["Node", node], ["Directories", join(world.dir, "site")]]) await asks.getByLabel(field, { exact: true }).fill(value);
  await noViolations(page, "what is asked of a directory");
  await asks.getByRole("button", { name: "Back up directories" }).click();
  await page.getByText("No workload is named old-site").waitFor();
  await page.getByRole("heading", { name: "1 backup", exact: true }).waitFor();
  writeFileSync(join(world.dir, "site/index.html"), "second");
  await page.getByRole("button", { name: "Restore selected point" }).click();
  await asks.getByRole("radio", { name: /^Restore in place/ }).check();
  await asks.getByLabel("Type old-site to confirm").fill("old-site");
  await asks.getByText("will be restored").waitFor();
  await asks.getByRole("button", { name: "Restore", exact: true }).click();
  await page.getByText("Restore succeeded").waitFor();
  assert.equal(readFileSync(join(world.dir, "site/index.html"), "utf8"), "first");
  await noViolations(page, "backups without a service");
  await choose(page, "More backup actions", "Delete all backups");
  await asks.getByLabel("Type old-site to confirm").fill("old-site");
  await asks.getByRole("button", { name: "Delete all backups" }).click();
  await page.getByText("Service not found").waitFor();

  step("previews a drain, and cordons and uncordons a node");
  await page.goto(`${world.origin}/nodes`);
  await page.getByRole("list", { name: "Impact by host" }).getByText("Stays down").first().waitFor();
  await page.getByRole("region", { name: "Nodes" }).getByRole("link").first().click();
  await page.getByRole("list", { name: "Affected parts" }).getByText("control plane", { exact: true }).waitFor();
  await page.getByRole("button", { name: "Drain node" }).click();
  await page.getByRole("region", { name: "Drain preview" }).getByText("web-0").first().waitFor();
  await noViolations(page, "the drain's dialog");
  await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
  await choose(page, "More actions", "Cordon node");
  await asks.getByRole("button", { name: "Cordon node" }).click();
  await page.getByText("Cordoned", { exact: true }).waitFor();
  await page.getByRole("button", { name: "Uncordon node" }).click();
  await page.getByRole("button", { name: "Drain node" }).waitFor();

  step("drains a node with the keyboard alone, moves its replicas, and removes it");
  const joining = world.cli("nodes", "join-token", "--uses", "2").stdout.trim();
  for (const [n, name] of ["north", "south"].entries()) {
    const words = ["agent", "--mock", "--name", name, "--data-dir", join(world.dir, name), "--ports", `${42_000 + n * 100}-${42_099 + n * 100}`];
    world.also.push(world.spawnLogged(name, words, { ...world.env, OPTIMUS_JOIN_TOKEN: joining }));
    await until(`${name} to join`, () => world.cli("nodes", "pool", name, "far").status === 0);
  }
  const far = join(world.dir, "far");
  mkdirSync(far);
  writeFileSync(join(far, "optimus.toml"), 'name = "far"\nproject = "shop"\nrun = "serve"\npool = "far"\nreplicas = 2\ncpu = 0.01\nmemory = "16M"\n');
  assert.equal(world.cli("deploy", far).status, 0);
  await page.goto(`${world.origin}/nodes/north`);
  await page.getByRole("list", { name: "Host checks" }).waitFor();
  await tabTo(page, page.getByRole("button", { name: "Drain node" }));
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").getByText("Moves to south").first().waitFor();
  await page.keyboard.press("Enter");
  await page.getByText("Drained", { exact: true }).waitFor();
  await choose(page, "More actions", "Remove node");
  await page.getByRole("dialog").getByLabel("Type north to confirm").fill("north");
  await page.getByRole("dialog").getByRole("button", { name: "Remove node" }).click();
  await page.getByRole("heading", { level: 1, name: "Nodes" }).waitFor();
  const nodeList = page.getByRole("region", { name: "Nodes" });
  await nodeList.getByRole("link", { name: "south" }).waitFor();
  await until("it to be gone", async () => (await nodeList.getByRole("link", { name: "north" }).count()) === 0);

  step("lets people in, each as far as their role goes");
  const password = "correct horse battery";
  const enter = async (user) => {
    const { page: theirs, context: own } = await stranger(world);
    await theirs.goto(`${world.origin}/login`);
    await theirs.getByRole("textbox", { name: "Username" }).fill(user);
    await theirs.getByLabel("Password").fill(password);
    await theirs.getByLabel("Password").press("Enter");
    await theirs.getByRole("banner").getByText("Live", { exact: true }).waitFor();
    return { theirs, own };
  };
  /** What a service, its data and its node are there for; each to another end, so that something is to be done. */
  const work = async (theirs, copies, backups) => {
    const dialog = theirs.getByRole("dialog");
    await choose(theirs, "More actions", "Scale");
    await theirs.getByLabel("Save the count").uncheck();
    await theirs.getByRole("spinbutton", { name: "Replicas" }).fill(copies);
    await expectToast(theirs, "Scaling python-web/dev/web.", () => theirs.keyboard.press("Enter"));
    // The terminal opens in any running replica, which must not be one that is about to stop.
    // Scaling does not end the problem of the broken release.
    await theirs.getByRole("list", { name: "Dependency graph" }).getByRole("link", { name: new RegExp(`^web Deploy failed ${copies}/${copies}`) }).waitFor();
    await choose(theirs, "More actions", "Open terminal");
    await theirs.getByText("Connected", { exact: true }).waitFor();
    await theirs.getByRole("tab", { name: "Logs" }).click();
    await theirs.getByRole("log").getByText("web-0").first().waitFor();
    await theirs.goto(`${world.origin}/deploy?project=hello&environment=dev&workload=hello`);
    await setEditorText(theirs, (await editorText(theirs)).replace(/replicas = \d/, `replicas = ${copies}`));
    await theirs.getByRole("region", { name: "Changes to hello" }).getByText("replicas").waitFor();
    await theirs.getByRole("button", { name: "Deploy", exact: true }).click();
    await dialog.getByRole("button", { name: "Deploy" }).click();
    await until("it to be deployed", async () => (await theirs.title()).startsWith("Done: hello"));
    await theirs.goto(`${world.origin}/services/shop/dev/db?tab=backups`);
    await theirs.getByRole("button", { name: "Back up now" }).click();
    await theirs.getByRole("heading", { name: backups, exact: true }).waitFor();
    await theirs.goto(`${world.origin}/nodes/${node}`);
    await theirs.getByRole("button", { name: "Drain node" }).click();
    await theirs.getByRole("region", { name: "Drain preview" }).waitFor();
    await dialog.getByRole("button", { name: "Cancel" }).click();
  };
  for (const [user, role] of [["vera", "viewer"], ["otto", "operator"], ["ada", "admin"]]) {
    const made = await ask("POST", "/v1/users", { name: user, password });
    assert.equal(made.status, 201, JSON.stringify(made.body));
    const bound = await ask("POST", "/v1/bindings", { user, role });
    assert.equal(bound.status, 200, JSON.stringify(bound.body));
    const { theirs, own } = await enter(user);
    const dialog = theirs.getByRole("dialog");
    await theirs.goto(`${world.origin}/services/python-web/dev/web`);
    if (role === "viewer") {
      await theirs.getByRole("button", { name: "More actions" }).click();
      for (const name of ["Edit configuration", "Scale", "Restart", "Roll back", "Open terminal", "Stop", "Delete"]) {
        await theirs.getByRole("menuitem", { name: new RegExp(`^${name}.*Requires the`), disabled: true }).waitFor();
      }
      await theirs.getByRole("menuitem", { name: /^Scale/ }).click({ force: true }); // the browser tool would wait for ever for one that cannot be pressed
      assert.equal(await dialog.count(), 0, "what is not allowed is not asked");
      await theirs.keyboard.press("Escape");
      await theirs.getByRole("tab", { name: "Logs" }).click();
      await theirs.getByText("You cannot view these logs").waitFor();
    } else await work(theirs, ...(role === "operator" ? ["1", "2 backups"] : ["3", "3 backups"]));
    // A key of one's own is everybody's business.
    await theirs.goto(`${world.origin}/access?tab=keys`);
    await theirs.getByRole("button", { name: "Create API key" }).click();
    await dialog.getByLabel("Label").fill("trying");
    await dialog.getByRole("button", { name: "Create API key" }).click();
    await dialog.getByText("shown only once").waitFor();
    await dialog.getByRole("button", { name: "Done" }).click();
    await choose(theirs, "Actions for trying", "Revoke key");
    await dialog.getByRole("button", { name: "Revoke key" }).click();
    await theirs.getByText("No API keys yet").waitFor();
    await theirs.goto(`${world.origin}/access`);
    await settled(theirs);
    const add = theirs.getByRole("button", { name: "Add user" });
    await until("it to say whether they may", async () => ((await add.getAttribute("aria-disabled")) === null) === (role === "admin"));
    await noViolations(theirs, `access, as ${role}`);
    await own.close();
  }

  step("shows who may do what with a service");
  await page.goto(`${world.origin}/services/python-web/dev/web?tab=access`);
  for (const [user, role] of [["vera", "viewer"], ["otto", "operator"], ["ada", "admin"]]) {
    await page.getByRole("region", { name: "Users and groups" }).getByRole("row").filter({ hasText: role }).getByText(user).waitFor();
  }

  step("makes a key for a pipeline, and takes it back with the keyboard alone");
  await page.goto(`${world.origin}/access?tab=keys`);
  await page.getByRole("button", { name: "Create API key" }).click();
  await page.getByRole("dialog").getByLabel("Label").fill("the pipeline");
  await page.getByRole("dialog").getByLabel("Owner").fill("ada");
  await page.getByRole("dialog").getByRole("button", { name: "Create API key" }).click();
  await page.getByRole("dialog").getByText("shown only once").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Done" }).click();
  await tabTo(page, page.getByRole("button", { name: "Actions for the pipeline" }));
  await page.keyboard.press("Enter");
  await page.getByRole("menuitem", { name: "Revoke key" }).press("Enter");
  // A dangerous dialog starts on Cancel.
  await page.getByRole("dialog", { name: "Revoke API key the pipeline" }).locator(":focus", { hasText: "Cancel" }).waitFor();
  await page.keyboard.press("Tab");
  await page.keyboard.press("Enter");
  await page.getByText("No API keys yet").waitFor();

  // What answers can hold beside this is played to each page by `pages.mjs`.
  step("shows every page with what is there now");
  assert.equal(world.cli("deploy", "--env", "staging", job).status, 0);
  assert.equal(world.cli("env", "create", "python-web/prod").status, 0);
  const [deployment] = (await ask("GET", "/v1/deployments?project=hello&page_size=1")).body.items;
  const here = [
    ["node", `/nodes/${node}`],
    ["job", "/services/python-web/dev/tidy"],
    ["deployment", `/deployments/${deployment.id}`],
    ["backups of one", "/services/shop/dev/db?tab=backups"],
    ["promotion", "/environments?project=python-web&from=staging&to=prod"],
  ];
  const commands = new Commands();
  // Running axe on every page, opening every action's dialog and repeating that for each role takes many minutes, so
  // `make test` only checks that each page loads without errors.
  const roles = ["vera", "otto"].slice(0, Number(process.env.OPTIMUS_ROLE_SWEEPS ?? 2));
  for (const [name, path] of [...PAGES, ...here]) {
    await page.goto(world.origin + path);
    await settled(page);
    if (roles.length === 0) continue;
    await noViolations(page, name);
    // An audit entry is a dialog, which covers the page's actions.
    if (name !== "audit-entry") await commands.gather(page, path);
  }
  if (roles.length > 0) {
    assert.ok(commands.count > 50, `only ${commands.count} commands`);
    assert.deepEqual(commands.wrong(optimus), [], "no command of optimus");
  }
  assert.deepEqual(faults(), [], "errors in the console");

  for (const user of roles) {
    step(`offers ${user} what the API allows, and no more`);
    const { theirs, own } = await enter(user);
    const { denied, offered } = await commands.lookAs(theirs, world.origin, asker(theirs));
    if (user === "vera") assert.deepEqual([...offered], [], "who only looks changes nothing");
    else assert.ok(denied.size > 2 && offered.size > denied.size, `${denied.size} denied, ${offered.size} offered`);
    await own.close();
  }

  step("draws what services and all nodes used, says when it is cut off, and comes back");
  await page.goto(`${world.origin}/services`);
  await page.getByRole("img", { name: /^Memory in the last 30 minutes: latest/ }).first().waitFor();
  await page.goto(`${world.origin}/overview`);
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  await page.getByRole("img", { name: /^CPU\. .*latest/ }).waitFor();
  await context.setOffline(true);
  // A stream that is open outlives the switch of the browser's network; a page that is loaded anew would not come at all.
  await page.evaluate(() => dispatchEvent(new Event("offline")));
  await page.getByText(/^(Reconnecting|Stale since)/).waitFor();
  await noViolations(page, "the overview, cut off");
  await context.setOffline(false);
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();

  step("keeps a change until a server takes it, and does it once");
  await page.goto(`${world.origin}/services/hello/dev/hello`);
  const releases = async () => (await ask("GET", `${hello}/releases`)).body.items.length;
  const earlier = await releases();
  await choose(page, "More actions", "Restart");
  await context.setOffline(true);
  await page.getByRole("dialog").getByRole("button", { name: "Restart" }).click();
  await page.getByText("Waiting for a server").waitFor();
  await noViolations(page, "a change that waits");
  await expectToast(page, "Restarting hello/dev/hello.", () => context.setOffline(false));
  assert.equal(await releases(), earlier + 1);

  step("logs out, and the cookie is worth nothing any more");
  const seen = faults().filter((text) => !/ERR_INTERNET_DISCONNECTED|status of 500/.test(text));
  await choose(page, "User menu: Admin token", "Log out");
  await page.getByRole("heading", { name: "Log in" }).waitFor();
  await noViolations(page, "the login");
  await context.addCookies([cookie]);
  assert.equal((await context.request.get(`${world.origin}/v1/status`)).status(), 401);

  step("lets a user in by name and password, and out again when disabled");
  const added = world.cliGiven("correct horse battery\n", "access", "users", "add", "ana", "--role", "viewer");
  assert.equal(added.status, 0, added.stderr);
  await context.clearCookies();
  await page.getByLabel("Username").fill("ana");
  await page.getByLabel("Password").fill("correct horse battery");
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await page.getByRole("link", { name: "Services" }).first().waitFor();
  assert.equal((await (await context.request.get(`${world.origin}/v1/me`)).json()).user, "ana");
  assert.equal(world.cli("access", "users", "disable", "ana").status, 0);
  await until("the session to be over", async () => (await context.request.get(`${world.origin}/v1/me`)).status() === 401);

  assert.deepEqual(seen, [], "errors in the console");
  assert.deepEqual(foreign, [], "fetched from elsewhere");
  console.log("the console works with one server");
} catch (error) {
  await reportFailure(world);
  throw error;
} finally {
  await world.end();
}
await flows(optimus, DEFAULT_TIER);
console.log("and in the default tier's flows");
await elsewhere(optimus);
console.log("and with an identity provider");
