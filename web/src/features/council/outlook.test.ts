import { expect, test } from "vitest";
import type { Forecast } from "../../api/types";
import { forecastStatus, historyProgress, savingText, soonestFirst } from "./outlook";

const NOW = Date.parse("2026-01-01T00:00:00Z");
const disk = (used_percent: number, full_at?: string): Forecast => ({ kind: "disk", name: "n1", used_percent, percent_per_day: 0, full_at });

test("forecasts sort by the time left, and a full resource needs no trend", () => {
  const expected = [disk(130), disk(20, "2026-01-01T05:00:00Z"), disk(90, "2026-01-08T00:00:00Z"), disk(95), disk(10)];
  expect(soonestFirst(expected.toReversed(), NOW)).toEqual(expected);
  expect(expected.map((forecast) => Object.values(forecastStatus(forecast, NOW)).join())).toEqual(["Now,bad", "In 5 h,bad", "In 7 d,warn", "Not expected,idle", "Not expected,idle"]);
});

test("a negative saving is an increase", () => {
  expect([savingText("cpu", 1500), savingText("memory", -(2 ** 26)), savingText("cpu", 0)]).toEqual(["Saves 1.5 cores", "Adds 64 MiB", "No change"]);
});

test("too little data shows the available and the required history", () => {
  expect(historyProgress({ current: 500, history: "3h20m", history_needed: "1d" })).toBe("3 h of 24 h");
});
