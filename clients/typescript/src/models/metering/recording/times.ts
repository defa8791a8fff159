/**
 * Tells the current time in a system prompt from a time that says which work to do.
 *
 * A *clock* is a time of day or a Unix time in the prompt. One that has changed is the current time only if both values
 * were right, in the same time zone, when their prompts were built.
 */

import type { Identity } from "./identity.js";

const DAY_MINUTES = 1_440;
/** Every time zone's offset is a multiple of this. */
const ZONE_MINUTES = 15;
const SKEW_MS = 5_000;
const STARTUP_MS = 60_000;
const LOADED_AT = Date.now();

/** The times of a system prompt. Earlier releases stored only its dates. */
export interface Times {
  /** As in `Identity`. */
  dates: string;
  clocks?: string[];
  /** When the prompt may have been built, as the first and last Unix minute: in the attempt, or at the process's start. */
  spans?: number[][];
}

export function readTimes({ dates, clocks }: Identity, attemptAgeMs: number): Times {
  if (!clocks.length) return { dates };
  const attempt = [Date.now() - attemptAgeMs - SKEW_MS, Date.now() + SKEW_MS];
  const startup = [LOADED_AT - STARTUP_MS, LOADED_AT + STARTUP_MS];
  return { dates, clocks, spans: [attempt, startup].map((span) => span.map((ms) => Math.floor(ms / 60_000))) };
}

export function areEqual(recorded: Times, present: Times): boolean {
  return recorded.dates === present.dates && recorded.clocks?.join() === present.clocks?.join();
}

/** Returns false if the prompts are known to differ in a clock that is not the current time. */
export function mayReplay(recorded: Times, present: Times): boolean {
  if (!recorded.clocks || !present.clocks) return true;
  if (recorded.clocks.length !== present.clocks.length) return false;
  return recorded.clocks.every((old, index) => {
    const clock = present.clocks?.[index] ?? "";
    if (clock === old) return true;
    const zones = new Set(listZones(old, recorded));
    return [...listZones(clock, present)].some((zone) => zones.has(zone));
  });
}

/** Yields each span's index with the offsets from UTC at which the clock was right during that span. */
function* listZones(clock: string, { spans = [] }: Times): Generator<string> {
  const shown = minuteOf(clock) % DAY_MINUTES;
  for (const [index, [first = 0, last = 0]] of spans.entries()) {
    for (let minute = last - ((last - shown) % ZONE_MINUTES); minute >= first; minute -= ZONE_MINUTES) {
      yield `${index} ${(minute - shown) % DAY_MINUTES}`;
    }
  }
}

function minuteOf(clock: string): number {
  const [hours, rest] = clock.split(":");
  if (rest === undefined) return Math.floor(Number(clock.slice(0, 10)) / 60);
  const afternoon = /pm$/i.test(clock) ? 12 : 0;
  const hour = /m$/i.test(clock) ? (Number(hours) % 12) + afternoon : Number(hours);
  return hour * 60 + Number(rest.slice(0, 2));
}
