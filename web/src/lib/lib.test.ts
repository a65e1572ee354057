import { describe, expect, test } from "vitest";
import { curl, optimus, withQuery } from "../api/client";
import { touches } from "../api/touch";
import type { History } from "../api/types";
import { marked, pieces, places, plain } from "./ansi";
import { pauseBefore } from "./backoff";
import { changes, lineDiff, valueOf } from "./diff";
import { ago, bytes, clock, cores, count, humane, milliseconds, outOf, parseBytes, percent, person, share, short, shortBytes, span, took } from "./format";
import { all, among, has, is } from "./filter";
import { goOn, joined } from "./history";
import { Lines } from "./lines";
import { isOver, tone } from "./phases";
import { shares } from "./shares";
import { wordsOf } from "./words";

describe("format", () => {
  test("bytes have one unit and no false precision", () => {
    expect([0, 1023, 1024, 1536, 134_217_728, 1_610_612_736].map(bytes)).toEqual(["0 B", "1023 B", "1 KiB", "1.5 KiB", "128 MiB", "1.5 GiB"]);
  });
  test("sizes are read as project files write them", () => {
    expect(["64M", "1.5G", "512 MiB", "100", "64X", "", "M"].map(parseBytes)).toEqual([67_108_864, 1_610_612_736, 536_870_912, 100, undefined, undefined, undefined]);
    for (const text of ["64M", "2G", "1K"]) expect(shortBytes(parseBytes(text) ?? 0)).toBe(text);
  });
  test("cores, counts, shares", () => {
    expect([1, 0.5, 0.01].map(cores)).toEqual(["1 core", "0.5 cores", "0.01 cores"]);
    expect(count(1, "copy", "copies")).toBe("1 copy");
    expect(count(12_000, "copy", "copies")).toBe("12,000 copies");
    expect([outOf(0.5, 8, cores), outOf(1, 1, cores), outOf(2 ** 28, 2 ** 29, bytes), outOf(2 ** 20, 2 ** 30, bytes), outOf(1, 3, String)]).toEqual(["0.5 of 8 cores", "1 of 1 core", "256 of 512 MiB", "1 MiB of 1 GiB", "1 of 3"]);
    expect([share(1, 2), share(3, 2), share(1, 0)]).toEqual([0.5, 1, 0]);
    expect([0.5, 0.012].map(percent)).toEqual(["50%", "1.2%"]);
    expect(["user ana", "user:ana", "admin token", undefined].map(person)).toEqual(["ana", "ana", "admin token", undefined]);
  });
  test("what servers say has times of here", () => {
    const at = new Date().toISOString();
    expect(humane(`next start at ${at}; ended after 2s2ms, web-3s is up`)).toBe(`next start at ${clock(at)}; ended after 2 s, web-3s is up`);
    expect(humane("due 2020-12-17T14:03:01+00:00[UTC].")).toBe(`due ${short("2020-12-17T14:03:01Z")}.`);
  });
  test("times", () => {
    expect([0, 59_000, 60_000, 3_600_000, 86_400_000 * 3].map(span)).toEqual(["0 s", "59 s", "1 min", "1 h", "3 d"]);
    expect([400, 12_300, 200_000, 7_500_000].map(took)).toEqual(["0.4 s", "12 s", "3 min 20 s", "2 h 5 min"]);
    expect([1, 24, 51, 168].map((hours) => took(hours * 3_600_000))).toEqual(["1 h", "24 h", "2 d 3 h", "7 d"]);
    expect([7_190_000, 7 * 86_400_000 - 60_000].map((at) => ago(at, 0))).toEqual(["in 2 h", "in 7 d"]);
    expect(ago(1000, 1500)).toBe("just now");
    expect(ago("1970-01-01T00:00:00Z", 120_000)).toBe("2 min ago");
    expect(ago(3_600_000, 0)).toBe("in 1 h");
    expect(["1m30s", "250ms", "2h"].map(milliseconds)).toEqual([90_000, 250, 7_200_000]);
  });
});

test("lines come whole however the bytes are cut, also within a character", () => {
  const bytes = new TextEncoder().encode('{"text":"größe"}\n\n{"n":2}\n{"half');
  for (let cut = 0; cut <= bytes.length; cut++) {
    const lines = new Lines();
    expect([...lines.push(bytes.slice(0, cut)), ...lines.push(bytes.slice(cut))]).toEqual(['{"text":"größe"}', "", '{"n":2}']);
  }
});

test("a command is parted as a shell would", () => {
  expect(wordsOf(" ls  -la /tmp ")).toEqual(["ls", "-la", "/tmp"]);
  expect(wordsOf(`sh -c 'echo "a  b"; date' --name="two words" ''`)).toEqual(["sh", "-c", 'echo "a  b"; date', "--name=two words", ""]);
  expect(wordsOf("echo it's")).toEqual(["echo", "it's"]);
});

test("pauses grow, are scattered, and end", () => {
  expect([1, 2, 3].map((n) => pauseBefore(n, 1))).toEqual([500, 1000, 2000]);
  expect(pauseBefore(50, 1)).toBe(10_000);
  expect(pauseBefore(5, 0)).toBe(0);
});

test("a query leaves out what is not set", () => {
  expect(withQuery("/v1/x", { a: 1, b: undefined, c: "", d: "ä b" })).toBe("/v1/x?a=1&d=%C3%A4+b");
  expect(withQuery("/v1/x")).toBe("/v1/x");
});

test("a change is also a command, quoted for a shell", () => {
  expect(curl({ path: "/v1/x:scale", body: { why: "it's late" } }, "https://c")).toBe(
    `curl --cacert "$OPTIMUS_CA_FILE" -H "Authorization: Bearer $OPTIMUS_TOKEN" -X POST 'https://c/v1/x:scale' -H 'Content-Type: application/json' -d '{"why":"it'\\''s late"}'`,
  );
});

