// The dialogs that undo or force a change, against the mock API. `pages.mjs` runs these checks.
import assert from "node:assert/strict";
import { join } from "node:path";
import { noViolations, settled, until } from "./harness.mjs";

/** With `shots`, screenshots are saved in that directory. */
export async function checkDialogs(page, origin, shots) {
  const dialog = page.getByRole("dialog");
  const command = dialog.locator("pre").first();
  const inspect = async (name, expected) => {
    await settled(page);
    await dialog.getByText("Copy as CLI or curl").click();
    assert.equal(await command.innerText(), expected);
    await dialog.getByText("Copy as CLI or curl").click();
    for (const [theme, width] of [["dark", 375], ["light", 375], ["dark", 1440], ["light", 1440]]) {
      await page.setViewportSize({ width, height: 1500 });
      await page.evaluate((to) => (document.documentElement.dataset.theme = to), theme);
      await until(`${name} to fit ${width} px`, () => dialog.evaluate((box) => box.scrollWidth <= box.clientWidth));
      if (shots) await dialog.screenshot({ path: join(shots, `${name}-${theme}-${width}.png`) });
      if (width === 375) await noViolations(page, `${name}, ${theme}`);
    }
  };

  await page.goto(`${origin}/services/shop/prod/web?tab=deployments`);
  await page.getByRole("row", { name: /^Changed env.LOG_LEVEL, memory Release/ }).waitFor();
  await page.getByRole("button", { name: "Roll back whole deploy" }).click();
  await dialog.getByText("orders will return to the code of release 2").waitFor();
  await dialog.getByText("db stays at release 1: it is a database.").waitFor();
  await dialog.getByText("Data is not rolled back").waitFor();
  await inspect("rollback-deploy", "optimus rollback shop/prod/web --code-only --all");

  await dialog.getByLabel("Roll back the whole deploy").uncheck();
  await dialog.getByText("web will return to the code of release 2").waitFor();
  await inspect("rollback-code", "optimus rollback shop/prod/web --to 2 --code-only");

  await dialog.getByLabel("Code and settings").check();
  await dialog.getByLabel("Target release").selectOption("3");
  await dialog.getByText("18 of its 20 requests failed").waitFor();
  await dialog.getByText("Release 3 is marked as rejected").waitFor();
  await dialog.getByText("Secret DATABASE_URL will change from version 3 to version 2.").waitFor();
  await inspect("rollback-settings", "optimus rollback shop/prod/web --to 3");

  await page.goto(`${origin}/environments?project=search&from=staging&to=prod`);
  await page.getByRole("alert").getByText("search/staging/web was rejected").waitFor();
  assert.ok(await page.getByRole("button", { name: "Promote to prod" }).isDisabled());
  await page.getByRole("button", { name: "Promote anyway" }).click();
  await dialog.getByText("search/staging/web was rejected").waitFor();
  await inspect("promote-anyway", "optimus promote --from staging --to prod --project search --force");
}
