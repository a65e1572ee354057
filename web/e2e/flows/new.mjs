// The New flow: each source, its failures, and the guards that protect existing services.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { serveRepository } from "../git.mjs";
import { noViolations, stranger, until } from "../harness.mjs";
import { addVariable, inspect, save } from "./configure.mjs";
import { setEditorText } from "./editor.mjs";
import { run } from "./service.mjs";

const link = (page, name) => page.getByRole("link", { name, exact: true });
const button = (page, name) => page.getByRole("button", { name, exact: true });
const field = (page, label) => page.getByLabel(label, { exact: true });

async function begin(world, page, source) {
  await page.goto(`${world.origin}/services`);
  await link(page, "New").click();
  await link(page, source).waitFor();
  await noViolations(page, "the sources");
  await link(page, source).click();
}

async function setSecret(page, name) {
  const dialog = page.getByRole("dialog");
  await button(page, `Set ${name}`).click();
  await field(dialog, "Value").fill("hello");
  await noViolations(page, `the missing secret ${name}`);
  await button(dialog, `Set ${name}`).click();
  await dialog.waitFor({ state: "detached" });
}

async function visit(page) {
  const [app] = await Promise.all([page.context().waitForEvent("page"), link(page, "Visit").click()]);
  await app.waitForURL(/^http/);
  // The ingress can learn of a new replica later than the console does.
  await until("the service's page", async () => (await app.reload()).ok(), undefined, 500);
  await app.getByText("Directory listing").waitFor();
  await app.close();
}

const SERVICE = `name = "web"
run = "printenv GREETING && exec python3 -m http.server $PORT; echo GREETING is not set; exit 1"
port = "auto"
cpu = 0.25
`;

const APP_SERVICE = SERVICE.replace("-m http.server $PORT", "app.py");

/** The page /cart shows two variables, and fails if one is not set. The service stays healthy, so it is not rolled back automatically. */
const app = (variable) => `import http.server, os

class Handler(http.server.SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.path != "/cart":
            return super().do_GET()
        text = os.environ["${variable}"] + " " + os.environ["API_KEY"]
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())

http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
`;

async function withinThreeClicks(...targets) {
  assert.ok(targets.length <= 3);
  for (const target of targets) await target.click();
}

async function recoverFromBrokenPush(world, page, repository) {
  const workload = () => JSON.parse(run(world, "api", "/v1/projects/greeter/envs/prod/workloads/web"));
  const deployed = (what, matches) => until(what, () => [workload().deployment].some((latest) => latest.phase === "done" && matches(latest)), undefined, 500);
  const cart = async () => (await fetch(`${workload().endpoints[0]}/cart`)).text();
  assert.equal(await cart(), "EUR hush");
  repository.commit({ "app.py": app("PAGE_SIZE") }, "Paginate the cart", "ben");
  await deployed("the push", ({ commit }) => commit?.author === "ben");
  await assert.rejects(cart);
  await until("the logged error", () => run(world, "errors", "greeter/prod/web").includes("KeyError"), undefined, 500);

  // The projects of earlier flows could fill the first page.
  await page.goto(`${world.origin}/?find=greeter`);
  await inspect(page, "projects");
  await withinThreeClicks(link(page.getByRole("list", { name: "Workloads of greeter" }), "web"), page.getByRole("tab", { name: "Logs" }), button(page, "Errors"));
  await page.getByRole("button", { name: new RegExp(`^KeyError .*PAGE_SIZE.*First seen in release ${workload().release}`) }).waitFor();

  await withinThreeClicks(page.getByRole("tab", { name: "Deployments" }));
  await page.getByRole("row", { name: /Paginate the cart Current .* ben / }).waitFor();
  await page.getByRole("row", { name: /^Changed env.GREETING .* admin token / }).waitFor();
  await inspect(page, "history");

  const dialog = page.getByRole("dialog");
  await withinThreeClicks(button(page, "Roll back"), button(dialog.filter({ hasText: "Remove the build by tester" }), "Roll back"));
  await deployed("the rollback", ({ trigger }) => trigger === "rollback");
  assert.equal(await cart(), "EUR hush");
  await link(page, "greeter").click();
  await page.getByRole("region", { name: "Workloads" }).getByRole("row", { name: /^web .*greeter\.localhost.* Remove the build by tester/ }).waitFor();
  await inspect(page, "project");
}

