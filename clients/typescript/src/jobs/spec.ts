/** Converts job options to a JobSpec, and the sidecar's field names back. The sidecar checks the values. */

import { type DescEnum, fromJson, type JsonObject, type JsonValue } from "@bufbuild/protobuf";
import { entries, flag, text, time, whole, wrongValue } from "../arguments.js";
import { type Duration, toMs } from "../durations.js";
import { encodeValue } from "../effects/values.js";
import { InvalidArgument } from "../errors.js";
import * as pb from "../generated/tenure/v1/job_pb.js";
import type { AppliedOptions } from "./options.js";

type Convert = (value: unknown, option: string) => JsonValue;
/** Maps each option to its field and its conversion. */
type Fields<Options> = { [Name in keyof Options]-?: [field: string, convert: Convert] };

const DAY_MS = 86_400_000;

/** 366 days or more stand for `mostMs`, as in the Python client. */
function duration(mostMs: number): Convert {
  return (value, option) => {
    const ms = value === Number.POSITIVE_INFINITY ? value : toMs(value as Duration, option);
    return ms >= 366 * DAY_MS ? mostMs : ms;
  };
}

function choice(schema: DescEnum): Convert {
  const values = schema.values.slice(1);
  const names = values.map((each) => each.localName.toLowerCase());
  return (value, option) => {
    const found = values[names.indexOf(value as string)];
    if (!found) throw wrongValue(option, `one of ${names.join(", ")}`, value);
    return found.name;
  };
}

function texts(value: unknown, option: string): string[] {
  if (!Array.isArray(value)) throw wrongValue(option, "an array of texts", value);
  return Array.from(value, (each, index) => text(each, `${option}[${index}]`));
}

const count: Convert = (value, option) => whole(value, option, Number.MAX_SAFE_INTEGER);

const dollars: Convert = (value, option) => {
  if (typeof value !== "number" || !(value >= 0 && value <= 1e9)) throw wrongValue(option, "0 to 1e9 dollars", value);
  // A cap must not round to 0, which means that there is none.
  return value && Math.max(1, Math.round(value * 1e6));
};

const schedule: Convert = (value, option): JsonObject => {
  if (value instanceof Date) return { once_wall_ms: time(value, option) };
  if (typeof value !== "string") throw wrongValue(option, 'a cron expression, "every 10m" or a Date', value);
  const every = /^every +(.*)$/is.exec(value.trim());
  if (every) return { interval: { every_ms: duration(366 * DAY_MS)(every[1], option) } };
  return value === "manual" ? { manual: {} } : { cron: value };
};

const labels: Convert = (value, option) =>
  Object.fromEntries(entries(value, option).map(([key, each]) => [key, text(each, `${option}.${key}`)]));

const selector: Convert = (value, option) =>
  entries(value, option).map(([key, each]) => ({ key, values: texts(each, `${option}.${key}`) }));

function unknownOption(owner: string, field: string, known: string[]): InvalidArgument {
  const plain = field.replaceAll("_", "").toLowerCase();
  const near = known.filter((each) => each.toLowerCase().endsWith(plain) || plain.startsWith(each.toLowerCase()));
  const remedy = near.length ? `Did you mean ${near.join(" or ")}?` : `Use one of: ${known.join(", ")}`;
  return new InvalidArgument(`${owner} has no option ${JSON.stringify(field)}. ${remedy}`, { facts: { field } });
}

/** Converts an object of options. Null and undefined stand for an option's default. */
function group<Options>(fields: Fields<Options>): (value: unknown, option: string) => JsonObject {
  return (value, option) => {
    for (const [name] of entries(value, option)) {
      if (!Object.hasOwn(fields, name)) throw unknownOption(option || "a job", name, Object.keys(fields));
    }
    const message: JsonObject = {};
    for (const [name, [field, convert]] of Object.entries<[string, Convert]>(fields)) {
      const given = (value as Record<string, unknown>)[name];
      if (given === undefined || given === null) continue;
      const converted = convert(given, option ? `${option}.${name}` : name);
      const [outer = "", inner] = field.split(".");
      message[outer] = inner ? { ...(message[outer] as JsonObject), [inner]: converted } : converted;
    }
    return message;
  };
}

const approval = group<NonNullable<AppliedOptions["approval"]>>({
  required: ["required", choice(pb.ApprovalRequiredSchema)],
  within: ["within_ms", duration(31 * DAY_MS)],
  otherwise: ["otherwise", choice(pb.DecisionSchema)],
  notify: ["notify", text],
});

