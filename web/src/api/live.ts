/**
 * One stream of events for all tabs. Whatever happens in the cluster is an event; it makes those queries on the screen ask
 * again whose answer it may change.
 *
 * One tab holds a lock and the WebSocket, and passes on what it hears; when it closes, another takes over and goes on by
 * index where it stopped. Where no WebSocket comes through, the plain stream of events takes its place.
 */
import { useSyncExternalStore } from "react";
import { pauseBefore } from "../lib/backoff";
import { Lines } from "../lib/lines";
import { ApiError, get, problemOf, withQuery } from "./client";
import type { Event, Problem, Status } from "./types";

export type Live = { state: "connecting" | "live" } | { state: "reconnecting"; since: number };

/** Looks again at what the subjects touch, or at everything; done when the answers are there. */
export type Look = (subjects?: ReadonlySet<string>) => Promise<unknown>;

/** What the tab with the stream tells the others: without subjects, that anything may have changed. */
type Told = { live: Live; place?: Place; subjects?: string[] };
/** What the others ask of it: how it stands, or to try again now. */
type Asked = "who" | "now";
/** How far we have read: `seq` is an index of the replicated log, on every server. */
type Place = { epoch: number; seq: number };
type Message = { type: string; seq?: number; epoch?: number; index?: number; retry_ms?: number; items?: { data: Event }[]; problem?: Problem };

const NAME = "optimus-live";
const PROTOCOL = "optimus.v1+json";
/** Two heartbeats and a little. */
const SILENT_MS = 35_000;
const SILENT_LINES_MS = 25_000;
/** Changes closer together than this are looked at once. */
const GATHER_MS = 250;
/** Where much happens the page looks for at most a third of the time. */
const REST = 2;
const REST_MAX_MS = 5_000;

let live: Live = { state: "connecting" };
const watchers = new Set<() => void>();
let look: Look = async () => {};
let running: AbortController | undefined;
let hurry: () => void = () => {};
let others: BroadcastChannel | undefined;
let place: Place | undefined;
/** The state index that the page's first requests reflect. It is set only until the first connection succeeds or fails. */
let loadedAt: number | undefined;

function set(next: Live) {
  if (next.state === live.state) return;
  live = next;
  for (const watcher of watchers) watcher();
}

export function useLive(): Live {
  return useSyncExternalStore(
    (watcher) => {
      watchers.add(watcher);
      return () => watchers.delete(watcher);
    },
    () => live,
  );
}

/** Follows until `stop`. With `index`, the stream replays the events after it, so the page's first requests need not be repeated. */
export function start(looks: Look, index?: number) {
  stop();
  loadedAt = index;
  look = looks;
  const stopped = new AbortController();
  running = stopped;
  const channel = new BroadcastChannel(NAME);
  others = channel;
  let leads = false;
  channel.onmessage = ({ data }: MessageEvent<Told | Asked>) => {
    if (data === "now") hurry();
    else if (data === "who") {
      if (leads) tell({ live, place });
    } else {
      place = data.place ?? place;
      heard(data);
    }
  };
  channel.postMessage("who" satisfies Asked);
  // Given up when the tab closes, whatever way.
  const lead = async () => {
    leads = true;
    await follow(stopped.signal);
  };
  navigator.locks.request(NAME, { signal: stopped.signal }, lead).catch(() => {});
}

export function stop() {
  running?.abort();
  running = undefined;
  others?.close();
  others = undefined;
  place = undefined;
  set({ state: "connecting" });
}

/** Tries again now, not after the pause; whichever tab has the stream. */
export function tryNow() {
  hurry();
  others?.postMessage("now" satisfies Asked);
}

const tell = (told: Told) => others?.postMessage(told);

function heard({ live: next, subjects }: Told) {
  const missedNothing = loadedAt !== undefined;
  if (next.state !== "connecting") loadedAt = undefined;
  set(next);
  if (next.state !== "live") return;
  if (subjects) looking.add(subjects);
  else if (!missedNothing) void look();
}

/** The same for all tabs. Without subjects, everything is looked at. */
function hearAndTell(next: Live, subjects?: string[]) {
  heard({ live: next, subjects });
  tell({ live: next, place, subjects });
}

const pause = (ms: number) => new Promise<void>((done) => setTimeout(done, ms));

/** Gathers subjects and looks at them together; the next look waits as long as the last one was work. */
class Looking {
  #subjects = new Set<string>();
  #busy = false;

  add(subjects: string[]) {
    for (const subject of subjects) this.#subjects.add(subject);
    void this.#run();
  }

  async #run() {
    if (this.#busy) return;
    this.#busy = true;
    await pause(GATHER_MS);
    while (this.#subjects.size > 0) {
      const subjects = this.#subjects;
      this.#subjects = new Set();
      const began = performance.now();
      await look(subjects);
      await pause(Math.min(REST_MAX_MS, Math.max(GATHER_MS, REST * (performance.now() - began))));
    }
    this.#busy = false;
  }
}

const looking = new Looking();

