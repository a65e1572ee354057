// A real Gitea on loopback, from `scripts/setup test`, with the configuration of the pipeline tests.
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { chownSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir, userInfo } from "node:os";
import { join } from "node:path";
import { freePort, until } from "./harness.mjs";

const GITEA = "/opt/optimus-test/gitea/installs/gitea/bin/gitea";
const NOBODY = 65534;

/** Starts Gitea with the user `owner`. `call` sends a request to its API. */
export async function startGitea() {
  const dir = mkdtempSync(join(tmpdir(), "optimus-gitea-"));
  const [config, port] = [join(dir, "app.ini"), await freePort()];
  // Gitea refuses to run as root.
  const isRoot = process.getuid() === 0;
  const user = isRoot ? "nobody" : userInfo().username;
  const settings = readFileSync(join(import.meta.dirname, "../../tests/tests/e2e/pipelines/gitea.ini"), "utf8");
  writeFileSync(config, settings.replace("{data}", dir).replaceAll("{ip}", "127.0.0.1").replaceAll("{port}", port).replace("= nobody", `= ${user}`).replace("[webhook]", "[webhook]\nSKIP_TLS_VERIFY = true"));
  if (isRoot) for (const path of [dir, config]) chownSync(path, NOBODY, NOBODY);
  const options = { cwd: dir, env: { PATH: "/usr/bin:/bin", HOME: dir, USER: user }, ...(isRoot && { uid: NOBODY, gid: NOBODY }) };
  const admin = (...args) => execFileSync(GITEA, ["--config", config, ...args], { ...options, encoding: "utf8" });
  admin("migrate");
  const created = admin("admin", "user", "create", "--username", "owner", "--email", "owner@example.test", "--password", "test-password", "--must-change-password=false", "--access-token", "--access-token-scopes", "write:repository,write:issue,write:user");
  const token = created.trim().split(/\s+/).at(-1);
  const child = spawn(GITEA, ["--config", config, "web"], { ...options, stdio: "ignore" });
  const kill = () => child.kill("SIGKILL");
  process.once("exit", kill);
  const url = `http://127.0.0.1:${port}`;
  await until("Gitea", () => fetch(`${url}/api/v1/version`).then(({ ok }) => ok, () => false), undefined, 200);
  const call = async (method, path, body) => {
    const response = await fetch(`${url}/api/v1${path}`, { method, headers: { authorization: `token ${token}`, "content-type": "application/json" }, body: body && JSON.stringify(body) });
    assert.ok(response.ok, `${method} ${path}: ${response.status}`);
    return response.json();
  };
  const close = async () => {
    kill();
    await once(child, "exit");
    rmSync(dir, { recursive: true, force: true });
  };
  return { url, token, call, close };
}
