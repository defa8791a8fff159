import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { once } from "node:events";
import { test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { z } from "zod";
import { JobSpecSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import {
  Agent,
  effect,
  InvalidArgument,
  NotDone,
  NotNow,
  OverBudget,
  Permanent,
  Retry,
  type Run,
  RunEnded,
  step,
} from "../src/index.js";
import { fakeJobs, runHandler } from "../src/integrations/testing/index.js";
import { ACCEPTED } from "../src/integrations/testing/options.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/report" };

function mailer() {
  const done: string[] = [];
  const draft = step("draft", (name: string) => done.push("draft") && `hello ${name}`);
  const email = effect("email", (_text: unknown) => void done.push("email"));
  const handler = async () => {
    const text = await draft("ann");
    await email(text);
    return text;
  };
  return { done, handler };
}

for (const [crash, state, expected] of [
  [{ crashAfter: 1 }, "succeeded", ["draft", "email"]],
  [{ crashAfter: 2 }, "succeeded", ["draft", "email"]],
  [{ crashInStep: 1 }, "succeeded", ["draft", "draft", "email"]],
  [{ crashInEffect: 1 }, "held", ["draft", "email"]],
] as const) {
  test(`after ${JSON.stringify(crash)}, the next attempt ends as ${state}`, async () => {
    const { done, handler } = mailer();
    const ended = await runHandler(handler, { ...crash, attempts: 3 });
    assert.deepEqual([ended.state, ended.attempts, done], [state, 2, expected]);
    assert.deepEqual(ended.inDoubt, state === "held" ? ["email"] : []);
    assert.equal(ended.result, state === "held" ? undefined : "hello ann");
  });
}

test("nothing runs after a crash, and a crash that is never reached is an error", async () => {
  const reached: string[] = [];
  const handler = async (run: Run) => {
    try {
      await run.checkpoint({ page: 2 });
    } finally {
      reached.push("finally");
    }
  };
  const ended = await runHandler(handler, { crashAfter: 1 });
  assert.deepEqual([ended.state, ended.lastCheckpoint, reached], ["crashed", { page: 2 }, []]);
  await assert.rejects(runHandler(handler, { crashAfter: 2 }), /crashAfter: 2 was never reached/);
});

test("a handler keeps the schema and the definition of agent.job", async () => {
  const agent = new Agent("reporter");
  const schema = z.object({ to: z.array(z.string()), copies: z.number().default(1) });
  const report = agent.job("report", { ...JOB, schema, zone: "Asia/Tokyo", schedule: "0 6 * * *" }, (run) => {
    const copies: number = run.payload.copies;
    return [run.job, run.zone, copies];
  });
  assert.deepEqual((await runHandler(report, { payload: { to: [] } })).result, ["report", "Asia/Tokyo", 1]);
  const invalid = await runHandler(report, { payload: { to: [7] }, attempts: 3 });
  assert.deepEqual([invalid.state, invalid.attempts], ["failed", 1]);
  assert.match(invalid.error, /does not match the job's schema: payload\.to\.0: .*string/);
  const pay = agent.job("pay", { ...JOB, delivery: "at_most_once" }, () => Promise.reject(new NotNow()));
  assert.equal((await runHandler(pay, { attempts: 2 })).state, "held");
  await agent.close();
});

test("the thrown value decides the outcome", async () => {
  const over = new OverBudget("spent");
  for (const [thrown, state, error, retryAfterMs] of [
    [new Retry({ after: "30s", reason: "later" }), "retrying", "later", 30_000],
    [new NotNow({ after: 5, limit: "openai" }), "deferred", "not now", 5],
    [new Permanent("never"), "failed", "never", 0],
    [new InvalidArgument("bad"), "failed", "InvalidArgument: bad", 0],
    [new Error("Connection error", { cause: over }), "deferred", "spent", 0],
    [new AggregateError([new NotNow({ reason: "busy" }), new Error("broken")]), "retrying", "busy", 0],
    [new AggregateError([new Error("broken"), new Permanent("never")]), "failed", "never", 0],
    [undefined, "retrying", "undefined", 0],
    [Object.create(null), "retrying", "[Object: null prototype] {}", 0],
    ["é".repeat(5_000), "retrying", `${"é".repeat(1_745)} ... ${"é".repeat(300)}`, 0],
  ] as const) {
    const ended = await runHandler(() => Promise.reject(thrown));
    assert.deepEqual(
      [ended.state, ended.error, ended.retryAfterMs, ended.thrown],
      [state, error, retryAfterMs, thrown],
    );
  }
});

test("the report waits for work that was not awaited, and fails with it", async () => {
  const sent: string[] = [];
  const send = effect("email", async (to: string) => {
    await nextIteration();
    if (to === "nobody") throw new NotDone("no such user");
    sent.push(to);
  });
  const forgetful = (run: Run<string>) => void send(run.payload);
  assert.deepEqual([(await runHandler(forgetful, { payload: "ann" })).state, sent], ["succeeded", ["ann"]]);
  const failed = await runHandler(forgetful, { payload: "nobody" });
  assert.deepEqual([failed.state, failed.error], ["retrying", "NotDone: no such user"]);
  const handled = await runHandler(() => send("nobody").catch(() => "handled"));
  assert.equal(handled.result, "handled");
});

test("a failure is reported only after the other steps have ended", async () => {
  const events: string[] = [];
  const slow = async () => {
    for (let count = 0; count < 20; count++) await nextIteration();
    events.push("slow");
  };
  const steps = [step("slow", slow), step("bad", () => Promise.reject(new Error("bad")))];
  const handler = async (run: Run) => {
    events.push(`attempt ${run.attempt}`);
    await Promise.all(steps.map((each) => each()));
  };
  await runHandler(handler, { attempts: 2 });
  assert.deepEqual(events, ["attempt 1", "slow", "attempt 2"]);
});

test("a run is invalid after its handler has returned, and its cost is reported", async () => {
  let kept: Run | undefined;
  let callLater: (() => Promise<unknown>) | undefined;
  const late = step("late", () => 1);
  const ended = await runHandler((run) => {
    kept = run;
    callLater = AsyncResource.bind(late);
    run.spend({ usd: 0.25, tokens: 7 });
  });
  assert.deepEqual([ended.spent, kept?.valid], [{ usd: 0.25, tokens: 7 }, false]);
  await assert.rejects(async () => callLater?.(), RunEnded);
});

test("the signal aborts after the timeout, also without an interrupt", async () => {
  const handler = (run: Run) => once(run.signal, "abort").then(() => run.throwIfEnded());
  assert.match((await runHandler(handler, { timeout: "300ms" })).error, /timeout|not started/);
});

test("every job option is classified", () => {
  assert.deepEqual(
    ACCEPTED,
    new Set(JobSpecSchema.fields.map(({ name }) => name)),
    "see src/integrations/testing/options.ts",
  );
});

test("an option is rejected only where it would change the outcome", async (t) => {
  const agent = new Agent("reporter");
  t.after(() => agent.close());
  const placed = agent.job("placed", { ...JOB, limits: ["model"], budget: "team", priority: 5 }, () => {});
  assert.equal((await runHandler(placed)).state, "succeeded");
  await assert.rejects(runHandler(agent.job("trial", { ...JOB, mode: "shadow" }, () => {})), /shadow mode/);
  const late = agent.job("late", { ...JOB, schedule: "@hourly", startingDeadline: "1m" }, () => {
    throw new NotNow({ after: "5m" });
  });
  assert.equal((await runHandler(late)).state, "deferred");
  await assert.rejects(runHandler(late, { attempts: 2 }), /startingDeadline/);
});

test("@every needs a valid interval", async (t) => {
  const agent = new Agent("reporter");
  t.after(() => agent.close());
  using _jobs = fakeJobs(agent, { report: () => {} });
  const apply = (schedule: string) => agent.applyJob("report", { ...JOB, schedule });
  assert.equal(await apply("every 3s"), await apply("@every 3s"));
  await assert.rejects(apply("@every soon"), /schedule.*every 30m.*soon/);
  await assert.rejects(apply("@every 10ms"), /schedule.*1s/);
});

test("fakeJobs uses the job's attempts, and rejects a trigger of a paused job", async (t) => {
  const agent = new Agent("reporter");
  t.after(() => agent.close());
  const report = agent.job("report", { ...JOB, attemptsMax: 2, pauseAfterFailures: 1 }, (run) => {
    throw new Error(`attempt ${run.attempt}`);
  });
  using _jobs = fakeJobs(agent, { report });
  await assert.rejects(agent.waitForResult(await agent.triggerJob("report")), /attempt 2/);
  await assert.rejects(agent.triggerJob("report"), /pauseAfterFailures/);
});

test("the occurrences of fakeJobs share effects with job scope", async (t) => {
  const agent = new Agent("reporter");
  t.after(() => agent.close());
  const paid: number[] = [];
  const pay = effect("pay", (invoice: number) => paid.push(invoice), { key: (invoice) => invoice, scope: "job" });
  using _jobs = fakeJobs(agent, { drain: () => pay(7), other: () => pay(7) });
  const results = [];
  for (const job of ["drain", "drain", "other"]) results.push(await agent.waitForResult(await agent.triggerJob(job)));
  assert.deepEqual(results, [1, 1, 2]);
});

test("a repeated trigger of fakeJobs may respell its payload", async (t) => {
  const agent = new Agent("reporter");
  t.after(() => agent.close());
  using _jobs = fakeJobs(agent, { report: () => {} });
  const trigger = (payload: string) => agent.triggerJob("report", { key: "a", payload: Buffer.from(payload) });
  await agent.waitForResult(await trigger('{"a":1,"b":2}'));
  assert.equal((await trigger('{"b": 2, "a": 1}')).repeated, true);
  assert.equal((await trigger('{"a":1.0,"b":0.20e1}')).repeated, true);
  for (const a of ["2", "1.00000000000000000001", "10", '"1e0"', "true"]) {
    await assert.rejects(trigger(`{"a":${a},"b":2}`), /job report .* key 'a' and another payload.* use a new key/);
  }
  const triggerBare = (payload: string) => agent.triggerJob("report", { key: "b", payload: Buffer.from(payload) });
  await agent.waitForResult(await triggerBare("100"));
  assert.equal((await triggerBare("1E+2")).repeated, true);
});

test("bad arguments name their remedy", async () => {
  const agent = new Agent("reporter");
  const job = agent.job.bind(agent) as (...args: unknown[]) => unknown;
  await assert.rejects(agent.run(), /call agent\.job/);
  job("report", () => {});
  assert.throws(() => job("report", () => {}), /has a handler already/);
  assert.throws(() => job("other", JOB), /needs a function/);
  assert.throws(() => job("other", function* () {}), /generator/);
  assert.throws(() => job("other", { schema: {} }, () => {}), /Standard Schema/);
  assert.throws(() => job("other", { ...JOB, cron: "* * * * *" }, () => {}), /cron/);
  assert.throws(() => job("other-*", JOB, () => {}), /applyJob/);
  assert.throws(() => new Agent("reporter", { slots: 0 }), /slots must be/);
  assert.throws(() => new Agent("reporter", { slot: 1 } as never), InvalidArgument);
  assert.throws(() => new Retry("later" as never), /must be an object/);
  await assert.rejects(agent.run({ timeout: 1 } as never), /finishTimeout/);
  await agent.close();
  await assert.rejects(agent.run(), /closed/);
});

test("strict is rejected with any value", () => {
  const message = /^Agent has no option "strict"/;
  for (const strict of [true, false, undefined]) {
    assert.throws(() => new Agent("reporter", { strict } as never), { name: "InvalidArgument", message });
  }
});

test("an oversized error keeps both ends, and no part of a credential", async () => {
  const { error } = await runHandler(() => {
    throw new Error(`${"余额不足".repeat(2_000)}?api_key=${"q".repeat(400)} no such customer`);
  });
  assert.match(error, /^Error: 余额不足[^q]* no such customer$/);
  assert.ok(Buffer.byteLength(error) <= 4_096);
});
