import { expect, test } from "vitest";
import type { GaugeHistory } from "../../api/types";
import { UNITS } from "../../ui/chart/units";
import { gaugeTimeline } from "./gauges";

const history: GaugeHistory = {
  from: "1970-01-01T01:00:00Z",
  to: "1970-01-01T04:00:00Z",
  step: "1h",
  series: [{ metric: "cpu_percent", unit: "percent", mean: [25, null, 0], max: [50, null, 0] }],
};

test("values are converted to the chart's unit and gaps stay gaps", () => {
  expect(gaugeTimeline(history, "cpu_percent")).toEqual({ times: [3600, 7200, 10_800], unit: UNITS.ratio, mean: [0.25, null, 0], peak: [0.5, null, 0] });
});

test("a missing metric or history has no points", () => {
  expect([gaugeTimeline(history, "memory").times, gaugeTimeline(undefined, "cpu").times]).toEqual([[], []]);
});
