// The project file editor. It only requests plans, so there is nothing to remove afterwards.
import assert from "node:assert/strict";
import { noViolations, until } from "../harness.mjs";

const editor = (page) => page.getByRole("textbox", { name: "Project file" });

/** Returns the text of the editor, without inline errors. CodeMirror renders only nearby lines, so the file must be short. */
export async function editorText(page) {
  await editor(page).waitFor();
  return (await editor(page).locator(".cm-line").allTextContents()).join("\n");
}

export async function setEditorText(page, text) {
  await editor(page).focus();
  await page.keyboard.press("ControlOrMeta+a");
  await page.keyboard.insertText(text);
}

export async function projectFileEditor(world, page) {
  const blocked = [];
  const onConsole = (message) => message.text().includes("Content Security Policy") && blocked.push(message.text());
  page.on("console", onConsole);
  const response = await page.goto(`${world.origin}/deploy?project=flow-editor`);
  assert.match(response.headers()["content-security-policy"], /default-src 'self'/);
  const deploy = page.getByRole("button", { name: "Deploy", exact: true });
  const planned = () => until("the plan", async () => (await deploy.getAttribute("aria-disabled")) === null);

  for (const sample of ["job", "database", "container", "python"]) {
    await page.getByLabel("Sample").selectOption(sample);
    await editor(page).getByText({ job: "job.report", database: "pg_isready", container: "nginx", python: "import http.server" }[sample]).waitFor();
    await planned();
    assert.equal(await page.getByText("Warning", { exact: true }).count(), 0, `the ${sample} sample raises no warning`);
  }
  await page.getByText(/Starts 2 replicas/).waitFor();
  const colour = (text) => editor(page).getByText(text, { exact: true }).evaluate((token) => getComputedStyle(token).color);
  assert.notEqual(await colour("replicas"), await colour('"hello"'));
  await page.locator(".cm-lineNumbers").getByText("3", { exact: true }).waitFor();

  await setEditorText(page, (await editorText(page)).replace("replicas = 2", "replcas = 1"));
  await editor(page).getByText("did you mean `replicas`?").waitFor();
  assert.equal(await editor(page).locator(".error-range").innerText(), "replcas");
  assert.equal(await deploy.getAttribute("aria-disabled"), "true");
  await noViolations(page, "the editor with an error");

  // The error's link selects the misspelled key, so typing replaces it.
  await page.getByRole("alert").getByRole("button", { name: "Line 3" }).click();
  await page.keyboard.type("replicas");
  await page.getByText(/Starts 1 replica on/).waitFor();
  await editor(page).locator(".error-message").waitFor({ state: "detached" });

  // Keys that are shortcuts elsewhere are text here, and Tab leaves the editor.
  await page.keyboard.press("End");
  await page.keyboard.type(" # gs?");
  assert.match(await editorText(page), /^replicas = 1 # gs\?$/m);
  await page.keyboard.press("Tab");
  assert.ok(await deploy.evaluate((button) => button === document.activeElement));

  await page.getByLabel("Open project file").setInputFiles({ name: "optimus.toml", mimeType: "text/plain", buffer: Buffer.from('name = "old"\nrun = "sleep 1"\ndir = "/"\ncpu = 0.01\nreplicas = 3\n') });
  await page.getByText(/Starts 3 replicas/).waitFor();
  page.off("console", onConsole);
  assert.deepEqual(blocked, []);
}
