/** A wait within a run is limited by the run's timeout, whatever the session's TTL and the load of the event loop. */

import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import { now } from "../src/base/clock.js";
import { Agent, type Handler, type JobOptions, Retry, type Run } from "../src/index.js";
import { currentRun } from "../src/jobs/current.js";
import { holdLimit } from "../src/jobs/limits.js";
import { PATIENT } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { JOB, serveJob, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
let operator: Agent;
before(async () => {
  sidecar = await startSidecar();
  operator = new Agent("operator", { address: sidecar.operatorAddress, ...PATIENT });
});
after(() => operator.close().then(sidecar.stop));

async function startWithShortTtl(t: TestContext, name: string, handler: Handler, job: Partial<JobOptions> = {}) {
  const serving = serveJob(t, sidecar, name, handler, {}, { ttl: "6s" });
  await serving.agent.applyJob(name, { ...JOB, runTimeout: "1h", ...job });
  await serving.agent.triggerJob(name);
  return serving;
}

/** Works until the session would have expired without a renewal. */
async function outlastTtl(run: Run): Promise<void> {
  const expiry = now() + run.remainingMs();
  await eventually(() => now() > expiry || run.signal.aborted);
  run.signal.throwIfAborted();
}

describe("work that outlasts the TTL", { concurrency: true }, () => {
  test("an approval lets a begun effect finish", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const { name, ended } = await startWithShortTtl(t, "approval", async (run) => {
      const upload = effect("upload", () => send("upload").then(() => outlastTtl(run)));
      const pay = effect("pay", send, { approval: true });
      await Promise.all([upload(), eventually(() => accepted.length).then(() => pay("pay"))]);
    });
    const request = await eventually(async () => (await operator.listApprovals(name))[0]);
    await operator.decideApproval(request, { approve: true });
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["upload", "pay"]]);
  });

  test("a new effect waits for a task that replays late", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", send);
    const { ended } = await startWithShortTtl(t, "path", async (run) => {
      if (run.attempt === 1) throw await email("ann").then(() => new Retry());
      await Promise.all([outlastTtl(run).then(() => email("ann")), email("bob")]);
    });
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann", "bob"]]);
  });

  test("a timer that has won a race wins its replay", async (t) => {
    const winners: string[] = [];
    const ask = step("ask", () => eventually(() => winners.length).then(() => "model"));
    const fallBack = step("fall back", () => "timer");
    const { ended } = await startWithShortTtl(t, "order", async (run) => {
      const tasks = [ask(), outlastTtl(run).then(() => fallBack())];
      winners.push(await Promise.race(tasks));
      await Promise.all(tasks);
      if (run.attempt === 1) throw new Retry();
    });
    assert.deepEqual([(await ended()).state, winners], ["succeeded", ["timer", "timer"]]);
  });

  test("a timer around several steps wins its replay", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", send, { key: (to) => to });
    let isAsking = false;
    let timeoutMs = 0;
    const ask = step("ask", () => {
      isAsking = true;
      return eventually(() => accepted.length).then(() => "answer");
    });
    const { ended } = await startWithShortTtl(t, "steps", async (run) => {
      Object.assign(currentRun.getStore()?.context.connection ?? assert.fail(), { quietMs: 1_000 });
      const startedAt = now();
      const work = step("search", () => outlastTtl(run))().then(() => ask());
      // The first attempt finds out which timeout ends during the second step.
      const timer = eventually(() => isAsking && now() - startedAt >= timeoutMs).then(() => "apology");
      const winner = await Promise.race([work, timer]);
      timeoutMs = now() - startedAt;
      await email(winner);
      await work;
      if (run.attempt === 1) throw new Retry();
    });
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["apology"]]);
  });

  test("a reservation waits for an open one", async (t) => {
    const handler: Handler = async (run) => {
      const first = await run.reserve({ usd: 0.8 });
      const [second] = await Promise.all([
        run.reserve({ usd: 0.8, wait: "10m" }),
        outlastTtl(run).then(() => first.settle({ usd: 0.1 })),
      ]);
      second.settle({ usd: 0.1 });
    };
    const { ended } = await startWithShortTtl(t, "budget", handler, { maxCost: 1, attemptsMax: 1 });
    const { state, cost } = await ended();
    assert.deepEqual([state, cost.usd], ["succeeded", 0.2]);
  });
});

test("a run that only waits for a limit leaves its slot to a scheduled neighbour", async (t) => {
  const events: string[] = [];
  const ask = step("ask", async () => {
    // This is longer than the first wait, but no long hold.
    await holdLimit(currentRun.getStore()?.context.connection ?? assert.fail(), "busy", 65_000);
    events.push("queued");
    await agent.limit("busy");
    events.push("admitted");
  });
  const { agent } = serveJob(t, sidecar, "waiter", (): Promise<void> => ask(), {}, { slots: 1 });
  agent.job("neighbour", { ...JOB, schedule: "every 1s" }, () => void (events.length && events.push("neighbour")));
  await agent.applyJob("waiter", JOB);
  await agent.triggerJob("waiter");
  await eventually(() => events.length > 1);
  assert.deepEqual(events.slice(0, 2), ["queued", "neighbour"]);
});

for (const sendsFirst of [false, true]) {
  test(`a full limit ${sendsFirst ? "after a write holds" : "before a write defers"} its effect`, async (t) => {
    const { accepted, send } = await startMailServer(t);
    const name = `mail-${sendsFirst}`;
    await (await operator.limit(name)).hold("1h");
    const deliver = async (): Promise<void> => {
      if (sendsFirst) await send("first");
      if (currentRun.getStore()?.context.message.attempt === 1) await operator.limit(name);
      await send("second");
    };
    const email = effect("email", deliver, { oneWrite: true });
    const { held } = await (await start(t, sidecar, () => email())).ended();
    assert.deepEqual([held, accepted], [sendsFirst, [sendsFirst ? "first" : "second"]]);
  });
}

test("a changed effect is held before a busy run times out", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const email = effect("email", (to: string, _attempt: number) => send(to));
  const handler: Handler = async (run) => {
    if (run.attempt === 1) throw await email("ann", 1).then(() => new Retry());
    // Synchronous work makes each poll take four times as long.
    const busy = setInterval(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 200));
    await email("ann", 2).finally(() => clearInterval(busy));
  };
  const { ended } = await start(t, sidecar, handler, { runTimeout: "12s", attemptsMax: 2 });
  assert.deepEqual([(await ended()).held, accepted], [true, ["ann"]]);
});
