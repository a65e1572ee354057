// The Logs page and a service's Logs tab, against a real server.
import assert from "node:assert/strict";
import { mkdirSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { choose, noViolations, until } from "../harness.mjs";
import { requestThroughIngress } from "../ingress.mjs";
import { run } from "./service.mjs";

const MARKUP = '<img src=x onerror=alert(1)> <a href="https://example.com">https://example.com</a>';

const SCRIPT = `seq -f 'line %g' 600
echo "long $(seq -s ' ' 300)"
echo '${MARKUP}'
echo 'level=warn msg="disk is slow"' >&2
echo '{"level":"error","msg":"declined","user":"ana"}'
echo '{"msg":"paid","user":"ben","order":{"id":12345678901234567891}}'
while [ ! -e trigger ]; do sleep 0.1; done
seq -f 'late %g' 3
exec sleep 1000
`;

/** Logs each request with its ID. In the second release, `/checkout` raises an exception. */
const SERVER = `import json, os, traceback
from http.server import BaseHTTPRequestHandler, HTTPServer

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        print(json.dumps({"msg": "handling " + self.path, "request_id": self.headers["X-Request-Id"]}), flush=True)
        status = 200
        try:
            if self.path == "/checkout" and os.environ["VERSION"] == "2":
                raise KeyError("<b>cart</b>")
        except KeyError:
            traceback.print_exc()
            status = 500
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass

HTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
`;

function deployApp(world, project, settings, files) {
  const directory = join(world.dir, project);
  mkdirSync(directory, { recursive: true });
  for (const [name, text] of Object.entries(files)) writeFileSync(join(directory, name), text);
  writeFileSync(join(directory, "optimus.toml"), `name = "app"\nproject = "${project}"\ncpu = 0.05\nmemory = "16M..64M"\n${settings}`);
  run(world, "deploy", "--env", "dev", directory);
}

const deployScript = (world, project) => deployApp(world, project, 'run = "sh app.sh"\n', { "app.sh": SCRIPT });
const row = (page, text) => page.getByRole("log").locator("[data-index]").filter({ hasText: text });
const expand = (line) => line.getByRole("button", { name: "Line details" }).click();
const loaded = (page, lines) => page.getByText(new RegExp(`^${lines} lines? loaded`)).waitFor();
const parameter = (page, name) => new URL(page.url()).searchParams.get(name);

async function search(page, query) {
  await page.getByRole("searchbox", { name: "Search logs" }).fill(query);
  await page.keyboard.press("Enter");
}

export async function readLogs(world, page) {
  try {
    deployScript(world, "flow-logs");
    await until("the output", () => run(world, "logs", "flow-logs/dev/app").includes("paid"));
    const tab = `${world.origin}/services/flow-logs/dev/app?tab=logs`;
    await page.goto(tab);
    const log = page.getByRole("log");
    await row(page, "paid").waitFor();
    await page.getByText("History begins").waitFor();

    assert.ok((await row(page, "onerror").innerText()).endsWith(MARKUP));
    assert.equal(await log.locator('img, a[href^="https://example.com"]').count(), 0, "markup stays text");

    const overflows = () => log.evaluate((element) => element.scrollWidth > element.clientWidth);
    assert.equal(await overflows(), false);
    await page.getByLabel("Wrap lines").uncheck();
    await until("long lines to overflow", overflows);
    await page.getByLabel("Wrap lines").check();

    await page.getByRole("button", { name: "UTC" }).click();
    const time = row(page, "line 600").locator("time");
    assert.ok((await time.innerText()).endsWith(new Date(await time.getAttribute("datetime")).toISOString().slice(11, 23)));
    await page.getByRole("button", { name: "Local", exact: true }).click();

    // New lines are counted, and do not move the view, while it is scrolled up.
    await log.evaluate((element) => element.scrollTo(0, 0));
    await page.getByRole("button", { name: "Jump to latest" }).waitFor();
    run(world, "exec", "flow-logs/dev/app", "--", "touch", "trigger");
    const unseen = page.getByRole("button", { name: "3 new lines" });
    await unseen.waitFor();
    assert.equal(await log.evaluate((element) => element.scrollTop), 0);

    const isInView = async (line) => {
      const [inner, box] = [await line.boundingBox(), await log.boundingBox()];
      return inner.y >= box.y && inner.y + inner.height <= box.y + box.height;
    };
    await page.getByRole("button", { name: "Load older lines" }).click();
    await loaded(page, 608);
    await until("the previous first line to stay in view", () => isInView(row(page, "line 106")));
    const link = await row(page, "line 110").getByRole("link").getAttribute("href");
    await unseen.click();
    await row(page, "late 3").waitFor();

    await expand(row(page, "paid"));
    assert.match(await log.innerText(), /\n {4}"id": 12345678901234567891\n/);
    await noViolations(page, "the log viewer");

    await page.goto(world.origin + link);
    const linked = log.locator("[aria-current]");
    assert.match(await linked.innerText(), /line 110$/);
    await until("the linked line to be scrolled into view", () => isInView(linked));
    await page.goto(`${tab}&q=/(?i)^LATE/`);
    await loaded(page, 3);
    await page.goto(`${tab}&only=stderr`);
    await loaded(page, "1 of 500");

    const desktop = page.viewportSize();
    await page.setViewportSize({ width: 375, height: 667 });
    await page.goto(tab);
    await row(page, "late 3").waitFor();
    assert.ok((await log.boundingBox()).y < 667 / 2, "the lines start in the upper half of a phone's screen");
    await page.getByRole("button", { name: "Filters" }).click();
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 375);
    await noViolations(page, "the logs on a phone");
    await page.setViewportSize(desktop);
  } finally {
    world.cli("rm", "flow-logs/dev/app", "--yes");
  }
}