const FIELDS: Fields<AppliedOptions> = {
  owner: ["owner", text],
  runbookUrl: ["runbook_url", text],
  description: ["description", text],
  schedule: ["schedule", schedule], // This must precede the fields inside it.
  after: ["schedule.once_after_ms", duration(366 * DAY_MS)],
  zone: ["schedule.zone", text],
  exclude: ["schedule.exclude", texts],
  dstPolicy: ["schedule.dst_policy", choice(pb.DstPolicySchema)],
  start: ["schedule.start_wall_ms", time],
  end: ["schedule.end_wall_ms", time],
  jitter: ["jitter_ms", duration(DAY_MS)],
  misfirePolicy: ["misfire_policy", choice(pb.MisfirePolicySchema)],
  catchUpMax: ["catch_up_max", whole],
  catchUpWindow: ["catch_up_window_ms", duration(31 * DAY_MS)],
  startingDeadline: ["starting_deadline_ms", duration(31 * DAY_MS)],
  overlapPolicy: ["overlap_policy", choice(pb.OverlapPolicySchema)],
  bufferMax: ["buffer_max", whole],
  concurrentMax: ["concurrent_max", whole],
  runTimeout: ["timeout_ms", duration(7 * DAY_MS)],
  interruptGrace: ["interrupt_grace_ms", duration(600_000)],
  delivery: ["delivery", choice(pb.DeliverySchema)],
  onHolderLoss: ["on_holder_loss", choice(pb.HolderLossPolicySchema)],
  attemptsMax: ["retry.attempts_max", whole],
  retryInitial: ["retry.initial_ms", duration(DAY_MS)],
  retryMax: ["retry.max_ms", duration(DAY_MS)],
  retryMultiplierPercent: ["retry.multiplier_percent", whole],
  retryJitterPercent: ["retry.jitter_percent", whole],
  retryOnFailure: ["retry.on_failure", flag],
  retryOnTimeout: ["retry.on_timeout", flag],
  priority: ["priority", whole],
  labels: ["labels", labels],
  selector: ["selector", selector],
  payload: ["payload", (value) => Buffer.from(encodeValue(value)).toString("base64")],
  estimatedCost: ["estimated_cost_micros", dollars],
  estimatedTokens: ["estimated_tokens", count],
  maxCost: ["max_cost_micros", dollars],
  maxTokens: ["max_tokens", count],
  free: ["free", flag],
  protected: ["protected", flag],
  budget: ["budget", text],
  approval: ["approval", approval],
  mode: ["mode", choice(pb.JobModeSchema)],
  canary: ["canary", group({ percent: ["percent", whole], label: ["label", text], value: ["value", text] })],
  historyCount: ["history_count", whole],
  historyAge: ["history_age_ms", duration(366 * DAY_MS)],
  pauseAfterFailures: ["pause_after_failures", whole],
  limits: ["limits", texts],
  expectedBy: ["expected_by", text],
  expectedWithin: ["expected_within_ms", duration(31 * DAY_MS)],
  onFailure: ["on_failure", text],
  onMissed: ["on_missed", text],
  onRecovery: ["on_recovery", text],
  removeWhenOver: ["remove_when_over", flag],
};

export function buildSpec(options: AppliedOptions): pb.JobSpec {
  if (options.after != null && options.schedule != null) {
    throw new InvalidArgument("schedule and after both set when the job is due: pass only one of them");
  }
  const given = { ...options, schedule: options.schedule ?? (options.after == null ? "manual" : undefined) };
  return fromJson(pb.JobSpecSchema, group(FIELDS)(given, ""));
}

const OPTION_OF_FIELD = new Map([
  ...Object.entries(FIELDS).map(([option, [field]]) => [field, option] as const),
  ...["cron", "interval.every_ms", "once_wall_ms"].map((kind) => [`schedule.${kind}`, "schedule"] as const),
  ["schedule.dst", "dstPolicy"],
  ["approval.within_ms", "approval.within"],
  ["start_ms", "start"],
  ["attempts_max", "attemptsMax"],
]);

const ENUM_NAME = /'?\b(?:[A-Z_]+_POLICY|DELIVERY|JOB_MODE|APPROVAL_REQUIRED)_([A-Z_]+)\b'?/g;
const QUOTED_OR_PATH = /(?<!\w)'[^']*'|"[^"]*"|(?:jobs\[0\]\.(?:spec\.)?)?(\w+(?:\.\w+)*)/g;

/** Replaces the API's field paths and enum names with those of the options. Other quoted text stays as it is. */
export function inOptionTerms(message: string): string {
  return message
    .replace(ENUM_NAME, (_, chosen: string) => `"${chosen.toLowerCase()}"`)
    .replace(QUOTED_OR_PATH, (all, path?: string) => (path ? (OPTION_OF_FIELD.get(path) ?? path) : all));
}
