/** The table of verdicts on errors, which the Python client runs too. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { decideVerdict, type Evidence } from "../src/session/records/verdicts.js";

interface Case {
  name: string;
  evidence: Evidence;
  given: string[];
  then: string;
  only?: string;
}

const TABLE = resolve(__dirname, "../../../conformance/errors.json");
const rules: Record<string, Case[]> = JSON.parse(readFileSync(TABLE, "utf8")).rules;

for (const [rule, cases] of Object.entries(rules)) {
  for (const { name, evidence, given, then } of cases.filter(({ only }) => only !== "python")) {
    test(`${rule}: ${name}`, () => {
      const has = (option: string) => given.includes(option);
      const options = { oneWrite: has("oneWrite"), repeat: has("repeats") };
      assert.equal(decideVerdict(evidence, options), then);
    });
  }
}
