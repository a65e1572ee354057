/**
 * The console without a server: `scripts/web demo`. What it is answered stands in `localStorage.mock`: `full` (unless said
 * otherwise), `many`, `least`, `empty`, `failing`, `loading`, or `cut off`: answered once, and then no more.
 */
import document from "../../docs/reference/openapi-v1.json";
import { type Amount, AMOUNTS, Answers, type Document } from "./answers";

const state = localStorage.getItem("mock") ?? "full";
const amount: Amount = AMOUNTS.find((one) => one === state) ?? "full";
const answers = new Answers(document as unknown as Document, amount, Date.now());
const HEADERS = { "content-type": "application/json", "optimus-index": "1" };
const BROKEN = { title: "broken", detail: "it is broken on purpose", hint: "choose another state", code: "OPT-0000", status: 500, request_id: "demo", errors: [], retryable: false };
/** Asked by what stands around the pages. */
const ALWAYS = /^\/v1\/(me|status|roles)$/;

const answered = new Set<string>();
const real = window.fetch.bind(window);
window.fetch = async (input, init) => {
  const path = new URL(input instanceof Request ? input.url : String(input), location.origin);
  if (!path.pathname.startsWith("/v1/")) return real(input, init);
  // The browser sees no request, so tests count these marks.
  performance.mark("request", { detail: path.pathname + path.search });
  if (state === "loading" && !ALWAYS.test(path.pathname)) return new Promise(() => {});
  if (state === "failing" && !ALWAYS.test(path.pathname)) return new Response(JSON.stringify(BROKEN), { status: 500, headers: { "content-type": "application/problem+json" } });
  if (state === "cut off") {
    if (answered.has(path.href) || path.searchParams.has("follow")) throw new TypeError("cut off");
    answered.add(path.href);
  }
  const found = answers.answer(init?.method ?? "GET", path.pathname + path.search, typeof init?.body === "string" ? JSON.parse(init.body) : undefined);
  if (!found) {
    console.error(`the document has no ${init?.method ?? "GET"} ${path.pathname}`);
    return new Response("{}", { status: 404, headers: HEADERS });
  }
  if (found.status === 204) return new Response(null, { status: 204 });
  const text = JSON.stringify(found.json ?? {});
  return new Response(found.lines ? `${text}\n${text}\n` : text, { status: found.status, headers: HEADERS });
};

/** A stream on which nothing happens. */
class Quiet extends EventTarget {
  onopen?: () => void;
  onclose?: () => void;
  onmessage?: (event: { data: string }) => void;
  constructor() {
    super();
    setTimeout(() => (state === "cut off" ? this.onclose?.() : this.onopen?.()));
  }
  send(text: string) {
    const { type } = JSON.parse(text) as { type: string };
    const answer = type === "hello" ? { type: "welcome", epoch: 1, index: 1 } : { type: "subscribed", channel: "events", seq: 1, mode: "live" };
    setTimeout(() => this.onmessage?.({ data: JSON.stringify(answer) }));
  }
  close() {}
}
window.WebSocket = Quiet as unknown as typeof WebSocket;

await import("../src/main");