const pauseOrHurry = (ms: number) =>
  new Promise<void>((done) => {
    hurry = done;
    setTimeout(done, ms);
  });

async function follow(stopped: AbortSignal) {
  let hadSocket = false;
  for (let failures = 0; !stopped.aborted; failures++) {
    let asked = 0;
    const works = () => {
      failures = 0;
    };
    try {
      let ended = await overSocket(stopped, works);
      if (hadSocket && !ended.spoke) {
        // The fallback is permanent, so first rule out that the server was only restarting.
        const probe = await fetch("/v1/me", { signal: AbortSignal.any([stopped, AbortSignal.timeout(SILENT_LINES_MS)]) });
        if (!probe.ok) throw new ApiError(await problemOf(probe));
        ended = await overSocket(stopped, works);
      }
      hadSocket = ended.spoke;
      asked = ended.asked;
      // One that spoke comes through: the server may only not be ready for us.
      if (!ended.spoke) await overLines(stopped, works);
    } catch (error) {
      // Events that are no longer kept are made up for by looking at everything again.
      if (error instanceof Gone) place = undefined;
    }
    if (stopped.aborted) return;
    hearAndTell({ state: "reconnecting", since: Date.now() });
    await pauseOrHurry(Math.max(asked, pauseBefore(failures + 1, Math.random())));
  }
}

/** Resolves when the socket has closed: with the pause the server asked for, and whether it ever said anything. */
function overSocket(stopped: AbortSignal, works: () => void): Promise<{ asked: number; spoke: boolean }> {
  return new Promise((done) => {
    let asked = 0;
    let spoke = false;
    const socket = new WebSocket(`${location.origin.replace(/^http/, "ws")}/v1/stream`, PROTOCOL);
    const over = new AbortController();
    const end = () => {
      over.abort();
      clearTimeout(timer);
      socket.close();
      done({ asked, spoke });
    };
    let timer = setTimeout(end, SILENT_MS);
    const say = (message: object) => socket.send(JSON.stringify(message));
    stopped.addEventListener("abort", end, { signal: over.signal });
    // The browser knows sooner than the silence tells.
    addEventListener("offline", end, { signal: over.signal });
    socket.onclose = end;
    socket.onopen = () => say({ type: "hello", client: "console" });
    socket.onmessage = ({ data }: MessageEvent<string>) => {
      if (over.signal.aborted) return;
      spoke = true;
      clearTimeout(timer);
      timer = setTimeout(end, SILENT_MS);
      const message = JSON.parse(data) as Message;
      if (message.seq !== undefined && place) place = { ...place, seq: Math.max(place.seq, message.seq) };
      switch (message.type) {
        case "welcome":
          if (loadedAt !== undefined) place ??= { epoch: message.epoch ?? 0, seq: loadedAt };
          say({ type: "sub", channel: "events", since: place ?? "now" });
          place ??= { epoch: message.epoch ?? 0, seq: message.index ?? 0 };
          break;
        // After a reconnect or lost events, every query is refetched.
        case "subscribed":
          works();
          hearAndTell({ state: "live" });
          break;
        case "gap":
          place = undefined;
          hearAndTell({ state: "live" });
          break;
        case "ev":
          hearAndTell(
            { state: "live" },
            message.items?.map(({ data }) => data.subject),
          );
          break;
        // A server that has just come back may not know yet what we do: another try finds it so, or another server.
        case "err":
          // Who may see only a part of it all is told of that over lines alone.
          spoke = message.problem?.retryable === true;
          end();
          break;
        case "bye":
          asked = message.retry_ms ?? 0;
          break;
      }
    };
  });
}

class Gone extends Error {}

/** The same events over a plain request, which every proxy lets through. */
async function overLines(stopped: AbortSignal, works: () => void) {
  const silence = new AbortController();
  const signal = AbortSignal.any([stopped, silence.signal]);
  let timer = setTimeout(() => silence.abort(), SILENT_LINES_MS);
  addEventListener("offline", () => silence.abort(), { signal });
  try {
    const since = place?.seq ?? loadedAt ?? (await get<Status>("/v1/status", {}, signal)).index;
    const response = await fetch(withQuery("/v1/events", { follow: true, since }), { headers: { accept: "application/x-ndjson" }, signal });
    if (response.status === 410) throw new Gone();
    if (!response.ok || !response.body) throw new Error((await problemOf(response)).title);
    works();
    hearAndTell({ state: "live" });
    const lines = new Lines();
    for (const reader = response.body.getReader(); ; ) {
      const { done, value } = await reader.read();
      if (done) return;
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENT_LINES_MS);
      const events = lines
        .push(value)
        .filter((line) => line.trim() !== "")
        .map((line) => JSON.parse(line) as Event);
      const last = events.at(-1);
      if (!last) continue;
      if (place) place = { ...place, seq: last.index };
      hearAndTell(
        { state: "live" },
        events.map((event) => event.subject),
      );
    }
  } finally {
    clearTimeout(timer);
  }
}
