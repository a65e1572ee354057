// The console over a large fleet, of played agents behind a real server: how soon pages are there, what they ask for, and what
// memory they take. NODES, SERVICES and SECONDS say how large and how long; what is over its bound fails the run.
import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { mkdirSync, readFileSync, writeFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { open, settled, start, until } from "./harness.mjs";

const [optimus] = process.argv.slice(2);
const [NODES, SERVICES, COPIES, SECONDS] = [Number(process.env.NODES ?? 500), Number(process.env.SERVICES ?? 10_000), 5, Number(process.env.SECONDS ?? 720)];
/** Workloads of one deploy. Each keeps the text of their file, and all of it has to fit one entry of the log. */
const AT_ONCE = 50;
/** Services that change all the time. */
const FEW = Math.min(AT_ONCE, SERVICES);
const ROUNDS = 5;
/** Until so many copies run, and how often that is looked at: each look is a command. */
const BUILD_UP_MS = 30 * 60_000;
const LOOK_MS = 1_000;
/** Between two changes. Each is an order, and what becomes of its copies. */
const CHANGE_MS = 200;

const wanted = [];
/** Says a figure, and remembers one that is over its bound. */
function say(what, figure, unit, bound) {
  console.log(`${what}: ${figure.toFixed(0)} ${unit}${bound ? ` (at most ${bound})` : ""}`);
  if (bound && figure > bound) wanted.push(`${what}: ${figure.toFixed(0)} ${unit}, at most ${bound}`);
}

/** When something was first to be seen, and how far what was there moved afterwards (layout shift: 1 is all of it by all of the screen). */
const painted = (page) =>
  page.evaluate(
    () =>
      new Promise((done) => {
        let moved = 0;
        const seen = (entries) => entries.filter((entry) => !entry.hadRecentInput).forEach((entry) => (moved += entry.value));
        new PerformanceObserver((list) => seen(list.getEntries())).observe({ type: "layout-shift", buffered: true });
        setTimeout(() => done({ first: performance.getEntriesByName("first-contentful-paint")[0]?.startTime ?? 0, moved }), 100);
      }),
  );

/**
 * A page as people have it. What drives the others has their browser keep every answer they get, some hundred MiB of them. This one is
 * logged in by a link of its own, and only asked a question now and then.
 */
async function unwatched(world) {
  const system = await world.browser.newBrowserCDPSession();
  const { browserContextId } = await system.send("Target.createBrowserContext");
  const { targetId } = await system.send("Target.createTarget", { url: world.cli("console", "--direct").stdout.trim(), browserContextId, width: 1440, height: 900 });
  const { sessionId } = await system.send("Target.attachToTarget", { targetId });
  const answers = new Map();
  system.on("Target.receivedMessageFromTarget", ({ message }) => {
    const { id, result, error } = JSON.parse(message);
    answers.get(id)?.(result ?? error);
    answers.delete(id);
  });
  let asked = 0;
  const ask = async (method, params = {}) => {
    const id = ++asked;
    const answer = new Promise((done) => answers.set(id, done));
    await system.send("Target.sendMessageToTarget", { sessionId, message: JSON.stringify({ id, method, params }) });
    return answer;
  };
  const goto = (path) => ask("Page.navigate", { url: world.origin + path });
  const says = async (text) => (await ask("Runtime.evaluate", { expression: `document.body.innerText.includes(${JSON.stringify(text)})` })).result?.value;
  /** Of its scripts and its document, after what is no longer needed has gone. MiB. */
  const heap = async () => {
    await ask("HeapProfiler.collectGarbage");
    const { usedSize, embedderHeapUsedSize = 0, backingStorageSize = 0 } = await ask("Runtime.getHeapUsage");
    return (usedSize + embedderHeapUsedSize + backingStorageSize) / 2 ** 20;
  };
  /** Of all there is of it, in MiB: the largest of the processes that draw pages, but for the one that draws the browser's own window. */
  const whole = async () => {
    const { processInfo } = await system.send("SystemInfo.getProcessInfo");
    const of = (id, what) => readFileSync(`/proc/${id}/${what}`, "utf8");
    const pages = processInfo.filter(({ id, type }) => type === "renderer" && !of(id, "cmdline").includes("--top-chrome-webui"));
    return Math.max(...pages.map(({ id }) => Number(/^Pss: +(\d+)/m.exec(of(id, "smaps_rollup"))?.[1] ?? 0) / 1024));
  };
  return { goto, says, heap, whole };
}

const world = await start(optimus, []);
try {
  const own = JSON.parse(world.cli("nodes", "--json").stdout).items[0].name;
  assert.equal(world.cli("nodes", "cordon", own).status, 0, "nothing of it is to run here");
  const token = world.cli("nodes", "join-token", "--uses", String(NODES)).stdout.trim();
  const agents = spawn(join(dirname(optimus), "agents-sim"), ["--join", token, "--agents", String(NODES), "--dir", join(world.dir, "agents")], { env: world.env, stdio: ["pipe", "ignore", "inherit"] });
  world.also.push(agents);
  /** `optimus status` would print every workload. */
  const reaches = (what, condition) => {
    const look = () => {
      assert.equal(agents.exitCode, null, "the played agents ended");
      const { status, stdout } = world.cli("api", "/v1/fleet/summary");
      return status === 0 && condition(JSON.parse(stdout));
    };
    return until(what, look, BUILD_UP_MS, LOOK_MS);
  };
  await reaches("the nodes to join", ({ nodes }) => nodes.up === NODES);
  const began = Date.now();
  for (let n = 0; n < SERVICES / AT_ONCE; n++) {
    const dir = join(world.dir, `part-${n}`);
    mkdirSync(dir);
    const services = Array.from({ length: Math.min(AT_ONCE, SERVICES - n * AT_ONCE) }, (_, i) => `[service.s${n}-${i}]\nrun = ["sleep", "100000"]\nreplicas = ${COPIES}\ncpu = 0.01\nmemory = "1M"\nupdate = { deadline = "1h" }\n`);
    writeFileSync(join(dir, "optimus.toml"), `project = "p${n % 10}"\n${services.join("")}`);
    const { status: code, stderr } = world.cli("deploy", "--no-wait", dir);
    assert.equal(code, 0, stderr);
  }
  await reaches("the copies to run", ({ replicas_ready, deployments_running }) => replicas_ready === SERVICES * COPIES && deployments_running === 0);
  console.log(`${NODES} nodes, ${SERVICES} services, ${SERVICES * COPIES} copies, ready after ${((Date.now() - began) / 1000).toFixed(0)} s`);

  const { page, faults } = await open(world);
  let asked = [];
  page.on("response", (response) => asked.push(response));
  const rows = (of) => () => page.getByRole("region", { name: of }).locator("tr[data-index]").first().waitFor();
  const there = {
    "/overview": [1000, async () => (await page.getByRole("region", { name: "Health" }).getByRole("heading").first().waitFor(), await page.getByRole("region", { name: "Nodes" }).getByRole("link").first().waitFor())],
    "/services": [500, rows("Services")],
    "/services?find=s1-4&order=updated_at+desc": [500, rows("Services")],
    "/deployments?tab=deployments": [500, rows("Deployments")],
    "/nodes": [500, rows("Nodes")],
    "/events": [500, rows("Events")],
  };
  for (const [path, [bound, shown]] of Object.entries(there)) {
    const times = [];
    for (let round = 0; round < ROUNDS; round++) {
      asked = [];
      const from = performance.now();
      await page.goto(world.origin + path, { waitUntil: "commit" });
      await shown();
      times.push(performance.now() - from);
      await settled(page);
      for (const response of asked.filter((response) => response.url().includes("/v1/") && response.status() === 200)) {
        assert.ok(!response.url().includes("page_token"), `more than a page: ${response.url()}`);
        const { items = [] } = await response.json().catch(() => ({}));
        assert.ok(items.length <= 1000, `${items.length} items: ${response.url()}`);
      }
    }
    say(`${path}, the middle one of ${ROUNDS}`, times.toSorted((a, b) => a - b)[ROUNDS >> 1], "ms", bound);
    const { first, moved } = await painted(page);
    console.log(`  first paint after ${first.toFixed(0)} ms, ${asked.length} answers; what was there moved by ${moved.toFixed(3)}`);
  }
  assert.deepEqual(faults(), []);
  await page.context().close();

  // Changes all the time, and an overview that follows them.
  const overview = await unwatched(world);
  await until("the login", () => overview.says("Live"));
  await overview.goto("/overview");
  await until("the overview", () => overview.says("Replicas ready"));
  let changes = 0;
  const follow = async (seconds) => {
    for (const end = Date.now() + seconds * 1000; Date.now() < end; ) {
      // One after the other, each to another number than the last time.
      const [service, copies] = [changes % FEW, COPIES + 1 + (Math.floor(changes / FEW) % 2)];
      const { status, stderr } = world.cli("api", "POST", `/v1/projects/p0/envs/dev/workloads/s0-${service}:scale`, JSON.stringify({ copies }));
      assert.equal(status, 0, stderr);
      changes += 1;
      await new Promise((next) => setTimeout(next, CHANGE_MS));
    }
  };
  // Answers that nobody looks at any more are kept for five minutes: from then on it should stay level.
  await follow(SECONDS / 2);
  const before = await overview.heap();
  await follow(SECONDS / 2);
  const after = await overview.heap();
  console.log(`after ${SECONDS} s and ${changes} changes: heap ${before.toFixed(1)} MiB halfway, ${after.toFixed(1)} MiB at the end`);
  say("memory of the page after an hour, if it went on so", (await overview.whole()) + (Math.max(0, after - before) * (3600 - SECONDS)) / (SECONDS / 2), "MiB", 250);
  assert.ok(await overview.says("Live"), "it follows to the end");
  assert.deepEqual(wanted, [], "over its bound");
} finally {
  await world.end();
}
