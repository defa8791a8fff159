/**
 * Converts job options to a JobSpec, and the sidecar's field names back. The sidecar checks the values.
 *
 * The table of options comes from the descriptor of JobSpec, so a plain option needs only its type in options.ts.
 */

import {
  type DescEnum,
  type DescField,
  type DescMessage,
  fromJson,
  type JsonObject,
  type JsonValue,
  ScalarType,
} from "@bufbuild/protobuf";
import { entries, flag, text, time, unknownOption, whole, wrongValue } from "../../base/arguments.js";
import { encodeJobValue } from "../../base/codec/values.js";
import { type Duration, toMs } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { type JobSpec, JobSpecSchema } from "../../base/generated/tenure/v1/job_pb.js";
import { LONGEST_MS } from "./generated/ranges.js";
import type { AppliedOptions } from "./options.js";
import { parseTime, unreadable } from "./schedule-text.js";

type Convert = (value: unknown, option: string) => JsonValue;
/** An option, the path of its field within JobSpec, and its conversion. */
type Option = { name: string; path: string; convert: Convert };

const YEAR_MS = 366 * 86_400_000;
/** The option `schedule` sets one of these fields. */
const SCHEDULE_KINDS = ["cron", "interval", "once_wall_ms", "manual"].map((kind) => `schedule.${kind}`);
const RENAMED: Record<string, string> = {
  timeout_ms: "runTimeout",
  "retry.attempts_max": "attemptsMax",
  "schedule.once_after_ms": "after",
};

const TIMEOUTS = ["timeout_ms", "interrupt_grace_ms", "starting_deadline_ms", "catch_up_window_ms", "retry.max_ms"];

/** Converts a duration to milliseconds. Infinity is the field's maximum, and so is a timeout of a year or more. */
function duration(path: string): Convert {
  return (value, option) => {
    const longestMs = LONGEST_MS[path];
    if (value === Number.POSITIVE_INFINITY && longestMs) return longestMs;
    const ms = toMs(value as Duration, option);
    return longestMs && ms >= YEAR_MS && TIMEOUTS.includes(path) ? longestMs : ms;
  };
}

/** Converts a lower-case name to an enum's value. The first value, UNSPECIFIED, is no choice. */
function choice(schema: DescEnum): Convert {
  const values = schema.values.slice(1);
  const names = values.map((each) => each.localName.toLowerCase());
  return (value, option) => {
    const found = values[names.indexOf(value as string)];
    if (!found) throw wrongValue(option, `one of ${names.join(", ")}`, value);
    return found.name;
  };
}

export function texts(value: unknown, option: string): string[] {
  if (!Array.isArray(value)) throw wrongValue(option, "an array of texts", value);
  return Array.from(value, (each, index) => text(each, `${option}[${index}]`));
}

const count: Convert = (value, option) => whole(value, option, Number.MAX_SAFE_INTEGER);

const dollars: Convert = (value, option) => {
  if (typeof value !== "number" || !(value >= 0 && value <= 1e9)) throw wrongValue(option, "0 to 1e9 dollars", value);
  if (value === 0) return value;
  // A cap must not round to 0, which means that there is none.
  return Math.max(1, Math.round(value * 1e6));
};

const schedule: Convert = (value, option): JsonObject => {
  if (value instanceof Date) return { once_wall_ms: time(value, option) };
  if (typeof value !== "string") throw unreadable(value);
  const every = /^@?every\b\s*(.*)$/is.exec(value.trim());
  if (!every) return value === "manual" ? { manual: {} } : { cron: value };
  try {
    return { interval: { every_ms: duration("schedule.interval.every_ms")(every[1], option) } };
  } catch {
    throw unreadable(value);
  }
};

const labels: Convert = (value, option) =>
  Object.fromEntries(entries(value, option).map(([key, each]) => [key, text(each, `${option}.${key}`)]));

const selector: Convert = (value, option) =>
  entries(value, option).map(([key, each]) => ({ key, values: texts(each, `${option}.${key}`) }));

const payload: Convert = (value) => Buffer.from(encodeJobValue(value, "payload")).toString("base64");

const OWN_CONVERSIONS: Record<string, Convert> = { schedule, labels, selector, payload };

/** Chooses the conversion by the field's type, and for a number by the unit at the end of its name. */
function conversion(field: DescField, path: string): Convert {
  if (field.fieldKind === "message") return group([...optionsOf(field.message, `${path}.`)], `${path}.`);
  if (field.fieldKind === "enum") return choice(field.enum);
  if (field.fieldKind === "list") return texts;
  if (field.scalar === ScalarType.STRING) return text;
  if (field.scalar === ScalarType.BOOL) return flag;
  if (path.endsWith("_wall_ms")) return time;
  if (path.endsWith("_ms")) return duration(path);
  if (path.endsWith("_micros")) return dollars;
  return field.scalar === ScalarType.INT32 ? whole : count;
}

/** Returns the option for a field, such as "retryMax" for "retry.max_ms". */
export function nameOf(path: string): string {
  const words = path.replace(/^schedule\.|(_wall)?_ms$|_micros$/g, "").replace("retry.", "retry_");
  return RENAMED[path] ?? words.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
}

