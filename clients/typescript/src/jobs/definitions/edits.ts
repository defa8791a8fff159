/** Reads a stored job back into options, and changes some of them. */

import { isDeepStrictEqual } from "node:util";
import type { DescField } from "@bufbuild/protobuf";
import { type ReflectMessage, reflect } from "@bufbuild/protobuf/reflect";
import { decodeValue } from "../../base/codec/values.js";
import { formatDuration } from "../../base/durations.js";
import { InvalidArgument } from "../../base/errors.js";
import { type JobSpec, JobSpecSchema, MisfirePolicy } from "../../base/generated/tenure/v1/job_pb.js";
import { fillDefaults, HOUR_MS } from "./defaults.js";
import type { AppliedOptions } from "./options.js";
import { buildSpec, nameOf, OPTION_OF_FIELD } from "./spec.js";

type Options = Record<string, unknown>;
type Stored = { spec: JobSpec; reminderWaits: boolean; defaultCatchUpWindowMs: bigint };

const FLATTENED = ["schedule", "interval", "manual", "retry"];
/** The stored options that no longer apply once another one changes. A follower comes before its own followers. */
const FOLLOWERS: Record<string, string[]> = {
  after: ["schedule"],
  schedule: ["catchUpWindow"],
  zone: ["catchUpWindow"],
  retryInitial: ["retryMax"],
  overlapPolicy: ["concurrentMax"],
  misfirePolicy: ["catchUpMax"],
  delivery: ["attemptsMax", "onHolderLoss"],
  catchUpMax: ["catchUpWindow"],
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

/** Returns the changed definition. Rejects a blank that would change it, because a form means "unchanged" by that. */
export function editSpec(job: Stored, options: Options, reset: readonly string[]): JobSpec {
  const changes = Object.entries(options).filter(([, value]) => value !== undefined);
  const given = Object.fromEntries(changes.filter(([, value]) => value !== null && value !== ""));
  const resets = Object.fromEntries(reset.map((name) => [name, null]));
  for (const name of reset) {
    if (name in given) throw invalid("reset", `reset lists "${name}". List only options that get no new value`);
  }

  const isRecurring = ["cron", "interval"].includes(job.spec.schedule?.kind.case ?? "");
  if (isRecurring && "after" in given && !("schedule" in resets)) {
    throw invalid("after", `after would end the job's schedule. Omit it, or also pass reset: ["schedule"]`);
  }
  const edited = merge(job, { ...given, ...resets });
  for (const [name, value] of changes.filter(([name]) => !(name in given))) {
    const blanked = merge(job, { ...given, ...resets, [name]: null });
    if (isDeepStrictEqual(fillDefaults(readOptions(blanked)), fillDefaults(readOptions(edited)))) continue;
    const blank = `${name}: ${JSON.stringify(value)}`;
    const remedy = name === "owner" || name === "runbookUrl" ? "give a value" : `pass reset: ["${name}"]`;
    throw invalid(name, `${blank} would reset that option. Omit it, or ${remedy}`);
  }
  return edited;
}

/** Applies changes in which null resets an option. Keeps the payload's bytes, and the fields of newer clients. */
function merge(job: Stored, given: Options): JobSpec {
  const { spec: stored, reminderWaits } = job;
  const options: Options = { ...readOptions(stored), payload: stored.payload };
  const merged = { ...withoutOutdated(job, options, given), ...given };
  merged.enabled ??= true; // An unset field would keep the job disabled.
  const movesWithStart = given.start && isDeepStrictEqual(options.anchor, options.start);
  if (movesWithStart || !/^\s*every /i.test(String(merged.schedule))) merged.anchor = given.anchor;
  const before = buildSpec(options);
  const after = buildSpec(merged);
  checkReminder(before, after, reminderWaits);

  const names = JobSpecSchema.fields.map((field) => field.localName as keyof JobSpec);
  const changed = names.filter((name) => !isDeepStrictEqual(before[name], after[name]));
  return { ...stored, ...Object.fromEntries(changed.map((name) => [name, after[name]])) };
}

/** Leaves out the followers of the changed options, except for a value that somebody has chosen over its default. */
function withoutOutdated(job: Stored, options: Options, changes: Options): Options {
  const isAtMostOnce = options.delivery === "at_most_once";
  const followsInitial = options.retryMax !== 60_000; // An older job still has the fixed default.
  const defaults: Options = {
    retryMax: Math.max(60_000, followsInitial ? Number(options.retryInitial) : 0),
    catchUpWindow: Number(job.defaultCatchUpWindowMs) || HOUR_MS,
    attemptsMax: isAtMostOnce ? 1 : 3,
    onHolderLoss: isAtMostOnce ? "hold_for_person" : "retry",
    startingDeadline: Math.max(HOUR_MS, Number(options.catchUpWindow)),
  };
  const kept = { ...options };
  for (const [name, followers] of Object.entries(FOLLOWERS)) {
    const isChanged = name in changes && changes[name] !== (options[name] ?? null);
    if (!isChanged && kept[name] === options[name]) continue;
    for (const each of followers) if (!(each in defaults) || options[each] === defaults[each]) delete kept[each];
  }
  return kept;
}

/** Rejects an edit that moves or enables a job that runs once, if its due time cannot come. */
function checkReminder(before: JobSpec, after: JobSpec, isWaiting: boolean): void {
  const { schedule } = after;
  if (schedule?.kind.case !== "onceWallMs") return;
  const dueMs = schedule.kind.value;
  if (isWaiting && dueMs === before.schedule?.kind.value) return;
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
  throw invalid("schedule", message);
}

function invalid(field: string, message: string): InvalidArgument {
  return new InvalidArgument(message, { reason: "FIELD_INVALID", facts: { field } });
}
