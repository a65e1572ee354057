// Takes the screenshots in docs/images from a real cluster. Run it as root: it needs ports 80 and 443, so that URLs show no port.
// Usage: docs-shots.mjs OPTIMUS
import { appendFileSync, chmodSync, cpSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { run } from "./demo/fleet.mjs";
import { startTraffic } from "./demo/traffic.mjs";
import { stopBreakingDeploy } from "./flows/rehearsal.mjs";
import { settled, start, stranger } from "./harness.mjs";
import { selfSignedCertificate } from "./ingress.mjs";

const IMAGES = join(import.meta.dirname, "../../docs/images");
const PASSWORD = "correct horse battery";
const WIDTH = 1280;
/** The logs and the table of routes need some requests. */
const TRAFFIC_MS = 20_000;
/** Charts and the topology are drawn after their data has loaded. */
const REDRAW_MS = 1500;
const WEB = "/services/shop/prod/web";

function logInAsAna(world) {
  const { stdout, stderr } = world.cliGiven(PASSWORD, "access", "users", "add", "ana", "--role", "admin");
  const login = (stdout + stderr).match(/optimus (login .*)/)[1];
  run(world, login.split(" "), PASSWORD);
}

function deployShop(world) {
  const { cert, key } = selfSignedCertificate(world, "*.example.com");
  run(world, ["domains", "set", "--acme", "off"]);
  run(world, ["domains", "cert", "add", "wildcard", "--cert", cert, "--key", key]);
  run(world, ["backup", "keys", "create", "--yes"]);
  const dir = join(world.dir, "shop");
  cpSync(new URL("demo/manual", import.meta.url), dir, { recursive: true });
  cpSync(new URL("demo/shop/server.py", import.meta.url), join(dir, "server.py"));
  run(world, ["deploy", "--env", "prod", dir]);
  run(world, ["set", "shop/prod/web", "--secret", "STRIPE_KEY"], "sk_test_123456");
  run(world, ["set", "shop/prod/web", "LOG_LEVEL=debug"]);
  appendFileSync(join(dir, "server.py"), "# A second version, which can be rolled back.\n");
  run(world, ["deploy", "--env", "prod", dir]);
}

async function openConsole(world) {
  const { page } = await stranger(world);
  await page.goto(`${world.origin}/login`);
  await page.getByLabel(/^User ?name/).fill("ana");
  await page.getByLabel("Password").fill(PASSWORD);
  await page.getByRole("button", { name: "Log in", exact: true }).click();
  await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
  return page;
}

// PostgreSQL does not run as root, and must reach its volume.
const allowTraversal = (dir) => chmodSync(dir, 0o711);
const world = await start(process.argv[2], [], allowTraversal, { http: 80, https: 443 });
let stopTraffic;
try {
  logInAsAna(world);
  deployShop(world);
  stopTraffic = startTraffic(world);
  await sleep(TRAFFIC_MS);
  const page = await openConsole(world);
  const capture = async (name, path, height, prepare) => {
    await page.setViewportSize({ width: WIDTH, height });
    await page.goto(world.origin + path);
    await settled(page);
    await prepare?.();
    await sleep(REDRAW_MS);
    await page.screenshot({ path: join(IMAGES, `${name}.png`) });
  };
  await capture("console", "/?project=shop&environment=prod", 620);
  await capture("console-new", "/new", 560);
  await capture("console-variables", `${WEB}?tab=variables`, 560);
  await capture("console-logs", `${WEB}?tab=logs`, 720);
  await capture("console-rollback", `${WEB}?tab=deployments`, 720, () => page.getByRole("button", { name: "Roll back", exact: true }).first().click());
  const stopped = await stopBreakingDeploy(world, ["shop", "prod"], () => run(world, ["set", "shop/prod/billing", "release_command.rehearse=true"]));
  await capture("console-rehearsal", `/deployments/${stopped}`, 640);
} finally {
  stopTraffic?.();
  await world.end();
}
