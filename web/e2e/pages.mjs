// Every page in every state its answers can have, without a server: what the API's document allows, a page must take.
// `full`, `empty`, `many` and so on take those states, `--only NAME,NAME` those pages, `dialogs` or `requests`; `--shots DIR` also takes pictures of them.
import assert from "node:assert/strict";
import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { build, preview } from "vite";
import { checkDialogs } from "./dialogs.mjs";
import { launch, noViolations, PAGES, PATIENCE, picture, PLAYED, settled, until } from "./harness.mjs";

const configFile = new URL("../mock/vite.config.ts", import.meta.url).pathname;
const outDir = mkdtempSync(join(tmpdir(), "optimus-mock-"));
await build({ configFile, logLevel: "warn", build: { outDir, emptyOutDir: true } });
const server = await preview({ configFile: false, build: { outDir }, preview: { port: 0, host: "127.0.0.1" } });
const browser = await launch();
/** What is scrolled sideways: no page is, and no list. Other tables may have as many columns as there are things. */
const tooWide = (width) => {
  const lists = [...document.querySelectorAll('[role="region"]')].filter((one) => one.querySelector("tr[data-index]") && one.scrollWidth > one.clientWidth);
  return [...lists.map((one) => one.ariaLabel), ...(document.documentElement.scrollWidth > width ? ["the page"] : [])].join(", ");
};
const SIZE = { width: 1440, height: 900 };
/** Without a graphics card what moves is drawn by the processor, all the time. */
const LOOK = { viewport: SIZE, reducedMotion: "reduce" };
/** Longest wait for a page to be laid out anew. */
const FITS_MS = 30_000;
const began = Date.now();
const wrong = [];
const words = process.argv.slice(2);
const option = (name) => (words.includes(name) ? words.splice(words.indexOf(name), 2)[1] : undefined);
const [only, shots] = [option("--only")?.split(","), option("--shots")];
if (shots) mkdirSync(shots, { recursive: true });
const pages = [...PAGES, ...PLAYED].filter(([name]) => !only || only.includes(name));
try {
  const origin = server.resolvedUrls.local[0].replace(/\/$/, "");
  const visit = async (state) => {
    const context = await browser.newContext(LOOK);
    await context.addInitScript((to) => localStorage.setItem("mock", to), state);
    const page = await context.newPage();
    page.setDefaultTimeout(PATIENCE);
    const faults = [];
    page.on("console", (message) => message.type() === "error" && !message.text().includes("status of 500") && faults.push(message.text()));
    page.on("pageerror", (error) => faults.push(String(error)));
    const look = async (name, path) => {
      const where = `${name}, ${state}`;
      await page.goto(origin + path);
      if (state === "loading") await page.getByRole("heading", { level: 1 }).or(page.locator('[aria-label="Loading"]')).first().waitFor();
      else await settled(page);
      if (state === "cut off" && (await page.getByRole("navigation").count()) > 0) await page.getByText("Disconnected for").waitFor();
      for (const theme of state === "full" ? ["dark", "light"] : ["light"]) {
        await page.evaluate((to) => (document.documentElement.dataset.theme = to), theme);
        await noViolations(page, `${where}, ${theme}`);
      }
      if (state === "full" || shots) {
        for (const width of [768, 320]) {
          await page.setViewportSize({ width, height: 900 });
          const wide = () => page.evaluate(tooWide, width);
          await until("it to fit", async () => (await wide()) === "", FITS_MS).catch(async () => wrong.push(`${where}, ${width} px: ${await wide()} is scrolled sideways`));
        }
        await page.setViewportSize(SIZE);
      }
      if (shots) await picture(page, join(shots, `${name}-${state.replace(" ", "-")}`));
      assert.deepEqual(faults.splice(0), [], where);
    };
    for (const [name, path] of pages) await look(name, path).catch((error) => wrong.push(error.message));
    await context.close();
  };
  /** What pages do by themselves, wherever their answers come from. */
  const use = async () => {
    const context = await browser.newContext(LOOK);
    await context.addInitScript(() => localStorage.setItem("mock", "many"));
    const page = await context.newPage();
    page.setDefaultTimeout(PATIENCE);
    // The overview stays short, however many problems there are, and lists them all on request.
    await page.goto(`${origin}/overview`);
    const problems = page.getByRole("list", { name: "Other problems" }).locator(":scope > li");
    const all = page.getByRole("button", { name: /^Show all \d+ problems/ });
    await all.waitFor();
    await settled(page);
    const [few, screens] = [await problems.count(), await page.evaluate(() => document.documentElement.scrollHeight / innerHeight)];
    assert.ok(few <= 3 && screens < 3, `${few} rows, ${screens.toFixed(1)} screens`);
    await all.press("Enter");
    await until("all problems", async () => (await problems.count()) > few);
    // The map of a large cluster starts dense, and can be zoomed in.
    await page.goto(`${origin}/nodes?view=map`);
    await page.getByRole("button", { name: "Dense", pressed: true }).waitFor();
    await page.getByRole("button", { name: "Detailed" }).click();
    await page.getByRole("link", { name: "fra-1", exact: true }).first().waitFor();
    assert.equal(new URL(page.url()).searchParams.get("zoom"), "detailed");
    await page.getByRole("button", { name: "gpu", exact: true }).click();
    await until("the filter to show the pool", async () => (await page.getByRole("searchbox", { name: "Search by name or pool" }).inputValue()) === "gpu");
    // A row's menu works on a phone.
    await page.setViewportSize({ width: 320, height: 700 });
    await page.goto(`${origin}/secrets`);
    await page.getByRole("button", { name: /^Actions for/ }).first().click();
    await noViolations(page, "a row menu");
    await page.getByRole("menuitem", { name: "Update value" }).click();
    await page.getByRole("dialog", { name: /^Update / }).getByLabel("Value", { exact: true }).fill("j");
    await context.close();
  };
  /** A page requests each resource once when it loads. */
  const countRequests = async (path, limit) => {
    const page = await browser.newPage(LOOK);
    page.setDefaultTimeout(PATIENCE);
    await page.addInitScript(() => {
      localStorage.setItem("mock", "many");
      // Without polling, the count does not depend on the speed of the machine.
      window.setInterval = () => 0;
    });
    await page.goto(origin + path);
    await page.getByRole("status").getByText("Live", { exact: true }).waitFor();
    await settled(page);
    const requests = await page.evaluate(() => performance.getEntriesByName("request").map(({ detail }) => detail));
    await page.close();
    assert.ok(requests.length > 0 && requests.length <= limit, `${path} sent ${requests.length} requests, expected 1 to ${limit}:\n${requests.join("\n")}`);
  };
  if (only ? only.includes("requests") : words.length === 0) {
    for (const [path, limit] of Object.entries({ "/": 18, "/overview": 21 })) await countRequests(path, limit).catch((error) => wrong.push(error.message));
  }
  if (!only && words.length === 0) await use().catch((error) => wrong.push(error.message));
  if (only ? only.includes("dialogs") : words.length === 0) {
    const page = await browser.newPage(LOOK);
    page.setDefaultTimeout(PATIENCE);
    await checkDialogs(page, origin, shots).catch((error) => wrong.push(error.message));
    await page.close();
  }
  // Two at a time: one waits for its page while the other is looked at.
  const states = words.length > 0 ? words : ["full", "least", "empty", "failing", "loading", "cut off"];
  const work = async () => {
    for (let state = states.shift(); state; state = states.shift()) await visit(state);
  };
  await Promise.all([work(), work()]);
  assert.equal(wrong.join("\n"), "");
  console.log(`${pages.length} pages take all that the API's document allows, in ${((Date.now() - began) / 1000).toFixed(0)} s`);
} finally {
  await browser.close();
  await server.close();
  rmSync(outDir, { recursive: true, force: true });
}