/** No service exists yet, and a developer may not edit the environment's rules or view nodes. */
async function correctVariableAsDeveloper(world, progressUrl) {
  const password = "correct horse battery";
  const connection = () => ({ ...JSON.parse(run(world, "api", "/v1/projects/greeter/repository")), changed_at: undefined, connected_by: undefined });
  const before = connection();
  assert.equal(world.cliGiven(`${password}\n`, "access", "users", "add", "dora", "--role", "developer", "--in", "greeter").status, 0);
  const { page, context } = await stranger(world);
  const dialog = page.getByRole("dialog");
  await page.goto(progressUrl);
  await page.getByLabel("Username").fill("dora");
  await page.getByLabel("Password").fill(password);
  await button(page, "Log in").click();
  await button(page, "Edit shared variables").click();
  await dialog.getByRole("group", { name: "Variable TOOL" }).getByLabel("Value").fill("linker");
  await addVariable(dialog, "MAIL_PASSWORD", "hush-hush");
  await save(page, { name: "initial-variables", button: "Save variables", outcome: "The variables are saved" });
  assert.deepEqual(connection(), before);
  assert.match(run(world, "api", "/v1/secrets?project=greeter"), /MAIL_PASSWORD/);
  await button(page, "Retry run").click();
  await button(dialog, "Retry run").click();
  await page.getByText("the linker is missing", { exact: true }).first().waitFor();
  await button(page, "Edit shared variables").waitFor();
  await inspect(page, "failed-first-build");
  assert.equal(await page.locator('a[href^="/nodes"]').count(), 0);

  await begin(world, page, "Git repository");
  await field(page, "Project").fill("other");
  await page.getByText('Requires the "deploy" permission in other').waitFor();
  assert.ok(await button(page, "Deploy repository").isDisabled());
  await inspect(page, "git-denied");
  await field(page, "Project").fill("greeter");
  await page.getByRole("button", { name: "Deploy repository", disabled: false }).waitFor();
  await context.close();
}

/** The run's build jobs are workloads too, but not services. */
async function searchProjectLogs(world, page) {
  await page.goto(`${world.origin}/logs?project=greeter&q=@status:2xx`);
  const services = field(page, "Service").locator("option");
  await services.nth(1).waitFor({ state: "attached" });
  assert.deepEqual(await services.allTextContents(), ["All services", "web"]);
  await link(page, "Search requests too").waitFor();
  await inspect(page, "logs-request-hint");
  await link(page, "Search requests too").click();
  await page.getByText(/^[1-9]\d* lines? loaded$/).waitFor();
}

export async function newFromGit(world, page) {
  const repository = await serveRepository(world, "greeter", { "app.py": app("CURRENCY"), "optimus.toml": `${APP_SERVICE}build = "echo the $TOOL is missing; exit 1"\n` });
  const dialog = page.getByRole("dialog");
  const fillForm = async () => {
    await begin(world, page, "Git repository");
    await field(page, "Repository URL").fill(repository.url);
    await field(page, "Git host").selectOption("git");
    await page.getByText("Directory, polling and host settings").click();
    await page.getByLabel("Poll interval").fill("10s");
  };
  try {
    await fillForm();
    await addVariable(page, "CURRENCY", "EUR");
    await addVariable(page, "API_KEY", "hush");
    await (await addVariable(page, "TOOL", "compiler")).getByLabel("Use in the build").check();
    await inspect(page, "git-variables");
    await button(page, "Deploy repository").click();
    await button(page, "Retry run").waitFor();
    await page.getByText("the compiler is missing", { exact: true }).first().waitFor();
    await noViolations(page, "a failed build");
    await correctVariableAsDeveloper(world, page.url());

    repository.commit({ "optimus.toml": `${APP_SERVICE}secrets = ["API_KEY", "TOKEN"]\n` }, "Remove the build");
    await setSecret(page, "TOKEN");
    await button(page, "Retry run").click();
    await button(dialog, "Retry run").click();
    await page.getByText("GREETING is not set", { exact: true }).first().waitFor();
    await button(page, "Retry run").waitFor();
    assert.equal(await link(page, "Visit").count(), 0);
    await noViolations(page, "a failed first deployment");
    await button(page, "Add variable").click();
    await field(dialog, "Name").fill("GREETING");
    await field(dialog, "Value").fill("hello");
    await save(page);
    await visit(page);
    await noViolations(page, "a running service");
    await recoverFromBrokenPush(world, page, repository);
    await searchProjectLogs(world, page);

    await fillForm();
    await button(page, "Deploy repository").click();
    await page.getByText("Project greeter is already connected").waitFor();
    run(world, "repo", "disconnect", "-p", "greeter", "--yes");
    await button(page, "Deploy repository").click();
    await page.getByText("It has prod/web.").waitFor();
    await noViolations(page, "the git form");
    await page.getByLabel("Replace the workloads").check();
    await button(page, "Deploy repository").click();
    await visit(page);
  } finally {
    world.cli("repo", "disconnect", "-p", "greeter", "--yes");
    world.cli("rm", "greeter/prod/web", "--yes");
    world.cli("access", "users", "rm", "dora");
    repository.close();
  }
}