export async function searchLogs(world, page) {
  try {
    deployScript(world, "flow-search");
    await page.goto(`${world.origin}/environments?project=flow-search`);
    await choose(page, "Actions for flow-search/dev", "View logs");
    await row(page, "paid").waitFor();

    await search(page, '/^line 1\\d$/ -"line 15"');
    await loaded(page, 9);
    await row(page, "line 19").locator("mark").waitFor();
    await search(page, "/(unclosed/");
    await page.getByRole("alert").getByText("regular expression").waitFor();
    await noViolations(page, "an invalid search");
    await page.goBack();
    await loaded(page, 9);
    assert.equal(await page.getByRole("searchbox").inputValue(), '/^line 1\\d$/ -"line 15"');

    await page.getByRole("button", { name: "Clear filters" }).click();
    await page.getByRole("combobox", { name: "Service" }).selectOption("app");
    await page.getByRole("combobox", { name: "Level" }).selectOption("Warnings and errors");
    await loaded(page, 2);
    await page.reload();
    await loaded(page, 2);
    await expand(row(page, "declined"));
    await page.getByRole("button", { name: "ana", exact: true }).click();
    await loaded(page, 1);
    assert.equal(parameter(page, "q"), "@user:ana");
    await expand(row(page, "declined"));
    await page.getByRole("link", { name: "Show surrounding lines" }).click();
    await row(page, "paid").waitFor();
    await page.getByRole("link", { name: "Show search results" }).click();

    // A drag over the whole histogram keeps the line, and a click on its first bar leaves none.
    const histogram = page.getByRole("slider", { name: "Lines over time" });
    const counted = () => histogram.and(page.locator('[aria-valuetext$="1 line, 0 warnings, 1 error"]')).waitFor();
    await counted();
    const { x, y, width } = await histogram.boundingBox();
    await page.mouse.move(x + width + 5, y + 20);
    await page.mouse.move(x + width - 2, y + 20);
    await page.mouse.down();
    await page.mouse.move(x + 1, y + 20, { steps: 3 });
    await page.mouse.up();
    await page.waitForURL(/until=/);
    await page.getByText("Following", { exact: true }).waitFor({ state: "detached" });
    await loaded(page, 1);
    const dragged = page.url();
    await histogram.click({ position: { x: 2, y: 20 } });
    await page.getByText("No matching lines").waitFor();
    await page.goBack();
    await counted();
    assert.equal(page.url(), dragged);

    const length = () => Date.parse(parameter(page, "until")) - Date.parse(parameter(page, "since"));
    const before = length();
    for (const key of ["End", "Shift+ArrowLeft", "Enter"]) await histogram.press(key);
    await until("a narrower range", () => length() < before / 10);

    await page.getByRole("button", { name: "UTC" }).click();
    await page.getByRole("combobox", { name: "Time range" }).selectOption("Custom range…");
    await page.getByLabel("From (UTC)").fill("2020-01-02T03:04:05");
    await page.getByLabel("To (UTC)").fill("2020-01-01T00:00");
    await page.getByRole("button", { name: "Apply range" }).click();
    await page.getByText("The end must be after the start.").waitFor();
    await noViolations(page, "the time range dialog");
    await page.getByLabel("To (UTC)").fill("");
    await page.getByRole("button", { name: "Apply range" }).click();
    await loaded(page, 1);
    await until("the exact range", () => parameter(page, "since") === "2020-01-02T03:04:05.000Z" && !parameter(page, "until"));
    await page.getByRole("button", { name: "Local", exact: true }).click();

    run(world, "api", "POST", "/v1/projects/flow-search/envs/dev/logs/purge", '{"since":"1h"}');
    await page.reload();
    await page.getByRole("list", { name: "Missing logs" }).getByText("purged").waitFor();
    await noViolations(page, "a gap in the logs");
  } finally {
    world.cli("rm", "flow-search/dev/app", "--yes");
  }
}

