/** Which changed times of a system prompt are the current time. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { test } from "node:test";
import { listMoments, mayReplay, type Times } from "../src/models/loops/times.js";

const { prompts } = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance/times.json"), "utf8"));

function times(text: string, asked: string, started: string): Times {
  const minutes = [asked, `2030-01-31T${started}`].map((each) => Date.parse(`${each}Z`) / 60_000);
  return { moments: listMoments(text), spans: minutes.map((each) => [each, each]) };
}

for (const [old, oldAt, present, presentAt, isCurrent] of prompts) {
  test(`"${present}" at ${presentAt} after "${old}" is the current time: ${isCurrent}`, () => {
    assert.equal(mayReplay(times(old, oldAt, "00:03"), times(present, presentAt, "01:07")), isCurrent);
  });
}

test("a record without moments compares only clocks", () => {
  const recorded = { dates: "a", clocks: ["00:10"], spans: times("", "2030-01-31T00:10", "00:03").spans };
  const replays = (clock: string) =>
    mayReplay(recorded, { ...times(`2030-05-05 ${clock}`, "2030-01-31T02:20", "01:07"), clocks: [clock] });
  assert.deepEqual(["02:20", "03:20"].map(replays), [true, false]);
});
