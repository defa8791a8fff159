/** Durations as users write them. */

import { invalid } from "./arguments.js";

/** A number of milliseconds, or text such as `"500ms"`, `"20s"` or `"1h30m"`. */
export type Duration = number | string;

const UNITS_MS: Record<string, number> = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const PART = /(\d{1,15}(?:\.\d{1,15})?) ?(ms|s|m|h|d) ?/gy;

/** Returns whole milliseconds. `field` names the option in the error. */
export function toMs(value: Duration, field: string): number {
  let ms = typeof value === "number" ? value : Number.NaN;
  if (typeof value === "string" && value && !value.replace(PART, "")) {
    ms = [...value.matchAll(PART)].reduce((sum, part) => sum + Number(part[1]) * (UNITS_MS[part[2] ?? ""] ?? 0), 0);
    ms = Number(ms.toFixed(6)); // In floating point, 4.03 s are slightly more than 4,030 ms.
  }
  if (ms >= 0 && ms <= Number.MAX_SAFE_INTEGER) return Math.ceil(ms);
  const message = `${field} must be a number of milliseconds or text such as "20s" or "1h30m", not ${String(value)}`;
  throw invalid(field, message);
}
