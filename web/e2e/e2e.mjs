// The console against a real server and agent, in Chromium: as a user meets it.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { Commands } from "./commands.mjs";
import { elsewhere } from "./elsewhere.mjs";
import { failover } from "./failover.mjs";
import { noViolations, open, PAGES, settled, start, stranger, tabTo, until } from "./harness.mjs";

const [optimus] = process.argv.slice(2);
const root = new URL("../../", import.meta.url).pathname;
const world = await start(optimus, [], (dir) => {
  // Data that is no service's, and its operator's word that the shop may have it.
  for (const made of ["site", "state/agent"]) mkdirSync(join(dir, made), { recursive: true });
  writeFileSync(join(dir, "site/index.html"), "first");
  writeFileSync(join(dir, "state/agent/node.toml"), `[backup.directories]\nshop = [${JSON.stringify(join(dir, "site"))}]\n`);
});
const step = (what) => console.log(`  ${what}`);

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
  step("logs in by a link, which is good once");
  assert.equal(new URL(page.url()).hash, "", "the code stays in nobody's history");
  const cookie = (await context.cookies()).find((c) => c.name === "__Host-optimus");
  assert.ok(cookie?.httpOnly && cookie.secure && cookie.sameSite === "Strict");

  step("says what comes first, takes the example's folder, and watches it come");
  await page.getByRole("heading", { name: "First steps: 1 of 4 done" }).waitFor();
  await page.getByRole("link", { name: "write a project file here" }).click();
  await page.getByLabel("A folder of code").setInputFiles(join(root, "examples/python-web"));
  await page.getByText("3 copies are started on 1 node").waitFor();
  await deployByKeys();
  await page.getByRole("heading", { level: 1, name: "web, release 1" }).waitFor();
  await page.getByRole("list", { name: "Stations" }).waitFor();
  await watched("done: web");

  step("shows the example and follows a scale that was made elsewhere");
  await page.goto(world.origin);
  await page.getByRole("heading", { level: 1, name: /All 3 replicas of 1 workload are ready/ }).waitFor();
  await page.getByText("live", { exact: true }).waitFor();
  assert.equal(world.cli("scale", "web", "2").status, 0);
  await page.getByRole("heading", { level: 1, name: /All 2 replicas/ }).waitFor();

  step("keeps one stream for all tabs, which another tab takes over");
  const other = await context.newPage();
  let sockets = 0;
  other.on("websocket", () => sockets++);
  await other.goto(world.origin);
  await other.getByText("live", { exact: true }).waitFor();
  assert.equal(world.cli("scale", "web", "1").status, 0);
  await other.getByRole("heading", { level: 1, name: /1 workload, 1\/1 replicas ready/ }).waitFor();
  assert.equal(sockets, 0, "a stream of its own");
  await page.reload();
  await until("the other tab to take over", () => sockets === 1);
  assert.equal(world.cli("scale", "web", "2").status, 0);
  await page.getByRole("heading", { level: 1, name: /All 2 replicas/ }).waitFor();
  await other.close();

  step("scales by hand, with the keyboard alone");
  await page.keyboard.press("Control+k");
  await page.getByRole("combobox").fill("web/dev");
  // Enter takes what is found by then.
  await page.getByRole("option", { selected: true }).getByText("python-web/dev/web", { exact: true }).waitFor();
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "web" }).waitFor();
  await tabTo(page, page.getByRole("button", { name: "Scale" }));
  await page.keyboard.press("Enter");
  await page.getByRole("spinbutton", { name: "Copies" }).fill("3");
  await page.keyboard.press("Enter");
  await page.getByText("There are: 3 ready").waitFor();
  await noViolations(page, "the service");

  step("goes by keys alone, and says which there are");
  await page.keyboard.press("g");
  await page.keyboard.press("s");
  await page.getByRole("heading", { level: 1, name: "Services" }).waitFor();
  await page.getByRole("region", { name: "Services" }).focus();
  await page.keyboard.press("j");
  await page.keyboard.press("Enter");
  await page.getByRole("heading", { level: 1, name: "web" }).waitFor();
  await page.keyboard.press("?");
  await page.getByRole("dialog", { name: "Keys" }).waitFor();
  await noViolations(page, "the keys");
  await page.keyboard.press("Escape");

  step("says why, in place");
  await page.getByRole("region", { name: "Copies" }).getByRole("link", { name: "web-0" }).click();
  await page.getByRole("button", { name: "Why is web-0 so?" }).click();
  await page.getByRole("dialog").getByText("What happened").waitFor();
  await noViolations(page, "why");
  await page.getByRole("dialog").getByRole("button", { name: "Close" }).click();

  step("goes into a copy, and reads what all print, with the keyboard alone");
  await tabTo(page, page.getByRole("button", { name: "Terminal" }));
  await page.keyboard.press("Enter");
  await page.getByText("connected").waitFor();
  await page.getByRole("textbox", { name: "Terminal input" }).pressSequentially("echo in-$((6*7))\n");
  await until("the answer of the shell", async () => (await page.locator(".xterm").innerText()).includes("in-42"));
  await page.getByRole("region", { name: "Health checks" }).getByText("HTTP 200").first().waitFor();
  await noViolations(page, "the terminal");

  await tabTo(page, page.getByRole("tab", { selected: true }));
  await page.keyboard.press("ArrowRight");
  await page.getByRole("log").getByText("web-0").first().waitFor();
  await page.getByRole("combobox", { name: "Copy" }).selectOption("web-0");
  await page.getByRole("log").getByText("web-0").first().waitFor();
  assert.equal(await page.getByRole("log").getByText("web-1").count(), 0);

  step("finds in them");
  await page.getByRole("searchbox", { name: "Find in the lines" }).fill("/GET .healthz/");
  await page.getByRole("log").locator("mark").first().waitFor();
  // What was typed comes into the address a moment later, and would take the place of what is chosen by then.
  await page.waitForURL(/find=/);
  await page.getByRole("button", { name: "found" }).click();
  await page.waitForURL(/only=found/);
  await page.getByRole("log").locator("mark").first().waitFor();
  await page.getByRole("button", { name: "What led to it" }).click();
  await page.waitForURL(/since=\d{4}-/);
  await page.getByRole("log").getByText("web-0").first().waitFor();

  step("draws what they use, and says whether more would fit");
  await page.getByRole("tab", { name: "Resources" }).click();
  await page.getByRole("img", { name: /Memory in use: .*now/ }).waitFor();
  await page.getByRole("textbox", { name: "CPU limit in cores, typed" }).fill("4000");
  await page.getByText("does not fit").waitFor();
  await page.getByRole("textbox", { name: "CPU limit in cores, typed" }).fill("0.25");
  await page.getByText("fits", { exact: true }).waitFor();
  await noViolations(page, "the preview");
  await page.getByRole("button", { name: "Set", exact: true }).click();
  await page.getByRole("dialog").getByText("The same as a command").click();
  await page.getByRole("dialog").getByText("optimus scale python-web/dev/web 3 --cpu 0.25").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Set what each copy gets" }).click();
  await page.getByText("0.25 cores and 128 MiB for each copy").waitFor();
  await page.getByRole("tab", { name: "Config" }).click();
  const drift = page.getByRole("list", { name: "No longer as the file says" });
  await drift.getByText("resources.cpu").waitFor();
  assert.match(await drift.innerText(), /0\.25 instead of 0\.5/);
  await noViolations(page, "what is no longer as the file says");

  step("deploys a file that is written in the browser, with the keyboard alone, watches it, and changes it");
  await page.goto(`${world.origin}/deploy`);
  await page.getByText("2 copies are started on 1 node").waitFor();
  await noViolations(page, "the plan");
  for (const sample of await page.getByLabel("Begin with").locator("option").allInnerTexts()) {
    await page.getByLabel("Begin with").selectOption(sample);
    await until(`${sample} to be read and planned`, async () => (await deploy.getAttribute("aria-disabled")) === null);
  }
  await page.getByLabel("Begin with").selectOption("a program");
  await page.getByText("2 copies are started on 1 node").waitFor();
  await deployByKeys();
  await page.getByRole("heading", { level: 1, name: "hello, release 1" }).waitFor();
  await watched("done: hello");
  const hello = "/v1/projects/hello/envs/dev/workloads/hello";
  await until("it to be deployed", async () => (await ask("GET", hello)).body.phase === "ready");
  const [endpoint] = (await ask("GET", hello)).body.endpoints;
  assert.equal(await (await fetch(endpoint)).text(), "hello\n");
  await page.goto(`${world.origin}/services/hello/dev/hello`);
  await page.getByRole("link", { name: "Change" }).click();
  const file = page.getByRole("textbox", { name: "Project file" });
  await file.fill((await file.inputValue()).replace("replicas = 2", "replcas = 1"));
  await page.getByRole("alert").getByText("optimus.toml:3").waitFor();
  await file.fill((await file.inputValue()).replace("replcas = 1", "replicas = 1"));
  await page.getByRole("region", { name: "What changes of hello" }).getByText("copies").waitFor();

  step("breaks it, and watches it go back, with what the copy printed last");
  const broken = (await file.inputValue()).replace("replicas = 1", 'replicas = 2\nupdate = { deadline = "20s" }').replace(/http\.server\.ThreadingHTTPServer.*/, 'print("no database")\nraise SystemExit(3)');
  await file.fill(broken);
  await page.getByRole("region", { name: "What changes of hello" }).getByText("update.deadline").waitFor();
  await deployByKeys();
  await page.getByRole("heading", { level: 1, name: "hello, release 2" }).waitFor();
  await watched("rolled back: hello");
  await page.getByText(/exited with status 3/).first().waitFor();
  await page.getByLabel(/Last lines of hello-/).getByText("no database").first().waitFor();

  step("deploys a folder of code, as it is found to be and without its secrets");
  const folder = join(world.dir, "My Pages");
  mkdirSync(folder);
  const serve = "import http.server, os\nhttp.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), http.server.SimpleHTTPRequestHandler).serve_forever()\n";
  for (const [name, text] of [["main.py", serve], ["up.txt", "from a browser"], [".gitignore", ".env\n"], [".env", "SECRET=1"]]) writeFileSync(join(folder, name), text);
  await page.goto(`${world.origin}/deploy`);
  await page.getByLabel("A folder of code").setInputFiles(folder);
  await page.getByText(/Taken for Python/).waitFor();
  await page.getByText("1 copy is started on 1 node").waitFor();
  await noViolations(page, "the plan of a folder");
  await page.getByRole("button", { name: "Deploy", exact: true }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Deploy" }).click();
  await page.getByRole("heading", { level: 1, name: "my-pages, release 1" }).waitFor();
  const pages = "/v1/projects/my-pages/envs/dev/workloads/my-pages";
  await until("it to run", async () => (await ask("GET", pages)).body.phase === "ready");
  const [site] = (await ask("GET", pages)).body.endpoints;
  assert.equal(await (await fetch(`${site}/up.txt`)).text(), "from a browser");
  assert.equal((await fetch(`${site}/.env`)).status, 404);
  await page.getByText("asked for by admin token").waitFor();

  step("shows why a broken release went back");
  const bad = join(world.dir, "bad");
  mkdirSync(bad);
  const spec = 'name = "web"\nproject = "python-web"\nrun = "python3 -c \'import sys; print(\\"no database\\"); sys.exit(3)\'"\ncopies = 3\ncpu = 0.25\nport = "auto"\n[update]\ndeadline = "20s"\n';
  writeFileSync(join(bad, "optimus.toml"), spec);
  const deployed = world.cli("deploy", bad);
  assert.equal(deployed.status, 6, deployed.stderr);
  await page.goto(`${world.origin}/deployments`);
  await page.getByText("rolled back").first().waitFor();
  await page.getByRole("row").filter({ hasText: "rolled back" }).filter({ hasText: "python-web" }).getByRole("link", { name: /→/ }).click();
  await page.getByText(/exited with status 3/).first().waitFor();
  await page.getByLabel(/Last lines of web-/).getByText("no database").first().waitFor();
  await page.getByRole("region", { name: "Changed fields" }).getByText("run").first().waitFor();
  await noViolations(page, "the deployment");

  step("shows what was written, beside the release before");
  await page.goto(`${world.origin}/services/python-web/dev/web?tab=Config`);
  await page.getByRole("combobox", { name: "Release", exact: true }).selectOption("1");
  await page.getByLabel("Project file").getByText("a free host port").waitFor();

  step("starts a run of a job and sees its end");
  const job = join(world.dir, "job");
  mkdirSync(job);
  writeFileSync(join(job, "optimus.toml"), 'project = "python-web"\n[job.tidy]\nrun = "sleep 0.1"\n');
  const made = world.cli("deploy", job);
  assert.equal(made.status, 0, made.stderr);
  await page.goto(`${world.origin}/jobs`);
  await page.getByRole("link", { name: "tidy" }).click();
  await page.getByRole("button", { name: "Run now" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Run now" }).click();
  await page.getByRole("row").filter({ hasText: "succeeded" }).first().waitFor();

  step("tells a program of what happens, and says when it does not listen");
  await page.goto(`${world.origin}/settings`);
  await page.getByRole("button", { name: "Tell somebody" }).click();
  await page.getByRole("dialog").getByLabel("Name").fill("pager");
  await page.getByRole("dialog").getByLabel("Address").fill("https://127.0.0.1:9/hook");
  await page.getByRole("dialog").getByRole("button", { name: "Tell somebody of what happens" }).click();
  await page.getByRole("button", { name: "Test" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Test pager" }).click();
  await page.getByRole("dialog").getByText("It was not taken").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Close" }).click();

  step("sets a secret and shows only its name");
  await page.goto(`${world.origin}/secrets`);
  await page.getByRole("button", { name: "Set a secret" }).click();
  for (const [field, value] of [["project", "web"], ["environment", "dev"], ["name", "API_KEY"], ["value", "hush-hush-4711"]]) {
    await page.getByRole("dialog").getByLabel(field, { exact: true }).fill(value);
  }
  await page.getByRole("dialog").getByRole("button", { name: "Set a secret" }).click();
  await page.getByRole("region", { name: "Secrets" }).getByText("API_KEY").waitFor();
  assert.ok(!(await page.content()).includes("hush-hush-4711"));
  assert.equal((await ask("PUT", "/v1/projects/web/envs/dev/secrets/OTHER", { value: "4712" })).status, 200);
  await page.getByRole("region", { name: "Secrets" }).getByText("OTHER").waitFor();
  await page.getByRole("button", { name: "New version" }).first().click();
  const value = page.getByRole("dialog").getByLabel("value", { exact: true });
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
  await page.goto(`${world.origin}/services/shop/dev/db?tab=Backups`);
  await page.getByRole("button", { name: "Back up now" }).press("Enter");
  await page.getByText("1 backup", { exact: true }).waitFor();
  // A chosen second: the backup before it is taken.
  const when = page.getByLabel("At this time, or the last backup before it");
  await when.fill(await page.evaluate(() => `${new Date(Date.now() - new Date().getTimezoneOffset() * 60_000 + 60_000).toISOString().slice(0, 17)}30`));
  const restore = page.getByRole("button", { name: "Restore beside" });
  await until("what it comes to", async () => (await restore.getAttribute("aria-disabled")) === null);
  await restore.press("Enter");
  await page.getByRole("dialog").waitFor();
  // The dialog asks nothing, so its button has the focus.
  await page.keyboard.press("Enter");
  await page.getByText("succeeded").waitFor();
  await noViolations(page, "the restored backup");

  step("does the same with a directory of the host that is no service's");
  await page.goto(`${world.origin}/backups`);
  const asks = page.getByRole("dialog");
  await page.getByRole("button", { name: "Back up a directory" }).click();
  for (const [field, value] of [["Project", "shop"], ["Environment", "dev"], ["Name", "old-site"], ["Node", node], ["Directories", join(world.dir, "site")]]) await asks.getByLabel(field).fill(value);
  await noViolations(page, "what is asked of a directory");
  await asks.getByRole("button", { name: "Back up a directory" }).click();
  await page.getByText("There is no service old-site here").waitFor();
  await page.getByText("1 backup", { exact: true }).waitFor();
  writeFileSync(join(world.dir, "site/index.html"), "second");
  await page.getByRole("radio", { name: /^In place/ }).check();
  const inPlace = page.getByRole("button", { name: "Restore in place" });
  await until("what it comes to", async () => (await inPlace.getAttribute("aria-disabled")) === null);
  await inPlace.click();
  await asks.getByLabel("Type old-site to go on").fill("old-site");
  await asks.getByRole("button", { name: "Restore in place" }).click();
  await page.getByText("succeeded").waitFor();
  assert.equal(readFileSync(join(world.dir, "site/index.html"), "utf8"), "first");
  await noViolations(page, "backups without a service");
  await page.getByRole("button", { name: "Remove all" }).click();
  await asks.getByLabel("Type old-site to go on").fill("old-site");
  await asks.getByRole("button", { name: "Remove all" }).click();
  await page.getByText("It was removed, was never deployed").waitFor();

  step("compares two environments, and promotes from one to the next");
  assert.equal(world.cli("deploy", "--env", "staging", job).status, 0);
  assert.equal(world.cli("env", "create", "python-web/prod").status, 0);
  await page.goto(`${world.origin}/environments?project=python-web&from=staging&to=prod`);
  await page.getByRole("button", { name: "Promote to prod" }).click();
  await page.getByRole("dialog").getByLabel("Type prod to go on").fill("prod");
  await page.getByRole("dialog").getByRole("button", { name: "Promote to prod" }).click();
  await page.getByText("is staging's release 1").waitFor();
  await noViolations(page, "the environments");

  step("previews a drain, cordons and opens a node");
  await page.goto(`${world.origin}/nodes`);
  await page.getByRole("region", { name: "Nodes" }).getByRole("link").first().click();
  await page.getByRole("button", { name: "Drain" }).click();
  await page.getByLabel("What becomes of its copies").getByText("web-0").waitFor();
  await noViolations(page, "the drain's dialog");
  await page.getByRole("dialog").getByRole("button", { name: "Cancel" }).click();
  await page.getByRole("button", { name: "Cordon" }).click();
  await page.getByRole("dialog").getByRole("button", { name: "Cordon" }).click();
  await page.getByText("cordoned").first().waitFor();
  await page.getByRole("button", { name: "Uncordon" }).click();
  await page.getByRole("button", { name: "Cordon", exact: true }).waitFor();

  step("lets a host in, and takes that back");
  await page.goto(`${world.origin}/nodes`);
  await page.getByRole("button", { name: "Let a host in" }).click();
  await asks.getByRole("button", { name: "Let a host in" }).click();
  await asks.getByText("optimus agent --join").waitFor();
  await asks.getByRole("button", { name: "Close" }).click();
  const good = page.getByRole("region", { name: "Tokens" }).getByRole("button", { name: "Revoke", exact: true });
  await good.first().waitFor();
  const tokens = await good.count();
  await good.first().click();
  await asks.getByRole("button", { name: "Revoke the token" }).click();
  await until("the token to be gone", async () => (await good.count()) === tokens - 1);

  step("drains a node with the keyboard alone, whose copies go elsewhere, and removes it");
  const joining = world.cli("nodes", "join-token", "--uses", "2").stdout.trim();
  for (const [n, name] of ["north", "south"].entries()) {
    const words = ["agent", "--mock", "--name", name, "--data-dir", join(world.dir, name), "--ports", `${42_000 + n * 100}-${42_099 + n * 100}`];
    world.also.push(spawn(optimus, words, { env: { ...world.env, OPTIMUS_JOIN_TOKEN: joining }, stdio: "ignore" }));
    await until(`${name} to join`, () => world.cli("nodes", "pool", name, "far").status === 0);
  }
  const far = join(world.dir, "far");
  mkdirSync(far);
  writeFileSync(join(far, "optimus.toml"), 'name = "far"\nproject = "shop"\nrun = "serve"\npool = "far"\ncopies = 2\ncpu = 0.01\nmemory = "16M"\n');
  assert.equal(world.cli("deploy", far).status, 0);
  await page.goto(`${world.origin}/nodes/north`);
  await tabTo(page, page.getByRole("button", { name: "Drain" }));
  await page.keyboard.press("Enter");
  await page.getByRole("dialog").getByText("moves to south").first().waitFor();
  await page.keyboard.press("Enter");
  await page.getByText("drained", { exact: true }).waitFor();
  await page.getByRole("button", { name: "Remove" }).click();
  await page.getByRole("dialog").getByLabel("Type north to go on").fill("north");
  await page.getByRole("dialog").getByRole("button", { name: "Remove" }).click();
  await page.getByRole("heading", { level: 1, name: "Nodes" }).waitFor();
  await until("it to be gone", async () => (await page.getByRole("link", { name: "north" }).count()) === 0);

  step("lets people in, each as far as their role goes");
  const password = "correct horse battery";
  const enter = async (user) => {
    const { page: theirs, context: own } = await stranger(world);
    await theirs.goto(`${world.origin}/login`);
    await theirs.getByRole("textbox", { name: "Name" }).fill(user);
    await theirs.getByLabel("Password").fill(password);
    await theirs.getByLabel("Password").press("Enter");
    await theirs.getByText("live", { exact: true }).waitFor();
    return { theirs, own };
  };
  /** What a service, its data and its node are there for; each to another end, so that something is to be done. */
  const work = async (theirs, copies, backups) => {
    const dialog = theirs.getByRole("dialog");
    await theirs.getByRole("button", { name: "Scale" }).click();
    await theirs.getByRole("spinbutton", { name: "Copies" }).fill(copies);
    await theirs.keyboard.press("Enter");
    await theirs.getByText("Scale: done").waitFor();
    await theirs.getByRole("button", { name: "Terminal" }).click();
    await theirs.getByText("connected").waitFor();
    await theirs.getByRole("tab", { name: "Logs" }).click();
    await theirs.getByRole("log").getByText("web-0").first().waitFor();
    await theirs.goto(`${world.origin}/deploy?project=hello&environment=dev&workload=hello`);
    const text = theirs.getByRole("textbox", { name: "Project file" });
    await text.fill((await text.inputValue()).replace(/replicas = \d/, `replicas = ${copies}`));
    await theirs.getByRole("region", { name: "What changes of hello" }).getByText("copies").waitFor();
    await theirs.getByRole("button", { name: "Deploy", exact: true }).click();
    await dialog.getByRole("button", { name: "Deploy" }).click();
    await until("it to be deployed", async () => (await theirs.title()).startsWith("done: hello"));
    await theirs.goto(`${world.origin}/services/shop/dev/db?tab=Backups`);
    await theirs.getByRole("button", { name: "Back up now" }).click();
    await theirs.getByText(backups, { exact: true }).waitFor();
    await theirs.goto(`${world.origin}/nodes/${node}`);
    await theirs.getByRole("button", { name: "Drain" }).click();
    await theirs.getByLabel("What becomes of its copies").waitFor();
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
      for (const name of ["Change", "Scale", "Restart", "Roll back", "Terminal", "Stop", "Remove"]) {
        const button = theirs.getByRole("button", { name, exact: true });
        await until(`${name} to say why not`, async () => (await button.getAttribute("title"))?.includes("none of your roles"));
      }
      await theirs.getByRole("button", { name: "Scale" }).click({ force: true }); // the browser tool would wait for ever for one that cannot be pressed
      assert.equal(await dialog.count(), 0, "what is not allowed is not asked");
      await theirs.getByRole("tab", { name: "Logs" }).click();
      await theirs.getByText("You may not read what it prints").waitFor();
    } else await work(theirs, ...(role === "operator" ? ["1", "2 backups"] : ["3", "3 backups"]));
    // A key of one's own is everybody's business.
    await theirs.goto(`${world.origin}/access?tab=Keys`);
    await theirs.getByRole("button", { name: "Make a key" }).click();
    await dialog.getByLabel("What is it for?").fill("trying");
    await dialog.getByRole("button", { name: "Make a key" }).click();
    await dialog.getByText("shown only now").waitFor();
    await dialog.getByRole("button", { name: "Close" }).click();
    await theirs.getByRole("region", { name: "Keys" }).getByRole("button", { name: "Revoke" }).click();
    await dialog.getByRole("button", { name: "Revoke trying" }).click();
    await theirs.getByText("There is no key").waitFor();
    await theirs.goto(`${world.origin}/access`);
    await settled(theirs);
    const add = theirs.getByRole("button", { name: "Add somebody" });
    await until("it to say whether they may", async () => ((await add.getAttribute("aria-disabled")) === null) === (role === "admin"));
    await noViolations(theirs, `access, as ${role}`);
    await own.close();
  }

  step("shows who may do what with a service");
  await page.goto(`${world.origin}/services/python-web/dev/web?tab=Access`);
  for (const [user, role] of [["vera", "viewer"], ["otto", "operator"], ["ada", "admin"]]) {
    await page.getByRole("region", { name: "Who may do what" }).getByRole("row").filter({ hasText: role }).getByText(user).waitFor();
  }

  step("makes a key for a pipeline, and takes it back with the keyboard alone");
  await page.goto(`${world.origin}/access?tab=Keys`);
  await page.getByRole("button", { name: "Make a key" }).click();
  await page.getByRole("dialog").getByLabel("What is it for?").fill("the pipeline");
  await page.getByRole("dialog").getByLabel("Of whom?").fill("ada");
  await page.getByRole("dialog").getByRole("button", { name: "Make a key" }).click();
  await page.getByRole("dialog").getByText("shown only now").waitFor();
  await page.getByRole("dialog").getByRole("button", { name: "Close" }).click();
  await tabTo(page, page.getByRole("region", { name: "Keys" }).getByRole("button", { name: "Revoke" }));
  await page.keyboard.press("Enter");
  await page.getByRole("dialog", { name: "Revoke the pipeline" }).waitFor();
  await page.keyboard.press("Enter");
  await page.getByText("There is no key").waitFor();

  // What answers can hold beside this is played to each page by `pages.mjs`.
  step("has no violation on any page with what is there now, and says what does the same in a terminal");
  const [deployment] = (await ask("GET", "/v1/deployments?project=hello&page_size=1")).body.items;
  const here = [
    ["node", `/nodes/${node}`],
    ["job", "/jobs/python-web/dev/tidy"],
    ["deployment", `/deployments/${deployment.id}`],
    ["backups of one", "/services/shop/dev/db?tab=Backups"],
    ["promotion", "/environments?project=python-web&from=staging&to=prod"],
  ];
  const commands = new Commands();
  for (const [name, path] of [...PAGES, ...here]) {
    await page.goto(world.origin + path);
    await settled(page);
    await noViolations(page, name);
    await commands.gather(page, path);
  }
  assert.ok(commands.count > 50, `only ${commands.count} commands`);
  assert.deepEqual(commands.wrong(optimus), [], "no command of optimus");
  assert.deepEqual(faults(), [], "errors in the console");

  step("offers each what the API lets them do, and no more");
  for (const user of ["vera", "otto"]) {
    const { theirs, own } = await enter(user);
    const { denied, offered } = await commands.lookAs(theirs, world.origin, asker(theirs));
    if (user === "vera") assert.deepEqual([...offered], [], "who only looks changes nothing");
    else assert.ok(denied.size > 2 && offered.size > denied.size, `${denied.size} denied, ${offered.size} offered`);
    await own.close();
  }

  step("draws what services and all nodes used, says when it is cut off, and comes back");
  await page.goto(`${world.origin}/services`);
  await page.getByRole("img", { name: /^Memory in the last half hour: now/ }).first().waitFor();
  await page.goto(world.origin);
  await page.getByText("live", { exact: true }).waitFor();
  await page.getByRole("img", { name: /^CPU in use in the last hour: now/ }).waitFor();
  await context.setOffline(true);
  // A stream that is open outlives the switch of the browser's network; a page that is loaded anew would not come at all.
  await page.evaluate(() => dispatchEvent(new Event("offline")));
  await page.getByText(/^reconnecting/).waitFor();
  await noViolations(page, "the overview, cut off");
  await context.setOffline(false);
  await page.getByText("live", { exact: true }).waitFor();

  step("keeps a change until a server takes it, and does it once");
  await page.goto(`${world.origin}/services/hello/dev/hello`);
  const releases = async () => (await ask("GET", `${hello}/releases`)).body.items.length;
  const earlier = await releases();
  await page.getByRole("button", { name: "Restart" }).click();
  await context.setOffline(true);
  await page.getByRole("dialog").getByRole("button", { name: "Restart" }).click();
  await page.getByText("No server takes it at the moment").waitFor();
  await noViolations(page, "a change that waits");
  await context.setOffline(false);
  await page.getByText("Restart: done").waitFor();
  assert.equal(await releases(), earlier + 1);

  step("logs out, and the cookie is worth nothing any more");
  const seen = faults().filter((text) => !/ERR_INTERNET_DISCONNECTED|status of 500/.test(text));
  await page.getByRole("button", { name: "Log out" }).click();
  await page.getByRole("heading", { name: "Log in" }).waitFor();
  await noViolations(page, "the login");
  await context.addCookies([cookie]);
  assert.equal((await context.request.get(`${world.origin}/v1/status`)).status(), 401);

  step("lets a user in by name and password, and out again when disabled");
  const added = world.cliGiven("correct horse battery\n", "access", "users", "add", "ana", "--role", "viewer");
  assert.equal(added.status, 0, added.stderr);
  await context.clearCookies();
  await page.getByLabel("Name").fill("ana");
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
  const shown = world.browser.contexts().flatMap((context) => context.pages());
  for (const page of shown) console.error(`---- ${page.url()}\n${await page.locator("body").innerText().catch(() => "")}`);
  console.error(error, `\n---- optimus dev\n${world.said().slice(-3000)}`);
  process.exitCode = 1;
} finally {
  await world.end();
}
if (!process.exitCode) {
  await failover(optimus);
  console.log("and with three");
  await elsewhere(optimus);
  console.log("and with an identity provider");
}
