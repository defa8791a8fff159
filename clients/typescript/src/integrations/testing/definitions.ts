/** The stored form of a job in memory. `applyJob` accepts only the options that are both checked and modelled. */

import { isDeepStrictEqual } from "node:util";
import { InvalidArgument } from "../../base/errors.js";
import type { JobSpec } from "../../base/generated/tenure/v1/job_pb.js";
import { DEFAULTS, fillDefaults } from "../../jobs/definitions/defaults.js";
import { readOptions } from "../../jobs/definitions/edits.js";
import { LONGEST_MS } from "../../jobs/definitions/generated/ranges.js";
import type { AppliedOptions } from "../../jobs/definitions/options.js";
import { buildSpec } from "../../jobs/definitions/spec.js";
import { unsupported } from "./options.js";

const SUPPORTED = `owner runbookUrl description schedule zone payload enabled protected removeWhenOver budget maxCost
  maxTokens attemptsMax runTimeout interruptGrace startingDeadline replicaBackoff`.split(/\s+/);
const CRON_FIELDS = [
  { first: 0, last: 59 },
  { first: 0, last: 23 },
  { first: 1, last: 31, special: /^LW?$/ },
  { first: 1, last: 12, names: "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC" },
  { first: 0, last: 7, stepMax: 7, names: "SUN MON TUE WED THU FRI SAT", special: /^[0-7](L|#[1-5])$/ },
];

export function withDefaults(spec: JobSpec): JobSpec {
  const { after, ...given } = readOptions(spec);
  if (after !== undefined) given.schedule = new Date(Date.now() + Number(after));
  for (const name of ["budget", "maxCost", "maxTokens", "onFailure", "onMissed", "onRecovery"] as const) {
    if (!given[name]) delete given[name];
  }
  return buildSpec({ ...fillDefaults(given), payload: spec.payload });
}

function check(isValid: unknown, field: string, allowed: string, reason = "FIELD_INVALID"): void {
  if (!isValid) throw new InvalidArgument(`${field} must be ${allowed}`, { reason, facts: { field } });
}

export function checkName(name: string, field = "name"): void {
  const isValid = name && Buffer.byteLength(name) <= 128 && !/[/\p{C}]|[^\S ]|^ |[ *]$/u.test(name);
  check(isValid, field, "1 to 128 printable bytes without '/', outer spaces, or '*' at the end", "NAME_INVALID");
}

export function checkSize(field: string, value: string | Uint8Array, bytesMax: number): void {
  check(Buffer.byteLength(value) <= bytesMax, field, `at most ${bytesMax} bytes (a fixed limit)`, "FIELD_TOO_LARGE");
}

function checkRange(field: string, value: unknown, least: number, most = LONGEST_MS[field] as number): void {
  check(Number(value) >= least && Number(value) <= most, field, `from ${least} to ${most}`, "VALUE_OUT_OF_RANGE");
}

/** Checks a definition that has its defaults. */
export function checkSpec(spec: JobSpec): void {
  for (const [name, value] of Object.entries(readOptions(spec))) {
    const isDefault = isDeepStrictEqual(value, DEFAULTS[name as keyof AppliedOptions]);
    if (!isDefault && !SUPPORTED.includes(name)) throw unsupported(`applying a job with ${name}`);
  }
  for (const field of ["owner", "runbookUrl"] as const) check(spec[field].trim(), field, "set", "FIELD_REQUIRED");
  check(/^https?:\/\/[^\s/]\S*$/i.test(spec.runbookUrl), "runbookUrl", "an http or https URL");
  checkSize("owner", spec.owner, 256);
  checkSize("runbookUrl", spec.runbookUrl, 1_024);
  checkSize("description", spec.description, 1_024);
  checkSize("payload", spec.payload, 65_536);
  checkRange("attemptsMax", spec.retry?.attemptsMax, 1, 100);
  checkRange("timeout_ms", spec.timeoutMs, 1_000);
  checkRange("interrupt_grace_ms", spec.interruptGraceMs, 0);
  checkRange("starting_deadline_ms", spec.startingDeadlineMs, 1_000);
  if (spec.budget) checkName(spec.budget, "budget");

  const { kind, zone = "" } = spec.schedule ?? {};
  check(isZone(zone), "zone", "an IANA name, such as Europe/Berlin");
  if (kind?.case === "cron") check(isCron(kind.value), "schedule", 'a cron expression, such as "0 7 * * *"');
  if (kind?.case === "interval") check(kind.value.everyMs >= 1_000, "schedule", "an interval of at least 1s");
  if (kind?.case === "onceWallMs" && spec.enabled && kind.value <= Date.now()) {
    throw unsupported("a due time that has come, because schedules never fire");
  }
}

function isZone(timeZone: string): boolean {
  try {
    // Unlike a sidecar, Intl ignores case and accepts offsets.
    const known = new Intl.DateTimeFormat("en", { timeZone }).resolvedOptions().timeZone;
    return /^[A-Z]/.test(timeZone) && (known === timeZone || known.toLowerCase() !== timeZone.toLowerCase());
  } catch {
    return false;
  }
}

function isCron(expression: string): boolean {
  if (/^@(hourly|daily|midnight|weekly|monthly|yearly|annually)$/i.test(expression.trim())) return true;
  const texts = expression.trim().toUpperCase().split(/\s+/);
  const fields = CRON_FIELDS.map((field, at) => (texts[at] ?? "").split(",").map((term) => expand(term, field)));
  if (texts.length !== fields.length || fields.flat().some((values) => !values.length)) return false;
  // A day such as 30 February never comes, unless a day of the week matches instead.
  const [, , days = [], months = []] = fields.map((terms) => terms.flat());
  return texts[4]?.[0] !== "*" || months.some((month) => Math.min(...days) <= new Date(2024, month, 0).getDate());
}

/** Returns the values of a cron term such as "MON-FRI", or none if it is invalid. */
function expand(term: string, field: (typeof CRON_FIELDS)[number]): number[] {
  const { first, last, stepMax = last - first + 1, names, special } = field;
  let text = term;
  for (const [at, name] of names?.split(" ").entries() ?? []) {
    text = text.replace(new RegExp(`(?<=^|-)${name}\\b`, "g"), String(first + at));
  }
  if (special?.test(text)) return [first];
  const [found, from, to, by] = /^(?:\*|(\d+)(?:-(\d+))?)(?:\/(\d+))?$/.exec(text) ?? [];
  const [start, end, step] = [Number(from ?? first), Number(to ?? (from && !by ? from : last)), Number(by ?? 1)];
  if (!found || start < first || end > last || step < 1 || step > stepMax || (by && to && from === to)) return [];
  return Array.from({ length: Math.floor((end - start) / step) + 1 }, (_, at) => start + at * step);
}
