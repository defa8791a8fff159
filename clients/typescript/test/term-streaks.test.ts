import assert from "node:assert/strict";
import { test } from "node:test";
import { TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { TermStreaks } from "../src/election/term-streaks.js";

test("failures back off up to 30 s, until a term goes well", (t) => {
  t.mock.method(Math, "random", () => 0);
  const streaks = new TermStreaks();
  const secondsAfter = (end: TermEnd, durationMs = 0): number => {
    streaks.add(end, durationMs);
    return streaks.backoffMs() / 1_000;
  };
  assert.deepEqual(
    Array.from({ length: 7 }, () => secondsAfter(TermEnd.FAILED)),
    [1, 2, 4, 8, 16, 30, 30],
  );
  assert.equal(secondsAfter(TermEnd.FAILED, 3_600_000), 1);
  assert.equal(secondsAfter(TermEnd.STALLED), 2);
  assert.equal(secondsAfter(TermEnd.RETURNED), 1);
});

test("rejected campaigns back off up to 30 s, until a term starts", (t) => {
  t.mock.method(Math, "random", () => 0);
  const streaks = new TermStreaks();
  const seconds = Array.from({ length: 7 }, () => {
    streaks.addRejection();
    return streaks.backoffMs() / 1_000;
  });
  assert.deepEqual(seconds, [1, 2, 4, 8, 16, 30, 30]);
  streaks.add(TermEnd.TRANSFERRED, 0);
  assert.equal(streaks.backoffMs(), 1_000);
});

test("the backoff subtracts the term's length, down to a second", (t) => {
  t.mock.method(Math, "random", () => 0);
  const streaks = new TermStreaks();
  for (let count = 0; count < 7; count++) streaks.add(TermEnd.FAILED, 20_000);
  assert.deepEqual(
    [0, 20_000, 50_000].map((termMs) => streaks.backoffMs(termMs)),
    [30_000, 10_000, 1_000],
  );
});

test("only three quick returns in a row are suspicious", () => {
  const streaks = new TermStreaks();
  const found = [0, 0, 5_000, 0, 0, 0].map((durationMs) => {
    streaks.add(TermEnd.RETURNED, durationMs);
    return streaks.keepsReturning;
  });
  assert.deepEqual(found, [false, false, false, false, false, true]);
});
