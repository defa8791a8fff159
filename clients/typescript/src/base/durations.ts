/** Durations as users write them. */

import { invalid } from "./arguments.js";

/** A number of milliseconds, or text such as `"500ms"`, `"20s"` or `"1h30m"`. */
export type Duration = number | string;

/** The longest delay that a handler can request before its next attempt. */
export const DELAY_MAX_MS = 30 * 86_400_000;

const UNITS_MS: Record<string, number> = { ms: 1, s: 1_000, m: 60_000, h: 3_600_000, d: 86_400_000 };
const PART = /(\d{1,15}(?:\.\d{1,15})?) ?(ms|s|m|h|d) ?/gy;

/** Returns NaN unless `text` consists only of numbers with units. */
function parseMs(text: unknown): number {
  if (typeof text !== "string" || !text) return Number.NaN;
  const unparsed = text.replace(PART, "");
  if (unparsed) return Number.NaN;
  let ms = 0;
  for (const [, count, unit = ""] of text.matchAll(PART)) ms += Number(count) * (UNITS_MS[unit] ?? 0);
  return Number(ms.toFixed(6)); // In floating point, 4.03 s are slightly more than 4,030 ms.
}

/** Returns whole milliseconds. `field` names the option in the error. */
export function toMs(value: Duration, field: string): number {
  const ms = typeof value === "number" ? value : parseMs(value);
  if (ms >= 0 && ms <= Number.MAX_SAFE_INTEGER) return Math.ceil(ms);
  const message = `${field} must be a number of milliseconds or text such as "20s" or "1h30m", not ${String(value)}`;
  throw invalid(field, message);
}

/** Writes whole milliseconds in the largest unit that divides them. */
export function formatDuration(ms: number): string {
  const [unit, size] = Object.entries(UNITS_MS).findLast(([, each]) => ms % each === 0) ?? ["ms", 1];
  return `${ms / size}${unit}`;
}