test("a command line has what is set, quoted where people wrote it", () => {
  expect(optimus("access", "grant", "ana@x.org", "admin", false, ["--in", "shop/prod"], ["--reason", undefined])).toBe("optimus access grant ana@x.org admin --in shop/prod");
  expect(optimus("pause", "web", ["--reason", "it's late"], ["--replicas", 0])).toBe(`optimus pause web --reason 'it'\\''s late' --replicas 0`);
});

test("an event is looked at by those it is about", () => {
  const web = "/v1/projects/shop/envs/prod/workloads/web";
  const of = (...subjects: string[]) => new Set(subjects);
  expect([touches(web), touches(`${web}/allocations`, of("shop/prod/web-0")), touches(web, of("node/n1"))]).toEqual([true, true, true]);
  expect([touches(web, of("shop/prod/api-0", "shop/dev/web")), touches("/v1/nodes/n1/metrics")]).toEqual([false, false]);
  expect(touches("/v1/workloads", of("shop/dev/web"))).toBe(true);
  expect(touches("/v1/impact", of("shop/dev/web"))).toBe(false);
});

test("a filter is quoted, and none if nothing is asked", () => {
  expect(all(is("phase", "ready"), has("workload", 'we"b api'), false, is("project"))).toBe('phase = "ready" AND workload : "we\\"b" AND workload : "api"');
  expect(all(has("workload", " "), undefined)).toBeUndefined();
  expect(among(["name", "pool"], "fra 1")).toBe('(name : "fra" OR pool : "fra") AND (name : "1" OR pool : "1")');
  expect([among(["name"], "fra"), among(["name"]), among(["name"], " ")]).toEqual(['name : "fra"', undefined, undefined]);
});

describe("phases", () => {
  test("every phase has a tone, and an unknown one is calm", () => {
    expect(["ready", "degraded", "baking", "paused", "no-such"].map(tone)).toEqual(["good", "bad", "busy", "warn", "idle"]);
  });
  test("a rollback is over only once it has finished", () => {
    expect(isOver("rolled_back") && !isOver("rolling_back")).toBe(true);
  });
});

test("each share of the traffic keeps what was counted meanwhile", () => {
  const at = (s: number) => new Date(s * 1000).toISOString();
  const passed = (s: number, weight?: number, counted_permille?: number) => ({ at: at(s), phase: "baking", weight, counted_permille });
  const way = [passed(0), passed(1, 0), passed(2, 5), passed(3, 5, 48), passed(9, 25)];
  expect(shares(way, 20_000, 0.3)).toEqual([
    { from: 1000, to: 2000, weight: 0 },
    { from: 2000, to: 9000, weight: 5, counted: 0.048 },
    { from: 9000, to: 20_000, weight: 25, counted: 0.3 },
  ]);
  // Taken back: what was counted last was not of nothing.
  expect(shares([...way, passed(12, 0)], 20_000, 0.3).map((share) => share.counted)).toEqual([undefined, 0.048, 0.3, undefined]);
  expect(shares([], 1, 0.3)).toEqual([]);
});

describe("differences", () => {
  test("of specs are the fields that differ", () => {
    expect(changes({ cpu: 1, env: { A: "1", B: "2" }, run: ["a"] }, { cpu: 2, env: { B: "2", C: "3" }, run: ["a"] })).toEqual([
      { field: "cpu", from: "1", to: "2" },
      { field: "env.A", from: "1", to: undefined },
      { field: "env.C", from: undefined, to: "3" },
    ]);
    expect(changes({ copies: null }, {})).toEqual([]);
  });
  test("show sizes as people write them, and what only looks like one as it is", () => {
    expect([valueOf("resources.memory_limit", "268435456"), valueOf("env.SIZE", "268435456"), valueOf("copies", "3"), valueOf("env.A")]).toEqual(["256M", "268435456", "3", "not set"]);
  });
  test("of texts leave what both have", () => {
    const shown = lineDiff("a\nb\nc", "a\nx\nc\nd").map((line) => line.mark + line.text);
    expect(shown).toEqual([" a", "-b", "+x", " c", "+d"]);
  });
});

describe("what programs print", () => {
  const red = "\u001b[1;31mfailed\u001b[0m: no \u001b[2Kroute";
  test("keeps its colours and nothing else a terminal would act on", () => {
    expect(plain(red)).toBe("failed: no route");
    expect(pieces(red)).toEqual([
      { text: "failed", colour: 1, bold: true },
      { text: ": no ", colour: undefined, bold: false },
      { text: "route", colour: undefined, bold: false },
    ]);
  });
  test("is found across colours", () => {
    const found = marked(pieces(red), places(plain(red), /D: N/gi));
    expect(found.filter((piece) => piece.match !== undefined).map((piece) => piece.text)).toEqual(["d", ": n"]);
  });
});

test("figures go on where they stopped, and drop what is too old", () => {
  const history = (from: number, ...mean: (number | null)[]): History => ({
    from: new Date(from * 1000).toISOString(),
    to: new Date((from + mean.length) * 1000).toISOString(),
    step: "1s",
    series: [{ metric: "cpu", unit: "millicores", mean, max: mean }],
  });
  const before = history(100, 1, 2, 3);
  // The last second was not over when it was asked for.
  expect(goOn(before)).toBe(new Date(102_000).toISOString());
  const after = joined(before, history(102, 4, 5, 6), 4);
  expect([after.from, after.series[0]?.mean]).toEqual([new Date(101_000).toISOString(), [2, 4, 5, 6]]);
  expect(goOn(history(100))).toBeUndefined();
});