/**
 * Yields an option for each field of a message. The fields of `schedule` and `retry` are options of the job itself.
 * `schedule` precedes the fields inside it.
 */
function* optionsOf(schema: DescMessage, at = ""): Generator<Option> {
  for (const field of schema.fields) {
    const path = at + field.name;
    const hasOwnOption = path !== "retry" && !SCHEDULE_KINDS.includes(path);
    const isFlattened = path === "schedule" || path === "retry";
    if (hasOwnOption) {
      yield { name: nameOf(path), path, convert: OWN_CONVERSIONS[path] ?? conversion(field, path) };
    }
    if (field.message && isFlattened) yield* optionsOf(field.message, `${path}.`);
  }
}

/** Converts an object of options to the message at the path `at`. Null and undefined stand for an option's default. */
function group(options: Option[], at = ""): (value: unknown, owner: string) => JsonObject {
  const known = options.map(({ name }) => name.slice(at.length));
  return (value, owner) => {
    for (const [name] of entries(value, owner)) {
      if (!known.includes(name)) throw unknownOption(owner || "a job", name, known, similar(name, known));
    }
    const message: JsonObject = {};
    for (const { name, path, convert } of options) {
      const given = (value as Record<string, unknown>)[name.slice(at.length)];
      if (given === undefined || given === null) continue;
      setField(message, path.slice(at.length).split("."), convert(given, name));
    }
    return message;
  };
}

/** Sets the field at a path such as ["retry", "max_ms"], and creates the messages around it. */
function setField(message: JsonObject, [name = "", ...rest]: string[], value: JsonValue): JsonObject {
  message[name] = rest.length ? setField((message[name] ?? {}) as JsonObject, rest, value) : value;
  return message;
}

/** Returns the known options that a misspelled name may mean. */
function similar(name: string, known: string[]): string[] {
  const plain = name.replaceAll("_", "").toLowerCase();
  return known.filter((each) => each.toLowerCase().endsWith(plain) || plain.startsWith(each.toLowerCase()));
}

const ANCHOR: Option = { name: "anchor", path: "schedule.interval.anchor_wall_ms", convert: time };

export const OPTIONS = [...optionsOf(JobSpecSchema), ANCHOR];

export function buildSpec(options: AppliedOptions): JobSpec {
  if (options.after != null && options.schedule != null) {
    throw new InvalidArgument("schedule and after both set when the job is due: pass only one of them");
  }
  const defaultSchedule = options.after == null ? "manual" : undefined;
  const once = typeof options.schedule === "string" ? parseTime(options.schedule, options.zone) : undefined;
  const given = { ...options, schedule: once ?? options.schedule ?? defaultSchedule };
  for (const name of ["start", "end", "anchor"] as const) {
    const value = options[name];
    if (typeof value !== "string") continue;
    given[name] = parseTime(value, options.zone, name);
    if (!given[name]) throw wrongValue(name, 'a valid Date, or text such as "2040-01-31 09:00"', value);
  }
  const message = group(OPTIONS)(given, "");
  const { interval } = message.schedule as { interval?: JsonObject };
  if (interval && !("every_ms" in interval)) {
    throw new InvalidArgument(
      'anchor needs an interval, such as schedule: "every 8h". To delay a schedule, pass start',
    );
  }
  return fromJson(JobSpecSchema, message);
}

export const OPTION_OF_FIELD = new Map([
  ...OPTIONS.map(({ path, name }) => [path, name] as const),
  ...["cron", "interval.every_ms", "once_wall_ms"].map((kind) => [`schedule.${kind}`, "schedule"] as const),
  ["schedule.dst", "dstPolicy"],
  ["approval.within_ms", "approval.within"],
  ["start_ms", "start"],
  ["attempts_max", "attemptsMax"],
]);

const ENUM_NAME = /'?\b(?:[A-Z_]+_POLICY|DELIVERY|JOB_MODE|APPROVAL_REQUIRED)_([A-Z_]+)\b'?/g;
const QUOTED_OR_PATH = /(?<!\w)'[^']*'|"[^"]*"|(?:jobs\[0\]\.(?:spec\.)?)?(\w+(?:\.\w+)*)/g;

/** Rewords a sidecar's warning, which starts with a field's path and names other options in snake case. */
export function rewordWarning(warning: string): string {
  return warning.replace(/^[\w.]+(?=: )/, inOptionTerms).replace(/(?<= )[a-z]+(?:_[a-z]+)+(?![\w-])/g, (word) => {
    const option = word.replace(/_(.)/g, (_, letter: string) => letter.toUpperCase());
    return OPTIONS.some(({ name }) => name === option) ? option : word;
  });
}

/** Replaces the API's field paths and enum names with those of the options. Other quoted text stays as it is. */
export function inOptionTerms(message: string): string {
  return message
    .replace(ENUM_NAME, (_, chosen: string) => `"${chosen.toLowerCase()}"`)
    .replace(QUOTED_OR_PATH, (quotedText, path?: string) => {
      if (!path) return quotedText;
      return OPTION_OF_FIELD.get(path) ?? path;
    });
}
