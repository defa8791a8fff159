/** Reads a stored job back into options, and changes some of them. */

import { isDeepStrictEqual } from "node:util";
import type { DescField } from "@bufbuild/protobuf";
import { type ReflectMessage, reflect } from "@bufbuild/protobuf/reflect";
import { decodeValue } from "../../base/codec/values.js";
import { formatDuration } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { type JobSpec, JobSpecSchema, MisfirePolicy } from "../../base/generated/tenure/v1/job_pb.js";
import type { AppliedOptions } from "./options.js";
import { buildSpec, nameOf, OPTION_OF_FIELD } from "./spec.js";

type Options = Record<string, unknown>;

const HOUR_MS = 3_600_000;
const FLATTENED = ["schedule", "interval", "manual", "retry"];
/** The stored options that no longer apply once another one changes. */
const FOLLOWERS: Record<string, string[]> = {
  after: ["schedule"],
  overlapPolicy: ["concurrentMax"],
  misfirePolicy: ["catchUpMax"],
  delivery: ["attemptsMax", "onHolderLoss"],
  catchUpWindow: ["startingDeadline"],
};

/** Returns the options from which `buildSpec` builds this definition. */
export function readOptions(spec: JobSpec): AppliedOptions & { anchor?: Date; start?: Date; end?: Date } {
  return {
    enabled: true,
    replicaBackoff: true,
    // Without it, `applyJob` would let this job remove itself.
    ...(spec.schedule?.kind.case === "onceWallMs" && { removeWhenOver: false }),
    ...readFields(reflect(JobSpecSchema, spec)),
    labels: spec.labels,
    selector: Object.fromEntries(spec.selector.map(({ key, values }) => [key, values])),
    payload: decodeValue(spec.payload),
  };
}

function readFields(message: ReflectMessage, at = ""): Options {
  const options: Options = {};
  for (const field of message.fields.filter((each) => message.isSet(each))) {
    const path = at + field.name;
    const value = message.get(field);
    if (FLATTENED.includes(field.name)) Object.assign(options, readFields(value as ReflectMessage, `${path}.`));
    else options[OPTION_OF_FIELD.get(path) ?? nameOf(path)] = readValue(field, value);
  }
  return options;
}

function readValue(field: DescField, value: unknown): unknown {
  if (field.fieldKind === "message") return readFields(value as ReflectMessage);
  if (field.fieldKind === "enum") return field.enum.value[value as number]?.localName.toLowerCase();
  if (field.fieldKind === "list") return [...(value as Iterable<unknown>)];
  if (typeof value !== "bigint") return value;
  if (field.name === "every_ms") return `every ${formatDuration(Number(value))}`;
  if (field.name.endsWith("_wall_ms")) return new Date(Number(value));
  return Number(value) / (field.name.endsWith("_micros") ? 1e6 : 1);
}

/** Returns the changed definition. It keeps the payload's bytes, and the fields that only a newer client knows. */
export function editSpec(stored: JobSpec, changes: Options): JobSpec {
  const options: Options = { ...readOptions(stored), payload: stored.payload };
  const given = Object.fromEntries(Object.entries(changes).filter(([, value]) => value !== undefined));
  const merged = { ...withoutOutdated(options, given), ...given };
  merged.enabled ??= true; // An unset field would keep the job disabled.
  if (!/^\s*every /i.test(String(merged.schedule))) merged.anchor = given.anchor;
  const before = buildSpec(options);
  const after = buildSpec(merged);
  checkReminder(before, after);

  const names = JobSpecSchema.fields.map((field) => field.localName as keyof JobSpec);
  const changed = names.filter((name) => !isDeepStrictEqual(before[name], after[name]));
  return { ...stored, ...Object.fromEntries(changed.map((name) => [name, after[name]])) };
}

/** Reports the values that a form or a model sends for "unchanged", if they have replaced something. */
export function* warnOfBlanks(stored: JobSpec, edited: JobSpec, changes: Options): Generator<string> {
  const { zone = "UTC", schedule } = readOptions(stored);
  if (changes.zone === "" && zone !== "UTC") {
    yield `an empty zone has replaced ${zone} with UTC. To keep a job's zone, omit the option`;
  }
  const kind = edited.schedule?.kind;
  if (kind?.case === "onceAfterMs" && !kind.value && typeof schedule === "string") {
    yield `after: 0 has replaced the schedule "${schedule}" with one run, now. To keep a schedule, omit after`;
  }
}

/** Leaves out the followers of the changed options, except for a value that somebody has chosen over its default. */
function withoutOutdated(options: Options, changes: Options): Options {
  const isAtMostOnce = options.delivery === "at_most_once";
  const defaults: Options = {
    attemptsMax: isAtMostOnce ? 1 : 3,
    onHolderLoss: isAtMostOnce ? "hold_for_person" : "retry",
    startingDeadline: Math.max(HOUR_MS, Number(options.catchUpWindow)),
  };
  const kept = { ...options };
  for (const [name, followers] of Object.entries(FOLLOWERS)) {
    if (!(name in changes) || changes[name] === (options[name] ?? null)) continue;
    for (const each of followers) if (!(each in defaults) || options[each] === defaults[each]) delete kept[each];
  }
  return kept;
}

/** Rejects an edit that moves or enables a job that runs once, if its due time cannot come. */
function checkReminder(before: JobSpec, after: JobSpec): void {
  const { schedule } = after;
  if (schedule?.kind.case !== "onceWallMs") return;
  const dueMs = schedule.kind.value;
  let earliestMs = 0;
  if (after.enabled && !before.enabled) {
    earliestMs = Date.now();
  } else if (dueMs !== before.schedule?.kind.value) {
    const windowMs = Number(after.catchUpWindowMs ?? HOUR_MS);
    const catchesUp = after.enabled && after.misfirePolicy !== MisfirePolicy.SKIP;
    earliestMs = Date.now() - (catchesUp ? Math.min(windowMs, Number(after.startingDeadlineMs ?? windowMs)) : 0);
  } else if (isDeepStrictEqual(schedule, before.schedule)) {
    return;
  }
  const isInRange = dueMs >= schedule.startWallMs && (!schedule.endWallMs || dueMs < schedule.endWallMs);
  if (dueMs >= earliestMs && isInRange) return;
  const why = `${new Date(Number(dueMs)).toISOString()}, ${isInRange ? "has passed" : "is outside its start and end"}`;
  const message = `the job would never run, because its only due time, ${why}. Pass another schedule`;
  throw new InvalidArgument(message, { reason: "FIELD_INVALID", facts: { field: "schedule" } });
}
