/** The ports that lead to a service without passing the ingress, and the change that makes them private. */
import type { Change, Values } from "./settings";

/** The first number for a program that listens on `$PORT`. Every private network can use the same one. */
const FIRST_PRIVATE_PORT = 8080;

const hostPorts = ({ port, ports = {} }: Values) => (port === undefined ? ports : { http: port });

const isLoopbackOnly = ({ container }: Values) => /^(127\.|::1$)/.test(container?.bind ?? "");

export function hasOpenPorts(values: Values): boolean {
  const hasHostPort = Object.keys(hostPorts(values)).length > 0 && !isLoopbackOnly(values);
  return hasHostPort || Object.keys(values.publish ?? {}).length > 0;
}

/** Returns the change that replaces the open ports with private ones, or `undefined` if that could break the service. */
export function closePorts(values: Values): Change | undefined {
  const { container, expose = {}, ingress, publish } = values;
  const unset = publish ? ["publish"] : [];
  const [first, ...others] = Object.entries(hostPorts(values));
  if (!first || isLoopbackOnly(values)) return { unset };
  const [name, hostPort] = first;
  const exposed = typeof expose === "number" ? { main: expose } : expose;
  const inner = container?.ports?.[name];
  // The first port is passed as PORT, and the API sorts ports by name.
  const staysFirst = others.length === 0 && Object.keys(exposed).every((other) => other > name);
  const isUdp = typeof inner === "string";
  if (!staysFirst || isUdp || (container?.network ?? "bridge") !== "bridge") return undefined;
  let free = FIRST_PRIVATE_PORT;
  while (Object.values(exposed).includes(free)) free += 1;
  const number = inner ?? (hostPort === "auto" ? free : hostPort);
  // An exposed port alone gets no default URL.
  const route = name === "http" && !ingress?.port ? { "ingress.port": name } : {};
  return { set: { expose: { [name]: number, ...exposed }, ...route }, unset: [...unset, "port", ...(inner ? ["container.ports"] : [])] };
}
