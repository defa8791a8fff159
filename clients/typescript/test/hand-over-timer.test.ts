/** The time at which a stopping replica starts its hand-overs. All numbers are seconds, and the signal comes at 100. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { EffectDurations } from "../src/base/effect-durations.js";
import { HandOverTimer, waitBeforeHandOver } from "../src/jobs/hand-over-timer.js";

const CASES: [finish: number | undefined, drains: Record<number, number>, expected: number][] = [
  [undefined, {}, 115],
  [10, {}, 100],
  [60, {}, 145],
  [undefined, { 100: 25 }, 110],
  [undefined, { 101: 600 }, 115],
  [Number.POSITIVE_INFINITY, { 120: 25 }, 130],
  [600, { 85: 25 }, 100],
  [600, { 95: 25, 99: 25 }, 105],
  [60, { 50: 25 }, 145],
];

for (const [finish, drains, expected] of CASES) {
  test(`finishTimeout ${finish} and the drains ${JSON.stringify(drains)} hand over at ${expected}`, (t) => {
    let second = 0;
    let dueAt: number | undefined;
    t.mock.timers.enable({ apis: ["setTimeout"] });
    t.mock.method(performance, "now", () => second * 1_000);
    const timer = new HandOverTimer(() => {
      dueAt ??= second;
    });
    for (; second < 200; second++) {
      t.mock.timers.tick(1_000);
      const drain = drains[second];
      if (drain) timer.noteDrain(drain * 1_000);
      if (second === 100) timer.start(waitBeforeHandOver(finish && finish * 1_000));
    }
    assert.equal(dueAt, expected);
  });
}

test("a running effect counts against the drain, once the replica is stopping", (t) => {
  let second = 71;
  t.mock.method(performance, "now", () => second * 1_000);
  const timer = new HandOverTimer(() => {});
  const durations = new EffectDurations(() => timer.timeLeftMs());
  void durations.measure("export", () => new Promise(() => {}));
  second = 100;
  timer.noteDrain(30_000);
  assert.equal(durations.mayOutlastReplica("export"), false);
  timer.start(45_000, 60_000);
  assert.deepEqual([durations.mayOutlastReplica("export"), durations.mayOutlastReplica("mail")], [true, false]);
});

const SPREADS: [calls: number[], otherNames: number, needed: number][] = [
  [[6, 6], 0, 8],
  [[1, 2], 0, 9],
  [[1, 6], 0, 27],
  [[40, ...Array(20).fill(1)], 0, 3],
  [[40, 1], 999, 42],
  [[40, 1], 1_000, 2],
];

for (const [calls, otherNames, needed] of SPREADS) {
  test(`an effect needs ${needed} s after calls of ${calls} s and ${otherNames} other effects`, async (t) => {
    let second = 0;
    t.mock.method(performance, "now", () => second * 1_000);
    let left = needed;
    const durations = new EffectDurations(() => left-- * 1_000);
    const perform = (name: string, seconds: number) =>
      durations.measure(name, async () => {
        second += seconds;
      });
    for (const seconds of calls) await perform("export", seconds);
    for (let name = 0; name < otherNames; name++) await perform(String(name), 1);
    assert.deepEqual([durations.mayOutlastReplica("export"), durations.mayOutlastReplica("export")], [false, true]);
  });
}
