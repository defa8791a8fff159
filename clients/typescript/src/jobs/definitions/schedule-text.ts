/** Reads a date and time as a job file does, and words the errors about a schedule's text. */

import { invalid, wrongValue } from "../../base/arguments.js";

const DAY_MS = 86_400_000;
/** Such a text gets the sidecar's own error, which names the faulty field. */
export const LOOKS_LIKE_CRON = /^\s*(@|(CRON_)?TZ=|([\d*,/-]+\s+){2}\S+\s+\S)/;
const CLOCK = /(\d{4}-\d\d-\d\d)[Tt ]([01]?\d|2[0-3])(:\d\d(?::\d\d(?:\.\d{1,9})?)?)/;
/** Matches, for example, "+01:00 CET". */
const OFFSET = /([Zz]|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d)?)(?:\s+(?:[A-Z][A-Za-z]{1,4}|[+-]\d{2,4}))?/;
const TIME = new RegExp(`^${CLOCK.source}\\s*(?:${OFFSET.source})?$`);
const FORMS =
  'a cron expression such as "0 9 * * MON-FRI", an interval such as "every 30m" (in s, m, h or d), ' +
  'or a date and time such as "2040-01-31T09:00-05:00" (omit the offset to use zone)';

export const unreadable = (schedule: unknown) => wrongValue("schedule", FORMS, schedule);

/** Returns the time, which is local to `zone` unless it has an offset. Any other text, even a date, gives undefined. */
export function parseTime(text: string, zone?: string, option = "schedule"): Date | undefined {
  const [, day = "", hour = "", rest, offset] = TIME.exec(text.trim()) ?? [];
  const clock = `${day}T${hour.padStart(2, "0")}${rest}`;
  const localMs = Date.parse(`${clock}Z`);
  if (!day || !new Date(localMs).toJSON()?.startsWith(day)) return undefined; // 30 February would become a day in March.
  const withOffset = (each: string) => new Date(localMs - toOffsetMs(each));
  if (offset) return withOffset(offset);
  if (!zone) throw invalid(option, `${option} has no time zone: ${clock}. Pass zone, or a time with a UTC offset`);

  // Clock changes are days apart, so the only candidates are the offsets of the day before and the day after.
  const candidates = new Set([offsetAt(localMs - DAY_MS, zone), offsetAt(localMs + DAY_MS, zone)]);
  const [first, second] = [...candidates].filter((each) => offsetAt(withOffset(each), zone) === each);
  if (first && !second) return withOffset(first);
  const why = first
    ? `occurs twice in ${zone}. Pass "${clock}${first}" or "${clock}${second}"`
    : `does not exist in ${zone}, because a clock change skips it. Choose another time`;
  throw invalid(option, `${option} ${clock} ${why}`);
}

function toOffsetMs(offset: string): number {
  const [, sign, hours = 0, minutes = 0] = /([+-])(\d\d):?(\d\d)?/.exec(offset) ?? [];
  return (sign === "-" ? -1 : 1) * (Number(hours) * 60 + Number(minutes)) * 60_000;
}

/** Returns a zone's offset, such as "-05:00". */
function offsetAt(time: number | Date, timeZone: string): string {
  try {
    const text = new Intl.DateTimeFormat("en", { timeZone, timeZoneName: "longOffset" }).format(time);
    return text.split("GMT")[1] || "+00:00";
  } catch {
    throw wrongValue("zone", 'an IANA time zone such as "Europe/Berlin"', timeZone);
  }
}
