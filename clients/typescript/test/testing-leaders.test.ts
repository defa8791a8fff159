import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Agent, type Lease } from "../src/index.js";
import { runHandler, runLeader } from "../src/integrations/testing/index.js";

const obey = ({ signal }: Lease) => sleep(3_600_000, undefined, { signal });

test("terms work, clean up and get higher tokens", async () => {
  const events: unknown[] = [];
  const poll = new Agent("shop").leader("poller", { heartbeatTimeout: "30s" }, async (lease) => {
    events.push(lease.token);
    await obey(lease).finally(() => events.push(`${lease.name} ${lease.valid}`));
  });
  const first = await runLeader(poll, { until: () => events.length >= 1 });
  const second = await runLeader(poll, { until: async () => events.length >= 3 });
  assert.ok(second > first);
  assert.deepEqual(events, [first, "poller false", second, "poller false"]);
});

test("a successor continues from the given checkpoints, and from no others", async () => {
  const seen: unknown[] = [];
  const count = async (lease: Lease) => {
    seen.push(lease.lastCheckpoint);
    await lease.checkpoint(Number(lease.lastCheckpoint ?? 0) + 1);
  };
  const checkpoints = [3, 7];
  for (const options of [{ checkpoints }, { checkpoints }, {}, {}]) await runLeader(count, options);
  assert.deepEqual(seen, [7, 8, undefined, undefined]);
  assert.deepEqual(checkpoints, [3, 7, Buffer.from("8"), Buffer.from("9")]);
  await assert.rejects(runLeader(count, { checkpoints: 7 as never }), /must be an array/);
});

test("a loop of checkpoints ends with its term", async () => {
  const checkpoints: unknown[] = [];
  const count = async (lease: Lease) => {
    for (let offset = 0; ; offset++) await lease.checkpoint(offset);
  };
  await runLeader(count, { checkpoints, until: () => checkpoints.length >= 3 });
});

test("the condition can advance fake timers", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  let rounds = 0;
  const poll = async ({ signal }: Lease) => {
    const timer = setInterval(() => rounds++, 60_000);
    await once(signal, "abort");
    clearInterval(timer);
  };
  await runLeader(poll, { until: () => rounds >= 3 || t.mock.timers.tick(60_000) });
  assert.equal(rounds, 3);
});

test("errors of the work, the cleanup and the condition reach the test", async () => {
  const fail = () => Promise.reject(new RangeError("mine"));
  await assert.rejects(runLeader(fail), RangeError);
  await assert.rejects(
    runLeader((lease) => obey(lease).finally(fail), { until: () => true }),
    RangeError,
  );
  await assert.rejects(runLeader(obey, { until: fail }), RangeError);
});

test("a function that never stops fails, and lets this process exit", async () => {
  for (const ms of [5, 3_600_000]) {
    const endless = async () => {
      for (;;) await sleep(ms);
    };
    await assert.rejects(runLeader(endless, { until: () => true, timeout: 20 }), /has not stopped/);
  }
});

test("an unmet condition and a missed heartbeat fail", async () => {
  await assert.rejects(runLeader(obey, { timeout: 20 }), /Pass until/);
  await assert.rejects(runLeader(obey, { until: () => false, timeout: 20 }), /did not make until/);
  await assert.rejects(
    runLeader(() => {}, { until: () => false }),
    /ended before until/,
  );
  const hangs = new Agent("shop").leader("poller", { heartbeatTimeout: 1 }, (lease) => obey(lease));
  await assert.rejects(runLeader(hangs), /"poller" has stalled/);
});

test("the wrong helper or condition is rejected", async () => {
  const agent = new Agent("shop");
  await assert.rejects(runHandler(agent.leader("poller", () => {})), /with runLeader/);
  await assert.rejects(runLeader(agent.job("report", () => {})), /with runHandler/);
  await assert.rejects(runLeader(obey, { until: true as never }), /until must be a function/);
});
