import { expect, test } from "vitest";
import { closePorts, hasOpenPorts } from "./open-ports";

test("a closed port keeps its name, its route and the number that the program listens on", () => {
  const set = (http: number) => ({ expose: { http }, "ingress.port": "http" });
  expect(closePorts({ port: "auto" })).toEqual({ set: set(8080), unset: ["port"] });
  expect(closePorts({ port: 3000, publish: { http: 13000 } })).toEqual({ set: set(3000), unset: ["publish", "port"] });
  expect(closePorts({ port: "auto", container: { ports: { http: 80 } } })).toEqual({ set: set(80), unset: ["port", "container.ports"] });
  expect(closePorts({ port: "auto", expose: 8080, ingress: { port: "main" } })?.set).toEqual({ expose: { http: 8081, main: 8080 } });
});

test("ports stay as they are if a private network could break the service", () => {
  expect(closePorts({ ports: { admin: "auto", http: "auto" } })).toBeUndefined();
  expect(closePorts({ port: "auto", expose: { admin: 9000 } })).toBeUndefined();
  expect(closePorts({ port: 53, container: { ports: { http: "53/tcp+udp" } } })).toBeUndefined();
  expect(closePorts({ port: 80, container: { network: "host" } })).toBeUndefined();
});

test("exposed ports and ports on the loopback address are not open", () => {
  expect([{ expose: 80 }, { port: 80, container: { bind: "127.0.0.1" } }].map(hasOpenPorts)).toEqual([false, false]);
  expect([{ port: "auto" as const }, { expose: 80, publish: { main: 8000 } }].map(hasOpenPorts)).toEqual([true, true]);
});
