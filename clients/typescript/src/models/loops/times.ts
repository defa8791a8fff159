/**
 * Tells the current time in a system prompt from a time that says which work to do.
 *
 * A *moment* is a date, a time of day, a date with its time of day, or a Unix time. One that has changed is the current
 * time only if both values were right, in the same time zone, when their prompts were built.
 */

import { CLOCKS, DATES } from "./prompts.js";

const DAY_MINUTES = 1_440;
/** Every time zone's offset is a multiple of this. */
const ZONE_MINUTES = 15;
const WEST_MINUTES = 12 * 60;
const EAST_MINUTES = 14 * 60;
const SKEW_MS = 5_000;
const STARTUP_MS = 60_000;
const MONTHS = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
const MOMENTS = new RegExp(
  String.raw`${DATES.source}(?:,?(?: at)? ?${CLOCKS.source})?|${CLOCKS.source}|\b[12]\d{9}(?:\d{3}|\.\d+)?\b`,
  "g",
);
const LOADED_AT = Date.now();

/** The times of a system prompt, as they are stored. Releases before 0.10.0 neither store nor read its moments. */
export interface Times {
  moments?: string[];
  /** When the prompt may have been built, as the first and last Unix minute: in the attempt, or at the process's start. */
  spans?: number[][];
  /** Only a recorded request has these: a digest of its dates, and its times of day and Unix times. */
  dates?: string;
  clocks?: string[];
}

export const listMoments = (text: string): string[] => [...(text.match(MOMENTS) ?? [])];

export function readTimes(moments: string[], attemptAgeMs: number): Times {
  const attempt = [Date.now() - attemptAgeMs - SKEW_MS, Date.now() + SKEW_MS];
  const startup = [LOADED_AT - STARTUP_MS, LOADED_AT + STARTUP_MS];
  return { moments, spans: [attempt, startup].map((span) => span.map((ms) => Math.floor(ms / 60_000))) };
}

export function areEqual(recorded: Times, present: Times): boolean {
  return recorded.dates === present.dates && recorded.clocks?.join() === present.clocks?.join();
}

/** Returns false if the prompts are known to differ in a moment that is not the current time. */
export function mayReplay(recorded: Times, present: Times): boolean {
  const field = recorded.moments ? "moments" : "clocks";
  const before = recorded[field];
  const after = present[field];
  if (!before || !after) return true;
  if (before.length !== after.length) return false;
  return before.every((old, index) => {
    const moment = after[index] ?? "";
    if (moment === old) return true;
    const zones = new Set(listZones(old, recorded));
    return [...listZones(moment, present)].some((zone) => zones.has(zone));
  });
}

/** Yields each span's index with the offsets from UTC at which the moment was right during that span. */
function* listZones(moment: string, { spans = [] }: Times): Generator<string> {
  const isBareDate = moment.match(DATES)?.[0] === moment;
  // The date of a process's start is not today's any more. A time of day may lack its "PM", and then looks early.
  const counted = isBareDate ? spans.slice(0, 1) : spans;
  const west = isBareDate ? WEST_MINUTES : DAY_MINUTES;
  for (const [index, [first = 0, last = 0]] of counted.entries()) {
    for (let day = Math.floor((first - west) / DAY_MINUTES); day * DAY_MINUTES <= last + EAST_MINUTES; day++) {
      const period = readOnDay(moment, day);
      if (!period) continue;
      const lowest = Math.ceil(Math.max(period.start - last, -west) / ZONE_MINUTES) * ZONE_MINUTES;
      const highest = Math.min(period.end - first, EAST_MINUTES);
      for (let offset = lowest; offset <= highest; offset += ZONE_MINUTES) yield `${index} ${offset}`;
    }
  }
}

/** Returns the first and last local minute that a moment can mean on a day since 1970, if any. */
function readOnDay(moment: string, day: number): { start: number; end: number } | undefined {
  const date = moment.match(DATES)?.[0] ?? "";
  const clock = moment.slice(date.length).match(CLOCKS)?.[0];
  if (date && !namesDay(date, day)) return undefined;
  const midnight = day * DAY_MINUTES;
  if (date && !clock) return { start: midnight, end: midnight + DAY_MINUTES - 1 };
  const minute = clock ? midnight + minuteOf(clock) : Math.floor(Number(moment.slice(0, 10)) / 60);
  return { start: minute, end: minute };
}

function namesDay(text: string, daysSince1970: number): boolean {
  const named = new Date(daysSince1970 * DAY_MINUTES * 60_000);
  const [year, month, day] = [named.getUTCFullYear(), named.getUTCMonth() + 1, named.getUTCDate()];
  const numbers = text.match(/\d+/g)?.map(Number).join() ?? "";
  const shownMonth = MONTHS.findIndex((each) => text.includes(each)) + 1;
  if (shownMonth) return shownMonth === month && [`${day}`, `${day},${year}`].includes(numbers);
  return [`${year},${month},${day}`, `${day},${month},${year}`, `${month},${day},${year}`].includes(numbers);
}

function minuteOf(clock: string): number {
  const [hours, rest = ""] = clock.split(":");
  const afternoon = /pm$/i.test(clock) ? 12 : 0;
  const hour = /m$/i.test(clock) ? (Number(hours) % 12) + afternoon : Number(hours);
  return hour * 60 + Number(rest.slice(0, 2));
}
