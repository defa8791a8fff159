import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { type DescField, type JsonValue, ScalarType, toJson } from "@bufbuild/protobuf";
import { JobSpecSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import { toJobSpec } from "../src/jobs/definitions/definitions.js";
import { LONGEST_MS } from "../src/jobs/definitions/generated/ranges.js";
import type { JobOptions } from "../src/jobs/definitions/options.js";
import { buildSpec, OPTIONS, rewordWarning } from "../src/jobs/definitions/spec.js";

const vectors: { name: string; typescript: JobOptions; spec: JsonValue }[] = JSON.parse(
  readFileSync(resolve(__dirname, "../../../conformance/vectors.json"), "utf8"),
  (_, value) => (value?.["@"] === "time" ? new Date(value.of) : value?.["@"] === "float" ? Number(value.of) : value),
).jobs;

for (const { name, typescript, spec } of vectors) {
  test(`the same specification as in Python: ${name}`, () => {
    assert.deepEqual(toJson(JobSpecSchema, buildSpec(typescript)), spec);
  });
}

test("a warning names options as the code spells them", () => {
  assert.equal(
    rewordWarning("retry.initial_ms: retry_max is 1m. Set overlap_policy to buffer_all, or raise starting_deadline"),
    "retryInitial: retryMax is 1m. Set overlapPolicy to buffer_all, or raise startingDeadline",
  );
});

test("the declared options match the fields of JobSpec", () => {
  const source = readFileSync(resolve(__dirname, "../../src/jobs/definitions/options.ts"), "utf8");
  const declared = [...source.matchAll(/^ {2}(\w+)\?:/gm)].map(([, name]) => name).filter((name) => name !== "replace");
  for (const { name } of OPTIONS)
    assert.ok(declared.includes(name), `add ${name} to SpecOptions in src/jobs/definitions/options.ts`);
  assert.equal(
    declared.length,
    OPTIONS.length,
    "src/jobs/definitions/options.ts declares an option that job.proto lacks",
  );
  for (const field of JobSpecSchema.fields.filter(({ name }) => name === "approval" || name === "canary")) {
    for (const { localName } of field.message?.fields ?? []) {
      const name = localName.replace(/(Wall)?Ms$|Micros$/, "");
      const declaration = new RegExp(`${field.name}\\?: \\{[^}]*\\b${name}\\??:`);
      assert.match(source, declaration, `add ${name} to ${field.name} in src/jobs/definitions/options.ts`);
    }
  }
});

/** Returns a value for a field's option, and the JSON that the field must then have. */
function example(field: DescField, path: string): [unknown, JsonValue] {
  if (path === "schedule") return ["@daily", { cron: "@daily" }];
  if (path === "labels") return [{ a: "b" }, { a: "b" }];
  if (path === "selector") return [{ host: ["a"] }, [{ key: "host", values: ["a"] }]];
  if (path === "payload") return ["x", "eA=="];
  if (field.fieldKind === "message") {
    const parts = field.message.fields.map((each) => [each, example(each, `${path}.${each.name}`)] as const);
    return [
      Object.fromEntries(parts.map(([each, [value]]) => [each.localName.replace(/Ms$/, ""), value])),
      Object.fromEntries(parts.map(([each, [, json]]) => [each.name, json])),
    ];
  }
  const choice = field.enum?.values.at(-1);
  if (choice) return [choice.localName.toLowerCase(), choice.name];
  if (field.fieldKind === "list") return [["x"], ["x"]];
  if (field.scalar === ScalarType.STRING) return ["x", "x"];
  if (field.scalar === ScalarType.BOOL) return [true, true];
  if (path.endsWith("_wall_ms")) return [new Date(7), "7"];
  if (path === "schedule.once_after_ms") return ["7s", "7000"];
  if (path.endsWith("_ms")) {
    assert.ok(LONGEST_MS[path], `give ${path} a Bound in the core's specification.py, and run \`make proto\``);
    return [Number.POSITIVE_INFINITY, String(LONGEST_MS[path])];
  }
  if (path.endsWith("_micros")) return [7, "7000000"];
  return [7, field.scalar === ScalarType.INT32 ? 7 : "7"];
}

test("an option sets each field of JobSpec", () => {
  const setBySchedule = ["cron", "interval", "once_wall_ms", "manual"];
  for (const outer of JobSpecSchema.fields) {
    const inner = ["schedule", "retry"].includes(outer.name) ? (outer.message?.fields ?? []) : [];
    for (const field of outer.name === "retry" ? inner : [outer, ...inner]) {
      if (field !== outer && setBySchedule.includes(field.name)) continue;
      const path = field === outer ? field.name : `${outer.name}.${field.name}`;
      const option = OPTIONS.find((each) => each.path === path);
      assert.ok(option, `src/jobs/definitions/spec.ts has no option for ${path}`);
      const [value, json] = example(field, path);
      const spec = toJson(JobSpecSchema, buildSpec({ [option.name]: value }), { useProtoFieldName: true });
      const found = path.split(".").reduce<unknown>((part, name) => (part as Record<string, unknown>)[name], spec);
      assert.deepEqual(found, json, path);
    }
  }
});

test("a wrong name or type is reported with its remedy", () => {
  const cases: [unknown, RegExp][] = [
    [null, /must be an object/],
    [{ runbook_url: "x" }, /Did you mean runbookUrl/],
    [{ timeout: "1h" }, /Did you mean runTimeout/],
    [{ maxCostMicros: 1 }, /Did you mean maxCost/],
    [{ approval: { by: "ann" } }, /approval has no option "by".*required, within/],
    [{ owner: 7 }, /owner must be text, not 7/],
    [{ attemptsMax: 1.5 }, /attemptsMax must be a whole number/],
    [{ priority: 2 ** 31 }, /priority must be a smaller number/],
    [{ delivery: "once" }, /one of at_most_once, at_least_once/],
    [{ start: new Date("never") }, /start must be a valid Date/],
    [{ schedule: "every day" }, /schedule must be/],
    [{ schedule: "every 8h", anchor: "now" }, /anchor must be a valid Date/],
    [{ schedule: "@daily", anchor: new Date(7) }, /anchor needs an interval/],
    [{ anchor: new Date(7) }, /anchor needs an interval/],
    [{ limits: "openai" }, /limits must be an array/],
    [{ labels: new Map() }, /labels must be an object/],
    [{ maxCost: Number.NaN }, /maxCost must be/],
    [{ replace: "yes" }, /replace must be true or false/],
    [{ after: "1m" }, /only applyJob/],
    [{ protected: true }, /cannot protect/],
  ];
  for (const [options, message] of cases) {
    assert.throws(() => toJobSpec("report", options as JobOptions), { name: "InvalidArgument", message });
  }
  assert.throws(() => toJobSpec("digest-*", { owner: "a" }), /matches many jobs/);
});

test("a tiny cap stays a cap", () => {
  assert.equal(toJobSpec("report", { maxCost: 1e-9 }).maxCostMicros, 1n);
});
