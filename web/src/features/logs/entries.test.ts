import { expect, test } from "vitest";
import type { HistoryLine } from "../../api/types";
import { plain } from "../../lib/ansi";
import { foldTraces, headline } from "./entries";

const line = (text: string, more: Partial<HistoryLine> = {}) => ({ id: text, at: "2026-05-04T14:00:00Z", replica: "web-0", stream: "stderr", text, ...more }) as HistoryLine;
const headlines = (lines: HistoryLine[], selected?: string) => foldTraces(lines, selected).map((entry) => [plain(headline(entry)), entry.trace?.length]);

test("a Python trace is one entry that leads with its exception", () => {
  const lines = [line("Traceback (most recent call last):"), line('  File "app.py", line 3'), line("other", { replica: "web-1" }), line("    boom()"), line("KeyError: 'A'"), line("next")];
  expect(headlines(lines)).toEqual([["KeyError: 'A'", 3], ["other", undefined], ["next", undefined]]);
});

test("frames join their error, unless one is selected", () => {
  const lines = [line("TypeError: no"), line("    at f (a.js:1)"), line("    at g (a.js:2)"), line("done"), line("  indented")];
  expect(headlines(lines)).toEqual([["TypeError: no", 2], ["done", undefined], ["  indented", undefined]]);
  expect(foldTraces(lines, "    at g (a.js:2)")).toHaveLength(4);
});

test("a JSON line leads with its message, and a progress bar shows its last state", () => {
  expect(plain(headline(line('{"level":"info"}', { fields: { level: "info", id: "7", msg: "paid" } })))).toBe("paid id=7");
  expect(headline(line("10%\r90%\r"))).toBe("90%");
});

test("a chained Python exception is one entry that leads with the last exception", () => {
  const trace = (exception: string) => ["Traceback (most recent call last):", '  File "app.py", line 3', exception];
  const texts = [...trace("KeyError: 'cart'"), "", "The above exception was the direct cause of the following exception:", "", ...trace("ValueError: bad cart"), ...trace("OSError")];
  expect(headlines(texts.map((text) => line(text)))).toEqual([["ValueError: bad cart", 8], ["OSError", 2]]);
});
