// What the console shows as a command of `optimus` is one, and what it does not let somebody do the API refuses them.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { settled, until } from "./harness.mjs";

/** What is sent to be read, and changes nothing. */
const READS = /\/(plan|(project|compose)-files:read)$|:preview-restore$|[?&]dry_run=true/;
/** As the API refuses: a question that was not asked before opens with it. */
const REFUSED = { title: "refused", detail: "refused by the test", code: "OPT-0000", status: 422, request_id: "test", errors: [], retryable: false };
const SAMPLES = { number: "1", url: "https://example.com", password: "https://example.com" };
/** What everybody may do with what is theirs. */
const OWN = /^\/v1\/(me|keys|sessions)\b/;
const DENIED = /Requires the "[^"]+" permission/;
/** So many turns after an answer a page has drawn what it says, however long they take. */
const DRAWN_TURNS = 10;

/** The same button, whatever part of a page is shown. */
const keyOf = (path, act) => `${path.split("?")[0]} ${act}`;

/** Method, path and body of a curl command as the console writes it. */
function deedOf(line) {
  const [, method, url] = /-X (\w+) '([^']+)'/.exec(line) ?? [];
  const [, body] = / -d '(.*)'$/s.exec(line) ?? [];
  return url && { method, path: url.replace(/^https:\/\/[^/]+/, ""), body: body?.replaceAll("'\\''", "'") };
}

/**
 * Runs in the page. Lists the controls that send a request, including those in menus, and the page's own CLI command.
 * Opening every menu from the test would take several round trips for each row.
 */
async function scanActions() {
  const [acts, commands] = [[], []];
  const add = (control, menu) => acts.push({ act: control.dataset.request, menu, disabled: !!control.ariaDisabled, why: control.title || control.textContent });
  for (const button of document.querySelectorAll("main [data-request]")) add(button);
  // The promise never settles, so no toast covers the page.
  navigator.clipboard.writeText = (text) => new Promise(() => commands.push(text));
  // React renders the result of a click in a microtask.
  const click = async (element) => element.click();
  for (const button of document.querySelectorAll('main [aria-haspopup="menu"]')) {
    if (!button.checkVisibility()) continue;
    await click(button);
    const items = [...document.querySelectorAll('[role="menuitem"]')];
    for (const item of items) if (item.dataset.request) add(item, button.ariaLabel);
    await click(items.find((item) => item.textContent === "Copy CLI command") ?? button);
  }
  return { acts, commands };
}

export class Commands {
  #lines = new Set();
  #deeds = new Map();
  /** Pages with a button that no other has. */
  #pages = new Set();

  /** Presses each button of a page that does something, and notes what does the same without a browser. Nothing is done. */
  async gather(page, path) {
    const refuse = (route) => {
      const asked = route.request();
      return asked.method() === "GET" || READS.test(asked.url()) ? route.fallback() : route.fulfill({ status: 422, contentType: "application/problem+json", body: JSON.stringify(REFUSED) });
    };
    await page.route(/\/v1\//, refuse);
    const note = (lines) => lines.flatMap((line) => line.split(/ && |\n(?=optimus )/)).forEach((line) => line.startsWith("optimus ") && this.#lines.add(line));
    const { acts, commands } = await page.evaluate(scanActions);
    note(commands);
    note(await page.locator("main pre").allTextContents());
    for (const { act, menu, disabled } of acts) {
      if (disabled || this.#deeds.has(keyOf(path, act))) continue;
      if (menu) await page.locator(`main button[aria-label=${JSON.stringify(menu)}]`).first().click();
      await page.locator(`${menu ? '[role="menu"]' : "main"} [data-request=${JSON.stringify(act)}]:not([aria-disabled])`).first().click();
      const dialog = page.getByRole("dialog");
      await settled(page);
      for (const field of await dialog.locator(":is(input, textarea):required:not([readonly])").all()) {
        const example = (await field.getAttribute("pattern")) && (await field.getAttribute("placeholder"));
        if ((await field.inputValue()) === "") await field.fill(SAMPLES[await field.getAttribute("type")] ?? (example || "web"));
      }
      await dialog.getByText("Copy as CLI or curl").click();
      await dialog.getByRole("button", { name: "Copy CLI command" }).or(dialog.getByText("Make a change to see its command.")).waitFor();
      const lines = await dialog.locator("pre").allTextContents();
      note(lines);
      // What holds a secret is shown to nobody.
      this.#deeds.set(keyOf(path, act), deedOf(lines.find((line) => line.startsWith("curl ")) ?? ""));
      this.#pages.add(path);
      // The other one may be what is asked.
      await dialog.getByRole("button", { name: "Cancel", exact: true }).first().click();
      await dialog.waitFor({ state: "detached" });
    }
    await page.unroute(/\/v1\//, refuse);
  }

  get count() {
    return this.#lines.size;
  }

  /** Those that `optimus` does not take. */
  wrong(optimus) {
    const taken = (line) => {
      // Asked for help, it reads what stands before that, and does nothing. A shell takes the line apart, as for people.
      const script = `optimus() { "$OPTIMUS" "$@"; }\n${line} --help`;
      const { status, stderr } = spawnSync("sh", ["-c", script], { env: { PATH: process.env.PATH, OPTIMUS: optimus, HOME: "/nonexistent", NO_COLOR: "1" }, encoding: "utf8" });
      return status === 0 ? [] : [`${line}: ${stderr.split("\n")[0]}`];
    };
    return [...this.#lines].flatMap(taken);
  }

  /**
   * Looks at the same pages as somebody else. `denied` are the buttons that say that they may not, each of which the API refuses as well;
   * `offered` the others, but for what everybody may do with what is theirs.
   */
  async lookAs(page, origin, ask) {
    const [denied, offered] = [new Set(), new Set()];
    for (const path of this.#pages) {
      await page.goto(origin + path);
      await settled(page);
      // Resource timing belongs to this document. A response event could be for the previous page, and then never finish.
      const loaded = (paths) => paths.every((of) => performance.getEntriesByName(location.origin + of).length > 0);
      await until("the user's permissions", () => page.evaluate(loaded, ["/v1/me", "/v1/roles"]));
      await page.evaluate(async (turns) => {
        for (; turns > 0; turns--) await new Promise((next) => setTimeout(next));
      }, DRAWN_TURNS);
      const look = async () => (await page.evaluate(scanActions)).acts;
      // Other answers may still be on their way.
      let [acts, before] = [[], ""];
      await until("the buttons to stay as they are", async () => {
        const last = before;
        acts = await look();
        before = JSON.stringify(acts);
        return before === last;
      });
      for (const { act, why } of acts) {
        const [key, deed] = [keyOf(path, act), this.#deeds.get(keyOf(path, act))];
        if (!deed || denied.has(key)) continue;
        if (!DENIED.test(why)) {
          if (!OWN.test(deed.path)) offered.add(key);
          continue;
        }
        denied.add(key);
        const { status } = await ask(deed.method, deed.path, deed.body && JSON.parse(deed.body));
        assert.equal(status, 403, `${key} is not offered, but the API takes it`);
      }
    }
    return { denied, offered };
  }
}