/** The registry has no images, so the service never starts, with or without a container engine. */
export async function newFromImage(world, page) {
  const registry = createServer((_, response) => response.writeHead(404).end()).listen(0, "127.0.0.1");
  await once(registry, "listening");
  const submit = async (tag) => {
    await begin(world, page, "Image");
    await field(page, "Image").fill(`127.0.0.1:${registry.address().port}/acme/wiki:${tag}`);
    await page.getByText("Variables and secrets").click();
    await field(page, "Variables").fill('TITLE=Our "wiki"');
    await field(page, "Secrets").fill("TOKEN=not-in-the-spec");
    await page.getByText("Memory, volume and registry login").click();
    await field(page, "Volume path").fill("/data");
    await button(page, "Deploy image").click();
  };
  try {
    await submit("first");
    await page.getByRole("heading", { name: "wiki/prod/wiki" }).waitFor();
    await page.getByText(/^OPT-\d+$/).first().waitFor();
    assert.equal(await link(page, "Visit").count(), 0);
    await noViolations(page, "an image that cannot start");

    await submit("second");
    await page.getByText("wiki/prod/wiki already exists").waitFor();
    await noViolations(page, "the image form");
    await field(page, "Service name").fill("other");
    await field(page, "Project").fill("wiki");
    await field(page, "Access").selectOption("private");
    await field(page, "Secrets").fill("TOKEN=another-value");
    await button(page, "Deploy image").click();
    const held = page.getByRole("dialog", { name: "Change held" });
    await held.getByRole("button", { name: "Accept replaced-secret" }).waitFor();
    await noViolations(page, "a held change");
    await held.getByRole("button", { name: "Cancel" }).click();
    await page.getByRole("alert").getByText("would replace the stored TOKEN").waitFor();

    const { spec } = JSON.parse(run(world, "api", "/v1/projects/wiki/envs/prod/workloads/wiki"));
    assert.equal(spec.env.TITLE, 'Our "wiki"');
    assert.deepEqual(spec.placement.volumes, ["wiki-data"]);
    for (const expected of [/wiki:first/, /TOKEN/]) assert.match(JSON.stringify(spec), expected);
    assert.doesNotMatch(JSON.stringify(spec), /not-in-the-spec/);

    await page.goto(`${world.origin}/services/wiki/prod/wiki?tab=settings`);
    await button(page, "Edit access").click();
    await page.getByLabel("Require login").check();
    await button(page, "Save and deploy").and(page.getByRole("button", { disabled: false })).click();
    await page.getByRole("region", { name: "Preview" }).waitFor({ state: "detached" });
    const { values } = JSON.parse(run(world, "api", "/v1/projects/wiki/envs/prod/workloads/wiki/settings"));
    assert.deepEqual([values.port, values.expose, values.ingress], [undefined, { http: spec.driver.container.ports.http }, { auth: "login", port: "http" }]);
  } finally {
    world.cli("rm", "wiki/prod/wiki", "--yes");
    registry.close();
    registry.closeAllConnections();
  }
}

export async function newFromFileWithoutBaseDomain(world, page) {
  const dialog = page.getByRole("dialog");
  const file = `project = "filed"\n${SERVICE}dir = "/usr"\nsecrets = ["GREETING"]\n`;
  run(world, "domains", "set", "--base-domain", "");
  try {
    await begin(world, page, "Project file");
    await setEditorText(page, "services:\n  web:\n    image: nginx\n");
    await link(page, "Deploy a Compose file").waitFor();
    await noViolations(page, "the Compose hint");

    await setEditorText(page, file);
    await setSecret(page, "GREETING");
    await button(page, "Deploy").click();
    await button(dialog, "Deploy").click();
    await page.getByText("The service has no domain.").waitFor();
    await noViolations(page, "a service without a domain");
    await visit(page);
    await link(page, "View deployment").click();
    await page.getByRole("heading", { name: "web, release 1" }).waitFor();
    await visit(page);

    await begin(world, page, "Project file");
    await setEditorText(page, `${file}replicas = 2\n`);
    await page.getByRole("region", { name: "Changes to web" }).waitFor();
    await button(page, "Deploy").click();
    await dialog.getByText("This will replace the existing web").waitFor();
    await noViolations(page, "the replacement warning");
  } finally {
    world.cli("rm", "filed/dev/web", "--yes");
    run(world, "domains", "set", "--base-domain", "localhost");
  }
}
