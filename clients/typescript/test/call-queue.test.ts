/** Unary calls that bring new work are sent sixteen at a time, and overload slows retries down. */

import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { type TestContext, test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { promisify } from "node:util";
import { Client, ServerCredentials, type sendUnaryData } from "@grpc/grpc-js";
import * as clock from "../src/base/clock.js";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { CallQueue } from "../src/session/connection/call-queue.js";
import * as channel from "../src/session/connection/channel.js";
import { retryDelayMs } from "../src/session/connection/failures.js";
import { connect } from "./support/connections.js";
import { createServer } from "./support/scripted-server.js";
import { eventually, startSidecar } from "./support/sidecar.js";

/** Returns a queue whose turns are all taken, and a function that lets time pass. */
async function busy(t: TestContext) {
  let nowMs = 0;
  t.mock.method(clock, "now", () => nowMs);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const queue = new CallQueue();
  const enter = (signal = new AbortController().signal) => queue.enter(10_000, signal);
  for (let n = 0; n < 16; n++) assert.equal(await enter(), 10_000);
  const advance = (ms: number): void => {
    nowMs += ms;
    t.mock.timers.tick(ms);
  };
  return { queue, enter, advance };
}

test("a moving queue outlasts the timeout", async (t) => {
  const { queue, enter, advance } = await busy(t);
  for (const waiting of [enter(), enter(), enter(), enter()]) {
    advance(6_000);
    queue.noteAnswer();
    queue.leave();
    assert.equal(await waiting, 10_000);
  }
});

test("a call gets no turn when nothing is answered in time", async (t) => {
  const { queue, enter, advance } = await busy(t);
  const late = enter();
  advance(9_500);
  queue.leave();
  assert.equal(await late, 0);
  assert.equal(await enter(), 10_000);
  const never = enter();
  advance(10_000);
  assert.equal(await never, 0);
});

test("an aborted call gives up its place", async (t) => {
  const { queue, enter } = await busy(t);
  const stop = new AbortController();
  const waiting = [enter(stop.signal), enter()];
  stop.abort();
  queue.leave();
  assert.deepEqual(await Promise.all(waiting), [0, 10_000]);
});

test("an interrupt passes waiting triggers, which a close fails definitely", async (t) => {
  const directory = mkdtempSync(`${tmpdir()}/tn-`);
  const address = `unix:${directory}/s`;
  const server = createServer();
  t.after(() => {
    server.forceShutdown();
    rmSync(directory, { recursive: true, force: true });
  });
  const raw = (bytes: Buffer) => bytes;
  let triggers = 0;
  const answer = (_: unknown, done: sendUnaryData<Buffer>) => done(null, Buffer.alloc(0));
  server.register("/tenure.v1.JobService/TriggerJobOnce", () => triggers++, raw, raw, "unary");
  server.register("/tenure.v1.JobService/InterruptRun", answer, raw, raw, "unary");
  await promisify(server.bindAsync.bind(server))(address, ServerCredentials.createInsecure());

  const { connection } = connect(t, address);
  const trigger = () => connection.unary(JobService.method.triggerJobOnce, {}).catch((error) => error.name);
  const calls = Array.from({ length: 20 }, trigger);
  await eventually(() => triggers >= 16);
  await connection.unary(JobService.method.interruptRun, {});
  assert.equal(triggers, 16);
  await connection.close();
  assert.deepEqual(await Promise.all(calls), [...Array(16).fill("Indefinite"), ...Array(4).fill("AgentClosed")]);
});

test("only repeated overload outgrows the sidecar's delay", () => {
  const failure = { kind: "Unavailable", message: "", reason: "OVERLOADED", retryDelayMs: 100 } as const;
  assert.ok(retryDelayMs(failure, 0) <= 120);
  assert.ok(retryDelayMs(failure, 9) >= 500);
  assert.ok(retryDelayMs({ ...failure, retryDelayMs: 7_000 }, 9) >= 7_000);
  assert.ok(retryDelayMs({ ...failure, reason: "NO_LEADER" }, 9) <= 120);
});

const CROWD = 1_000;

test("a crowd of waits leaves the event loop time for other work", async (t) => {
  const sidecar = await startSidecar();
  t.after(() => sidecar.stop());
  const { connection } = connect(t, sidecar.address);
  const wait = () => connection.unary(JobService.method.getOccurrence, { job: "job", key: "key" }).catch(() => {});
  await wait();
  const { mock } = t.mock.method(Client.prototype, "makeUnaryRequest");
  const waits = Array.from({ length: CROWD }, wait);
  await setImmediate();
  assert.ok(mock.callCount() < CROWD / 2, `${mock.callCount()} calls have started at once`);
  await Promise.all(waits);
  assert.equal(mock.callCount(), CROWD);
});

test("a crowd of waits shares its dials during an outage", async (t) => {
  const { connection } = connect(t, `unix:${tmpdir()}/absent-${process.pid}/s`);
  // Each dial ends when the test says so.
  const dials: ((failure: channel.Unreachable) => void)[] = [];
  t.mock.method(channel, "openChannel", () => new Promise((resolve) => dials.push(resolve)));
  const stop = new AbortController();
  setMaxListeners(0, stop.signal);
  const options = { signal: stop.signal };
  const waits = Array.from({ length: CROWD }, () => connection.unary(JobService.method.getOccurrence, {}, options));
  const settle = async () => {
    for (let iteration = 0; iteration < CROWD; iteration++) await setImmediate();
  };
  const refused: channel.Unreachable = { kind: "Unavailable", message: "", reason: "NO_SIDECAR", refused: true };
  await settle();
  dials[0]?.(refused);
  await settle();
  stop.abort();
  for (const end of dials) end(refused);
  await Promise.allSettled(waits);
  assert.equal(dials.length, 2);
});
