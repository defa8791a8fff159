/** The table of how an attempt ends, which the Python client runs too. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { Owed } from "../src/durable/journal/entries.js";
import { type AttemptFacts, decideEnding, type FailureFacts } from "../src/durable/journal/releases.js";

interface Case {
  case: string;
  calls: Record<string, string[]>;
  given?: string[];
  releases: Record<string, string[]>;
  counts: boolean;
  asks?: boolean;
}

const read = (path: string) => readFileSync(resolve(__dirname, path), "utf8");
const RULES: Record<string, Case[]> = JSON.parse(read("../../../conformance/replay.json")).endings;

function readFact({ calls, given = [] }: Case, name: string) {
  if (/^(is|has|needs|follows)[A-Z]/.test(name)) return given.includes(name);
  const all = Object.keys(calls);
  if (name === "raised") return new Set(all);
  if (name === "failed") return new Set(all.filter((call) => !calls[call]?.includes("notKept")));
  const members = new Set(all.filter((call) => calls[call]?.includes(name)));
  return name === "likeRaised" && !members.size ? undefined : members;
}

for (const [rule, cases] of Object.entries(RULES)) {
  for (const row of cases) {
    test(`${rule}: ${row.case}`, () => {
      const get = (_: unknown, name: string) => readFact(row, name);
      const facts = new Proxy({}, { get }) as AttemptFacts<string> & FailureFacts<string>;
      const { releases, counts, asks = false } = decideEnding(facts, readFact(row, "hasReturned") ? undefined : facts);
      const named = [...releases].filter(([, calls]) => calls.length).map(([owed, calls]) => [Owed[owed], calls]);
      assert.deepEqual(Object.fromEntries(named), row.releases);
      assert.equal(counts, row.counts);
      assert.equal(asks, row.asks ?? false);
    });
  }
}

test("the table has every rule of the code", () => {
  const rules = read("../../src/durable/journal/releases.ts").match(/(?<=\/\/ Rule ")[^"]+/g);
  assert.deepEqual(rules?.sort(), Object.keys(RULES).sort());
});
