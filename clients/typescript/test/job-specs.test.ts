import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { type JsonValue, toJson } from "@bufbuild/protobuf";
import { JobSpecSchema } from "../src/generated/tenure/v1/job_pb.js";
import { type JobOptions, toJobSpec } from "../src/jobs/definitions.js";
import { buildSpec } from "../src/jobs/spec.js";

const vectors: { name: string; typescript: JobOptions; spec: JsonValue }[] = JSON.parse(
  readFileSync(resolve(__dirname, "../../../conformance/vectors.json"), "utf8"),
  (_, value) => (value?.["@"] === "time" ? new Date(value.of) : value?.["@"] === "float" ? Number(value.of) : value),
).jobs;

for (const { name, typescript, spec } of vectors) {
  test(`the same specification as in Python: ${name}`, () => {
    assert.deepEqual(toJson(JobSpecSchema, buildSpec(typescript)), spec);
  });
}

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