export async function errorsAndRequests(world, page) {
  const request = (path) => requestThroughIngress(world, "app.dev.flow-errors.localhost", path);
  try {
    for (const [version, checkout] of [[1, 200], [2, 500]]) {
      deployApp(world, "flow-errors", `run = "python3 app.py"\ndomain = "errors.test"\nenv.VERSION = "${version}"\n`, { "app.py": SERVER });
      await until(`release ${version}`, async () => (await request("/checkout")) === checkout);
      for (const path of ["/users/1", "/users/22", "/users/333", "/users/4/orders"]) await request(path);
    }
    await request("/checkout");

    await page.goto(`${world.origin}/services/flow-errors/dev/app?tab=logs`);
    await page.getByRole("button", { name: "Errors", exact: true }).click();
    const group = page.getByRole("list", { name: "Errors" }).getByRole("listitem");
    await group.getByText("2 times").waitFor();
    assert.match(await group.innerText(), /KeyError\s+New\s+'<b>cart<\/b>'.*First seen in release 2/s);
    await group.getByRole("button").click();
    await group.getByText("Traceback (most recent call last)").waitFor();
    await noViolations(page, "an error group");
    await group.getByRole("link", { name: "Show surrounding lines" }).click();
    await page.getByRole("log").locator("[aria-current]").getByText("KeyError").waitFor();

    await page.getByRole("button", { name: "Requests", exact: true }).click();
    const routes = page.getByRole("region", { name: "Routes" });
    await routes.getByRole("row", { name: /\/users\/:id 6 0%/ }).waitFor();
    await routes.getByRole("button", { name: "5xx" }).click();
    await routes.locator("tbody tr").first().getByText("/checkout").waitFor();
    await page.getByLabel("Compare releases").click();
    await routes.getByRole("row", { name: /\/checkout .* 100% was 0%/ }).waitFor();
    assert.equal(parameter(page, "compare"), "1-2");
    await noViolations(page, "the routes of two releases");

    await routes.getByRole("link", { name: "/users/:id", exact: true }).click();
    await loaded(page, 6);
    await expand(row(page, "/users/333").last());
    await page.getByRole("link", { name: "Follow this request" }).click();
    await loaded(page, 2);
    await row(page, "handling /users/333").waitFor();
    await row(page, "/users/333 200").waitFor();
  } finally {
    world.cli("rm", "flow-errors/dev/app", "--yes");
  }
}
