import assert from "node:assert/strict";
import { test } from "node:test";
import { Beat } from "../src/session/connection/beat.js";

const PERIOD_MS = 5_000;
const ORIGIN = 70_321;

/** Sends a keepalive for each delay of its answer, and returns the cluster time of the next one. */
function play(beat: Beat, startMs: number, delaysMs: number[], onBeat = true): number {
  let clusterMs = startMs;
  for (const delayMs of delaysMs) {
    beat.observe({ clusterMs: BigInt(clusterMs), onBeat }, ORIGIN + clusterMs + delayMs);
    const intervalMs = beat.intervalMs(ORIGIN + clusterMs, PERIOD_MS);
    assert.ok(intervalMs > 0 && intervalMs <= PERIOD_MS);
    clusterMs += intervalMs;
  }
  return clusterMs;
}

test("keepalives join the beat of cluster time, and are never later", () => {
  for (const startMs of [100, 2_500, 4_900]) assert.equal(play(new Beat(), startMs, [0, 0, 0]), 15_000);
});

test("a slow commit neither moves the beat nor adds a keepalive", () => {
  assert.equal(play(new Beat(), 100, [0, 900, 0]), 15_000);
});

test("keepalives keep their period once the sidecar stops asking for the beat", () => {
  const beat = new Beat();
  play(beat, 100, [0]);
  assert.equal(play(beat, 5_700, [0, 0], false), 15_700);
});

test("a keepalive that is due at once stays due", () => {
  const beat = new Beat();
  play(beat, 100, [0]);
  assert.equal(beat.intervalMs(Number.NEGATIVE_INFINITY, PERIOD_MS), PERIOD_MS);
});
