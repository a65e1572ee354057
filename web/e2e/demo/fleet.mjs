// A realistic fleet for screenshots: the node of `optimus dev`, three mock nodes, and workloads in every state.
import { spawn } from "node:child_process";
import { randomBytes } from "node:crypto";
import { cpSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "../harness.mjs";
import { breakAcme, selfSignedCertificate } from "../ingress.mjs";
import { startTraffic } from "./traffic.mjs";

const MOCK_NODES = ["fra-1", "fra-2", "ams-1"];
const POLL_MS = 1000;
const CANARY = `env.THEME = "autumn"
update = { strategy = "canary", steps = [{ weight = 5, bake = "20s" }, { weight = 10, bake = "20s" }, { weight = 25, bake = "12h" }, { weight = 50, bake = "1h" }] }`;

/** Runs a CLI command that must succeed, and returns its output. */
export function run(world, args, input = "") {
  const { status, stdout, stderr } = world.cliGiven(input, ...args);
  if (status !== 0) throw new Error(`optimus ${args.join(" ")} failed:\n${stderr}`);
  return stdout.trim();
}

function deploy(world, project, environment, edit = (text) => text) {
  const dir = join(world.dir, "projects", `${project}-${environment}`);
  cpSync(new URL(project, import.meta.url), dir, { recursive: true });
  const file = join(dir, "optimus.toml");
  writeFileSync(file, edit(readFileSync(file, "utf8")));
  run(world, ["deploy", "--no-wait", "--env", environment, dir]);
}

export const latestDeployment = (world, workload) => JSON.parse(run(world, ["deployments", "list", workload, "--json"])).items[0];

const waitForDeployment = (world, workload, condition) =>
  until(`the deployment of ${workload}`, () => condition(latestDeployment(world, workload)), undefined, POLL_MS);

async function addMockNodes(world) {
  const env = { ...world.env, OPTIMUS_JOIN_TOKEN: run(world, ["nodes", "join-token", "--uses", String(MOCK_NODES.length)]) };
  for (const [i, name] of MOCK_NODES.entries()) {
    const ports = `${41_000 + i * 100}-${41_099 + i * 100}`;
    world.also.push(spawn(world.optimus, ["agent", "--mock", "--name", name, "--data-dir", join(world.dir, name), "--ports", ports], { env, stdio: "ignore" }));
  }
  for (const name of MOCK_NODES) {
    await until(`node ${name}`, () => world.cli("nodes", "pool", name, "simulated").status === 0, undefined, POLL_MS);
    run(world, ["nodes", "label", name, `zone=${name.slice(0, 3)}`]);
  }
}

/** Populates the cluster of `world`. Returns a function that stops the traffic; `world.end` stops the nodes. */
export async function startDemoFleet(world) {
  const listNodes = () => JSON.parse(run(world, ["nodes", "--json"])).items;
  const realNode = (await until("the first node", () => listNodes()[0], undefined, POLL_MS)).name;
  await addMockNodes(world);
  await breakAcme(world);
  const { cert, key } = selfSignedCertificate(world, "*.example.com");
  run(world, ["domains", "cert", "add", "wildcard", "--cert", cert, "--key", key]);
  run(world, ["backup", "keys", "create", "--yes"]);
  for (const environment of ["staging", "prod"]) {
    run(world, ["secret", "set", "SESSION_KEY", "--project", "shop", "--env", environment], randomBytes(32).toString("hex"));
    run(world, ["volume", "create", `shop/${environment}/data`, "--node", realNode]);
    deploy(world, "search", environment);
  }
  deploy(world, "shop", "staging", (text) => text.replaceAll(/^replicas = \d+/gm, "replicas = 1").replaceAll("shop.example.com", "staging.example.com").replace(/\[service\.thumbnails\][^[]*/, ""));
  deploy(world, "shop", "prod");
  deploy(world, "analytics", "prod");
  await waitForDeployment(world, "shop/prod/web", ({ phase }) => phase === "done");

  const stopTraffic = startTraffic(world);
  try {
    deploy(world, "shop", "prod", (text) => text.replace('env.THEME = "classic"', CANARY));
    const broken = 'run = ["sh", "-c", "echo \'starting api\'; echo \'KeyError: PAYMENTS_URL\' >&2; exit 1"]\nupdate = { deadline = "20s" }';
    // The file keeps the canary's settings, so that this deployment changes only the API.
    deploy(world, "shop", "prod", (text) => text.replace('env.THEME = "classic"', CANARY).replace(/(?<=\[service\.api\]\n).*/, broken));
    for (let backups = 0; backups < 3; backups++) {
      run(world, ["backup", "run", "shop/prod/db"]);
      await sleep(6000);
    }
    await waitForDeployment(world, "shop/prod/api", ({ phase }) => phase === "rolled_back");
    await waitForDeployment(world, "shop/prod/web", ({ weight }) => weight === 25);
  } catch (error) {
    stopTraffic();
    throw error;
  }
  return stopTraffic;
}
