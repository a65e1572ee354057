import { expect, test } from "vitest";
import { plain } from "../../lib/ansi";
import { formatJson, formatRange, formatTime, isJsonObject } from "./log-line";

const record = { at: "2026-05-04T12:30:01.25Z", replica: "web-0", stream: "stdout", text: "hello" };

test("times always have milliseconds", () => {
  expect(formatTime(record.at, true)).toBe("12:30:01.250");
  expect(formatTime(record.at, false)).toBe(`${new Date(record.at).toLocaleTimeString("en-GB")}.250`);
});

test("only JSON objects are formatted", () => {
  expect([' {"a": 1}', '\u001b[32m{"a": 1}\u001b[0m', "{a: 1}", "42", '{"a": 1} done'].map(isJsonObject)).toEqual([true, true, false, false, false]);
});

test("JSON is indented without changing its values", () => {
  const value = { text: 'a "b", {c}: \\', list: [1, null, { deep: true }], object: {}, array: [] };
  expect(plain(formatJson(JSON.stringify(value)))).toBe(JSON.stringify(value, null, 2));
  expect(plain(formatJson('{"id":12345678901234567891}'))).toBe('{\n  "id": 12345678901234567891\n}');
});

test("a range repeats the date only if it spans days", () => {
  expect(formatRange(record.at, "2026-05-04T13:00:00Z", true)).toBe("4 May, 12:30:01 – 13:00:00");
  expect(formatRange(record.at, "2026-05-05T13:00:00Z", true)).toBe("4 May, 12:30:01 – 5 May, 13:00:00");
});
