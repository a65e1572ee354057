import { bytes, cores, percent } from "../../lib/format";
import type { Unit } from "./types";

const number = (value: number) => value.toLocaleString("en", { maximumFractionDigits: 2 });
/** Drops the decimals that a larger value does not need. */
const rounded = (value: number) => value.toLocaleString("en", { maximumFractionDigits: value < 1 ? 2 : value < 20 ? 1 : 0 });

export const UNITS = {
  cores: { format: cores, minAxis: 0.01 },
  bytes: { format: bytes, minAxis: 1024, binary: true },
  bytesPerSecond: { format: (value) => `${bytes(value)}/s`, minAxis: 1024, binary: true },
  /** A fraction from 0 to 1, shown as a percentage. */
  ratio: { format: percent, minAxis: 0.04 },
  milliseconds: { format: (value) => `${rounded(value)} ms`, minAxis: 4 },
  perSecond: { format: (value) => `${rounded(value)}/s`, minAxis: 0.4 },
  count: { format: rounded, minAxis: 4 },
  decimal: { format: number, minAxis: 0.4 },
} satisfies Record<string, Unit>;
