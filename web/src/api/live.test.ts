import { afterEach, expect, test, vi } from "vitest";
import { type Look, start, stop } from "./live";

/** A server's side of a socket: says what it is told to, and notes what it hears. */
class Socket {
  static all: Socket[] = [];
  heard: { type: string; since?: unknown }[] = [];
  onopen = () => {};
  onclose = () => {};
  onmessage = (_: { data: string }) => {};
  constructor() {
    Socket.all.push(this);
  }
  send(text: string) {
    this.heard.push(JSON.parse(text));
  }
  close() {}
  say(message: object) {
    this.onmessage({ data: JSON.stringify(message) });
  }
}

/** What other tabs of the browser are told. */
class Channel {
  static told: unknown[] = [];
  onmessage = () => {};
  postMessage(message: unknown) {
    Channel.told.push(message);
  }
  close() {}
}

/** A browser with one tab, whose clock only the test moves. */
function browser() {
  vi.useFakeTimers();
  vi.stubGlobal("WebSocket", Socket);
  vi.stubGlobal("BroadcastChannel", Channel);
  vi.stubGlobal("location", { origin: "https://here" });
  vi.stubGlobal("addEventListener", () => {});
  vi.stubGlobal("navigator", { locks: { request: (_: string, __: object, lead: () => Promise<void>) => lead() } });
}

afterEach(() => {
  stop();
  Socket.all = [];
  Channel.told = [];
  vi.unstubAllGlobals();
  vi.useRealTimers();
});

test("a server that is not ready yet is asked again over a socket, not over plain lines", async () => {
  browser();
  const lines = vi.fn(() => new Promise(() => {}));
  vi.stubGlobal("fetch", lines);
  start(async () => {});
  const [first] = Socket.all;
  first?.onopen();
  first?.say({ type: "welcome", epoch: 0, index: 7 });
  expect(first?.heard.at(-1)).toMatchObject({ type: "sub", since: "now" });
  first?.say({ type: "err", problem: { retryable: true } });
  await vi.advanceTimersByTimeAsync(10_000);
  expect(lines).not.toHaveBeenCalled();
  const again = Socket.all[1];
  again?.onopen();
  again?.say({ type: "welcome", epoch: 0, index: 3 });
  expect(again?.heard.at(-1)).toMatchObject({ type: "sub", since: { epoch: 0, seq: 7 } });
});

test("a page knows that it is cut off in the moment its server goes", async () => {
  browser();
  start(async () => {});
  const [socket] = Socket.all;
  socket?.onopen();
  socket?.say({ type: "welcome", epoch: 0, index: 7 });
  socket?.say({ type: "subscribed", seq: 7 });
  expect(Channel.told.at(-1)).toMatchObject({ live: { state: "live" } });
  socket?.onclose();
  // What is due at once is done; the clock stands still.
  await vi.advanceTimersByTimeAsync(0);
  expect(Channel.told.at(-1)).toMatchObject({ live: { state: "reconnecting", since: Date.now() } });
});

/** Subscribes for a page that was loaded at index 5, while the server is at index 7. */
function subscribeAfterLoad() {
  browser();
  const look = vi.fn<Look>(async () => {});
  start(look, 5);
  const [socket] = Socket.all;
  socket?.say({ type: "welcome", epoch: 2, index: 7 });
  socket?.say({ type: "subscribed", seq: 5 });
  return { look, socket };
}

test("the first connection replays the events since the page loaded instead of refetching everything", async () => {
  const { look, socket } = subscribeAfterLoad();
  expect(socket?.heard).toMatchObject([{ type: "sub", since: { epoch: 2, seq: 5 } }]);
  socket?.say({ type: "ev", seq: 7, items: [{ data: { subject: "node/n1" } }] });
  await vi.advanceTimersByTimeAsync(1_000);
  expect(look.mock.calls).toEqual([[new Set(["node/n1"])]]);
});

test("everything is refetched if the events since the page loaded are lost", () => {
  const { look, socket } = subscribeAfterLoad();
  socket?.say({ type: "gap" });
  expect(look.mock.calls).toEqual([[]]);
});

test("everything is refetched after a reconnect", async () => {
  const { look, socket } = subscribeAfterLoad();
  socket?.onclose();
  await vi.advanceTimersByTimeAsync(1_000);
  Socket.all[1]?.say({ type: "subscribed", seq: 5 });
  expect(look.mock.calls).toEqual([[]]);
});

/** Loses a working socket, and then fails to open the next one, although the server answers HTTP requests. */
async function failOneReconnect() {
  browser();
  const requests = vi.fn((path: string) => (path.startsWith("/v1/events") ? new Promise(() => {}) : Promise.resolve(Response.json({ index: 9 }))));
  vi.stubGlobal("fetch", requests);
  start(async () => {});
  Socket.all[0]?.say({ type: "welcome", epoch: 0, index: 7 });
  for (const index of [0, 1]) {
    Socket.all[index]?.onclose();
    await vi.advanceTimersByTimeAsync(1_000);
  }
  return () => requests.mock.calls.map(([path]) => path).filter((path) => path.startsWith("/v1/events"));
}

test("resumes over a socket if the server returns just after a failed attempt", async () => {
  const streams = await failOneReconnect();
  expect(streams()).toEqual([]);
  Socket.all[2]?.say({ type: "welcome", epoch: 0, index: 9 });
  expect(Socket.all[2]?.heard).toMatchObject([{ type: "sub", since: { seq: 7 } }]);
});

test("falls back to HTTP if sockets stop working while the server answers", async () => {
  const streams = await failOneReconnect();
  Socket.all[2]?.onclose();
  await vi.advanceTimersByTimeAsync(0);
  expect(streams()).toEqual(["/v1/events?follow=true&since=7"]);
});
