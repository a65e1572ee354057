// Takes screenshots of the demo fleet: every page in both themes at 1440 and 375 px.
// Usage: shots.mjs OPTIMUS [DIR] [--only NAME,...] [--warm-up SECONDS]
import { mkdirSync } from "node:fs";
import { dirname, join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { parseArgs } from "node:util";
import { latestDeployment, startDemoFleet } from "./demo/fleet.mjs";
import { open, PAGES, settled, start } from "./harness.mjs";

/** Charts are drawn on a canvas after their data has loaded and after each resize. */
const REDRAW_MS = 500;

const { values: options, positionals } = parseArgs({
  allowPositionals: true,
  options: { only: { type: "string" }, "warm-up": { type: "string" } },
});
const [optimus, dir = "shots"] = positionals;

function demoPages(world) {
  // The shared list of pages names the workload of the end-to-end tests.
  const retarget = (path) => path.replace("python-web/dev", "shop/prod").replace("web.dev.python-web.localhost", "status.example.org").replace("project=python-web&environment=dev", "project=shop&environment=prod");
  return [
    ...PAGES.map(([name, path]) => [name, retarget(path)]),
    ["node", "/nodes/fra-1"],
    ["job", "/services/shop/prod/invoices"],
    ["canary", `/deployments/${latestDeployment(world, "shop/prod/web").id}`],
    ["rolled-back", `/deployments/${latestDeployment(world, "shop/prod/api").id}`],
    ["database", "/services/shop/prod/db?tab=backups"],
    ["out-of-memory", "/services/shop/prod/thumbnails"],
    ["crash-loop", "/services/analytics/prod/collector"],
    ["unschedulable", "/services/analytics/prod/trainer"],
  ];
}

async function capture(page, path, theme, width) {
  await page.evaluate((value) => document.documentElement.setAttribute("data-theme", value), theme);
  await page.setViewportSize({ width, height: 900 });
  await sleep(REDRAW_MS);
  mkdirSync(dirname(path), { recursive: true });
  await page.screenshot({ path, fullPage: true });
}

const world = await start(optimus, []);
let stopTraffic;
try {
  stopTraffic = await startDemoFleet(world);
  // Charts need five minutes of history to fill their range.
  await sleep(1000 * Number(options["warm-up"] ?? 0));
  const { page } = await open(world);
  for (const [name, path] of demoPages(world)) {
    if (options.only && !options.only.split(",").includes(name)) continue;
    await page.goto(world.origin + path);
    await settled(page);
    for (const theme of ["light", "dark"]) {
      for (const width of [1440, 375]) await capture(page, join(dir, `${name}-${theme}-${width}.png`), theme, width);
    }
  }
} finally {
  stopTraffic?.();
  await world.end();
}
