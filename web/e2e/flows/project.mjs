// A project's whole life with a real Gitea, without the CLI and without a project file.
import assert from "node:assert/strict";
import { chmodSync } from "node:fs";
import { startGitea } from "../gitea.mjs";
import { choose, until } from "../harness.mjs";
import { inspect, save } from "./configure.mjs";

const REPOSITORY = "/repos/owner/store";

const app = (version, start = "") => `import http.server, os, sys, traceback
${start}
print('{"level":"info","port":1,"msg":"store is open"}', flush=True)
try:
    {}["coupon"]
except KeyError:
    traceback.print_exc()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.send_header("content-type", "text/plain")
        self.end_headers()
        self.wfile.write(("${version} " + os.environ.get("DATABASE_URL", "")).encode())

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
`;

const worker = (version) => `import time\nprint("worker ${version}", flush=True)\ntime.sleep(3600)\n`;

export async function projectWithoutFile(world, page) {
  const gitea = await startGitea();
  const dialog = page.getByRole("dialog");
  const button = (name, within = page) => within.getByRole("button", { name, exact: true });
  const field = (label, within = page) => within.getByLabel(label, { exact: true });
  const go = (path) => page.goto(world.origin + path);
  const api = (list) => page.evaluate(async (path) => (await fetch(path)).text(), `/v1/${list}`);
  const step = (text) => console.log(`    ${text} (at ${Math.round(process.uptime())} s)`);
  const commit = async (files, message, new_branch) => {
    const existing = await gitea.call("GET", `${REPOSITORY}/contents`);
    const changes = Object.entries(files).map(([path, text]) => {
      const sha = existing.find((file) => file.path === path)?.sha;
      return { path, sha, operation: sha ? "update" : "create", content: Buffer.from(text).toString("base64") };
    });
    await gitea.call("POST", `${REPOSITORY}/contents`, { message, new_branch, files: changes });
  };
  const read = async (url, start, token) => {
    const site = await page.context().newPage();
    if (token) await site.setExtraHTTPHeaders({ authorization: `Basic ${btoa(`:${token}`)}` });
    const text = await until(`${start} at ${url}`, async () => [await (await site.goto(url)).text()].find((body) => body.startsWith(start)), undefined, 500);
    await site.close();
    return text;
  };
  // Under a root agent, the database runs as a user of its own, which must reach its volume.
  chmodSync(world.dir, 0o711);
  try {
    await gitea.call("POST", "/user/repos", { name: "store", private: true, default_branch: "main", auto_init: true });
    await commit({ "app.py": app("one"), "worker.py": worker("one"), "requirements.txt": "", Procfile: "web: python3 app.py\n" }, "Add the store");

    step("picks a repository");
    await go("/new/git");
    await button("Add git host").click();
    await field("Name", dialog).fill("forge");
    await page.keyboard.press("Escape");
    await button("Keep editing").click();
    await field("Host URL").fill(gitea.url);
    await field("Type").selectOption("gitea");
    await field("Access token", dialog).fill(gitea.token);
    await inspect(page, "git-host-form");
    await button("Save token").click();
    await field("Repository").selectOption("owner/store");
    await field("Branch").selectOption({ label: "main (default)" });
    await page.getByText("Directory, polling and host settings").click();
    await page.getByLabel("Cluster URL").fill(world.origin);
    await inspect(page, "git-picker");
    await button("Deploy repository").click();
    const url = await page.getByRole("link", { name: "Visit", exact: true }).getAttribute("href");
    await read(url, "one");
    await go("/settings?tab=git");
    await page.getByText("store: owner/store").waitFor();
    await inspect(page, "git-hosts");

    step("adds a database, a worker and a cron job");
    await go("/new/database?project=store&environment=prod");
    // Another version would have to be downloaded.
    const [node] = JSON.parse(await api("nodes")).items;
    await field("Version").fill(/^\d+/.exec(node.attributes["toolchain.postgres"] ?? "")?.[0] ?? assert.fail("PostgreSQL is not installed"));
    await field("Service to connect (optional)").selectOption("store");
    await inspect(page, "new-database");
    await button("Create database").click();
    await page.getByText("The change is in effect.").waitFor();
    const production = (await read(url, "one postgres")).split(" ")[1];
    await go("/new/worker?project=store");
    await field("Command").fill("python3 worker.py");
    await inspect(page, "new-worker");
    await button("Create worker").click();
    await page.getByRole("tab", { name: "Logs" }).click();
    await page.getByText("worker one").waitFor();
    await go("/new/cron?project=store");
    await field("Command").fill("test -f worker.py");
    await inspect(page, "new-cron");
    await button("Create cron job").click();
    await button("Run now").click();
    await button("Run now", dialog).click();
    await page.getByRole("row", { name: /^#1 Succeeded/ }).waitFor();
    await inspect(page, "job");
    await go("/services/store/prod/store?tab=logs");
    await page.getByText("store is open port=1").first().waitFor();
    await page.getByText(/KeyError: 'coupon'\+\d lines/).first().waitFor();
    await inspect(page, "logs-entries");
    await go("/services/store/prod/store?tab=settings");
    await button("Edit start command").waitFor();
    assert.equal(await page.getByText("Overridden").count(), 0);
    await inspect(page, "settings-without-file");
    await button("Edit start command").click();
    await field("Start command", dialog).fill("exec python3 app.py");
    await save(page, { name: "start-command" });
    // The test has no resolver, so the check's answer is given.
    await page.route("**/dns-check?*", (route) => route.fulfill({ json: { host: "store.example.test", status: "missing", addresses: [] } }));
    await button("Add domain").click();
    await dialog.getByRole("textbox").first().fill("store.example.test");
    await dialog.getByText("has no DNS record").waitFor();
    await inspect(page, "dns-check");
    await go("/services/store/prod/store?tab=logs&view=requests");
    await page.getByRole("columnheader", { name: /4xx/ }).waitFor();
    await inspect(page, "requests");
    await go("/projects/store/settings");
    await choose(page, "More actions for previews", "Copy secret from prod");
    await inspect(page, "copy-secret");
    await page.keyboard.press("Escape");
    await button("Edit preview variables").click();
    await field("Name", dialog).waitFor();
    await inspect(page, "preview-variables");
    await go("/environments?project=store");
    await choose(page, "Actions for store/prod", "Remove stack");
    await dialog.getByLabel("Disconnect the repository").waitFor();
    await inspect(page, "remove-connected-stack");

    step("follows the comment to a preview");
    await commit({ "app.py": app("two") }, "Try a new page", "page");
    await gitea.call("POST", `${REPOSITORY}/pulls`, { title: "Try a new page", head: "page", base: "main" });
    const comments = () => gitea.call("GET", `${REPOSITORY}/issues/1/comments`);
    const link = await until("the comment's link", async () => /https?:\/\/[\w.-]*pr-1[^\s)>|\]]*/.exec((await comments())[0]?.body ?? "")?.[0], undefined, 500);
    // A preview requires login.
    const token = await until("a token for the preview", () => world.cli("domains", "token", link).stdout.trim(), undefined, 500);
    assert.notEqual((await read(link, "two postgres", token)).split(" ")[1], production);
    assert.equal((await comments()).length, 1);

    step("fixes a failed push");
    await commit({ "app.py": app("three", 'os.environ["CURRENCY"]'), "worker.py": worker("three") }, "Show prices");
    const run = await until("the push's run", async () => JSON.parse(await api("pipeline-runs?project=store")).items.find(({ commit }) => commit?.message.startsWith("Show prices")), undefined, 500);
    await go(`/pipelines/store/${run.number}`);
    await button("Add variable and retry").waitFor();
    assert.equal(await page.getByRole("link", { name: /^Commit / }).getAttribute("href").then((href) => href.startsWith(`${gitea.url}/owner/store/commit/`)), true);
    await inspect(page, "run-missing-variable");
    await button("Add variable and retry").click();
    await field("Value", dialog).fill("EUR");
    await inspect(page, "add-variable-and-retry");
    await button("Add variable and retry", dialog).click();
    await read(url, "three");
    await go("/services/store/prod/worker?tab=logs");
    await page.getByText("worker three").first().waitFor();

    await choose(page, "More actions", "Scale");
    await field("Replicas", dialog).fill("2");
    await inspect(page, "scale");
    await button("Scale", dialog).click();
    await until("the saved count", async () => JSON.parse(await api("projects/store/envs/prod/workloads/worker/settings")).overrides.some(({ field }) => field === "replicas"));

    step("deletes the project");
    await go("/?project=store");
    await choose(page, "More actions", "Manage project");
    await page.getByText("CURRENCY").first().waitFor();
    await inspect(page, "project-settings");
    await button("Delete project").click();
    await dialog.getByText(/prod\/worker/).waitFor();
    await dialog.getByLabel("Type store to confirm").fill("store");
    await inspect(page, "delete-project");
    await button("Delete project", dialog).click();
    await dialog.getByText("The project was deleted").waitFor();
    for (const list of ["repositories", "workloads", "envs", "volumes", "secrets", "git-hosts"]) {
      assert.doesNotMatch(await api(list), /"store"/, list);
    }
  } finally {
    // Later flows expect the form of a cluster without git hosts.
    world.cli("repo", "token", "rm", "forge", "--yes");
    await gitea.close();
  }
}
