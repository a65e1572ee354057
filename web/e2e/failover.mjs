// Three servers, a page open at one of them: the leader is killed, then the page's own server. It says so, and goes on.
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdirSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { freePort, open, reportFailure, start, until } from "./harness.mjs";

const NAMES = ["one", "two", "three"];

/** Every event that the stream gives a page, in its order. */
function hearing(page) {
  const heard = [];
  page.on("websocket", (socket) =>
    socket.on("framereceived", ({ payload }) => {
      const message = JSON.parse(String(payload));
      if (message.type === "ev") heard.push(...message.items.map(({ data }) => `${data.index}/${data.n}`));
    }),
  );
  return heard;
}

export async function failover(optimus) {
  // The harness' own cluster gives the browser and a directory; its three servers are beside it.
  const world = await start(optimus, []);
  const servers = [];
  const run = async (n, token) => {
    const server = servers[n] ?? { dir: join(world.dir, NAMES[n]), api: await freePort(), agents: await freePort() };
    servers[n] = server;
    mkdirSync(server.dir, { recursive: true });
    const env = { ...world.env, HOME: server.dir, XDG_CONFIG_HOME: join(server.dir, "config"), XDG_DATA_HOME: join(server.dir, "data") };
    const args = ["server", "--data-dir", join(server.dir, "state"), "--api-listen", `127.0.0.1:${server.api}`, "--agent-listen", `127.0.0.1:${server.agents}`];
    server.process = world.spawnLogged(NAMES[n], token ? [...args, "--join", token] : args, env);
    world.also.push(server.process);
    server.env = env;
  };
  try {
    const cli = (n, ...words) => spawnSync(optimus, words, { env: servers[n].env, encoding: "utf8" });
    const view = (n) => JSON.parse(cli(n, "cluster", "--json").stdout || "{}");
    await run(0);
    await until("the first server", () => view(0).leader);
    for (const n of [1, 2]) {
      const { token } = JSON.parse(cli(0, "cluster", "join-token", "--json").stdout);
      await run(n, token);
      await until(`server ${NAMES[n]} to have a vote`, () => view(0).servers?.filter((s) => ["leader", "voter"].includes(s.role)).length === n + 1);
    }
    const at = (n) => ({ ...world, origin: `https://127.0.0.1:${servers[n].api}`, cli: (...words) => cli(n, ...words) });
    // The session is the cluster's; the page is opened at a server that does not lead.
    const { page } = await open(at(0));
    const heard = hearing(page);
    await page.goto(`${at(1).origin}/overview`);
    await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();

    console.log("  goes on when the leader is killed");
    servers[0].process.kill("SIGKILL");
    const deploy = (n, name) => {
      const dir = join(world.dir, name);
      mkdirSync(dir, { recursive: true });
      writeFileSync(join(dir, "optimus.toml"), `project = "after"\n[job.${name}]\nrun = "true"\n`);
      return cli(n, "deploy", "--no-wait", dir).status === 0;
    };
    await until("a new leader to take a change", () => deploy(1, "tidy"));
    await page.getByRole("link", { name: "after/dev/tidy" }).first().waitFor();
    await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
    await run(0);

    console.log("  says that its own server is gone, and goes on when it is back");
    // src/api/live.test.ts checks that this does not wait for a timer.
    servers[1].process.kill("SIGKILL");
    await page.getByText("Disconnected for").waitFor();
    await until("the others to take a change", () => deploy(2, "sweep"));
    await run(1);
    await page.getByRole("banner").getByText("Live", { exact: true }).waitFor();
    await page.getByRole("link", { name: "after/dev/sweep" }).first().waitFor();

    console.log("  got every event once");
    const [first = ""] = heard;
    const events = () => page.evaluate(async (since) => (await (await fetch(`/v1/events?since=${since}&page_size=1000`)).json()).items.map(({ index, n }) => `${index}/${n}`), Number(first.split("/")[0]) - 1);
    const all = await events();
    await until("the newest event", () => heard.includes(all.at(-1)));
    assert.deepEqual(heard.slice(0, all.length), all);
  } catch (error) {
    await reportFailure(world);
    throw error;
  } finally {
    await world.end();
    for (const server of servers) rmSync(server.dir, { recursive: true, force: true });
  }
}

if (process.argv[1] === new URL(import.meta.url).pathname) await failover(process.argv[2]);
