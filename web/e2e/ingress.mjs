// Fixtures for tests of the ingress. No test may contact a public certificate authority.
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import { createServer } from "node:net";
import { join } from "node:path";

/** Creates a self-signed certificate, and returns the paths of its PEM files. */
export function selfSignedCertificate(world, host) {
  const [cert, key] = ["cert", "key"].map((name) => join(world.dir, `${host.replace("*", "wildcard")}.${name}.pem`));
  const options = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90".split(" ");
  execFileSync("openssl", [...options, "-subj", `/CN=${host}`, "-addext", `subjectAltName=DNS:${host}`, "-addext", "basicConstraints=CA:FALSE", "-out", cert, "-keyout", key], { stdio: "pipe" });
  return { cert, key };
}

/** Points ACME at a local server that drops every connection, so that all orders fail. */
export async function breakAcme(world) {
  const server = createServer((socket) => socket.destroy());
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  const { status, stderr } = world.cli("domains", "set", "--acme", "on", "--acme-directory", `https://127.0.0.1:${server.address().port}/directory`);
  assert.equal(status, 0, stderr);
}

/** Sends a request to the ingress, and returns the status of the response. */
export const requestThroughIngress = (world, host, path, headers = {}) =>
  new Promise((resolve, reject) => {
    http.get({ host: "127.0.0.1", port: world.httpPort, path, headers: { host, ...headers } }, (response) => resolve(response.resume().statusCode)).on("error", reject);
  });
