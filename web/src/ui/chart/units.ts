import { bytes, cores, percent } from "../../lib/format";
import type { Unit } from "./types";

const number = (value: number) => value.toLocaleString("en", { maximumFractionDigits: 2 });

export const UNITS = {
  cores: { format: cores, minAxis: 0.01 },
  bytes: { format: bytes, minAxis: 1024, binary: true },
  bytesPerSecond: { format: (value) => `${bytes(value)}/s`, minAxis: 1024, binary: true },
  /** A fraction from 0 to 1, shown as a percentage. */
  ratio: { format: percent, minAxis: 0.04 },
  milliseconds: { format: (value) => `${number(value)} ms`, minAxis: 4 },
  count: { format: number, minAxis: 4 },
  decimal: { format: number, minAxis: 0.4 },
} satisfies Record<string, Unit>;
