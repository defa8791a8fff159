/** The contract of a backend's calls, which holds for `fakeJobs` and for a sidecar. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, type TestContext, test } from "node:test";
import { silent } from "../src/base/log.js";
import {
  Agent,
  type ApplyOptions,
  ApprovalRejected,
  effect,
  type Handler,
  NotNow,
  type Occurrence,
  type Run,
} from "../src/index.js";
import { fakeJobs } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { serveJob } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a" };
let sidecar: Sidecar;
let customers = 0;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const send = effect("send", (text: unknown) => text, { approval: true });
const hang = (run: Run) => once(run.signal, "abort").then(() => run.signal.throwIfAborted());

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const each of items) found.push(each);
  return found;
}

/** Returns a backend, and a new customer's job. */
async function open(t: TestContext, where: string, handler: Handler, options: ApplyOptions = {}) {
  const address = where === "fake" ? `unix:${sidecar.directory}/absent.sock` : sidecar.operatorAddress;
  const agent = new Agent("backend", { address, logger: silent, ...PATIENT });
  t.after(() => agent.close());
  const [job, pattern] = [`task:${++customers}:a`, `task:${customers}:*`];
  if (where === "fake") fakeJobs(agent, { "task:*": () => assert.fail(), [pattern]: agent.job(pattern, handler) });
  else serveJob(t, sidecar, pattern, handler, {}, { slots: 5 });
  await agent.applyJob(job, { ...JOB, ...options });
  const state = async (occurrence: Occurrence) => (await agent.getOccurrence(occurrence)).state;
  const reaches = (occurrence: Occurrence, wanted: string) =>
    eventually(async () => (await state(occurrence)) === wanted);
  const asked = () => eventually(async () => (await agent.listApprovals(pattern))[0]);
  return { agent, job, pattern, state, reaches, asked };
}

test("both store and reject the same definitions", async (t) => {
  const valid = "@daily|every 2h|*/5 1-3,7 L jan-MAR/2 *|0 7 29 2 *|0 7 30 2 MON|5/10 7 * * fri#2|0 0 * * 5L";
  const invalid = "soon||every 10ms|60 7 * * *|0 7 30 2 *|0 7-3 * * *|*/0 * * * *|0 7 * * * *|0 7 * MON *";
  const cases: ApplyOptions[] = [
    ...`${valid}|${invalid}`.split("|").map((schedule) => ({ schedule })),
    ...["Asia/Tokyo", "Asia/Kolkata", "Asia/tokyo", "+01:00", "Mars"].map((zone) => ({ zone })),
    ...[{ owner: " " }, { runbookUrl: "wiki" }, { budget: "a/b" }, { payload: "x".repeat(65_537) }],
    ...[{ attemptsMax: 0 }, { runTimeout: 5 }, { interruptGrace: "1h" }, { startingDeadline: 5 }],
    { schedule: new Date(Date.now() + 86_400_000), payload: { a: 1 }, maxCost: 2, protected: true },
  ];
  const both = [await open(t, "fake", () => {}), await open(t, "real", () => {})];
  for (const options of cases) {
    const outcomes = both.map(({ agent, job }) =>
      agent.applyJob(job, { ...JOB, enabled: false, ...options }).then(
        async (revision) => [revision, (await agent.getJob(job)).options],
        (error) => [error.name, error.reason, error.facts.field],
      ),
    );
    assert.deepEqual([options, await outcomes[0]], [options, await outcomes[1]]);
  }
});

for (const where of ["fake", "real"]) {
  test(`${where}: only a change makes a revision`, async (t) => {
    const { agent, job, pattern } = await open(t, where, () => {});
    assert.deepEqual([await agent.editJob(job, { enabled: false }), await agent.applyJob(job, JOB)], [2, 2]);
    const stale = { ...JOB, expectedRevision: 0 };
    assert.equal(await agent.applyJob(job, stale), 2);
    await assert.rejects(agent.applyJob(job, { ...stale, payload: "a" }), { reason: "JOB_REVISION_MISMATCH" });
    await Promise.all([{ enabled: true }, { payload: "tea" }].map((each) => agent.editJob(job, each)));
    const { revision, options } = await agent.getJob(job);
    assert.deepEqual([revision, options.enabled, options.payload], [4, true, "tea"]);
    assert.deepEqual(
      (await all(agent.listJobs(pattern))).map((each) => each.name),
      [job],
    );
    await assert.rejects(agent.triggerJob(`${job}x`), { reason: "JOB_NOT_FOUND" });
    await agent.deleteJob(job);
    for (const call of ["getJob", "deleteJob", "triggerJob"] as const) {
      await assert.rejects(agent[call](job), { reason: "JOB_NOT_FOUND" });
    }
    assert.equal(await agent.applyJob(job, JOB), 1);
  });

  test(`${where}: a request waits with its payload`, async (t) => {
    const handler = (run: Run) =>
      send(run.payload).catch((error) => (error instanceof ApprovalRejected ? error.facts : Promise.reject(error)));
    const { agent, job, pattern, asked } = await open(t, where, handler, { payload: "tea" });
    const first = await agent.triggerJob(job);
    const request = await asked();
    const { state, approvalId } = await agent.getOccurrence(first);
    assert.deepEqual([state, approvalId, request.cause, request.function], ["retrying", request.id, "action", "send"]);
    assert.match(request.arguments, /tea/);
    await agent.editJob(job, { payload: "rice", enabled: false });
    await agent.decideApproval(request, { approve: true });
    assert.equal(await agent.waitForResult(first), "tea");
    await assert.rejects(agent.decideApproval(request, { approve: false, reason: "no" }), {
      reason: "APPROVAL_NOT_FOUND",
    });

    const second = await agent.triggerJob(job);
    assert.match((await asked()).arguments, /rice/);
    await agent.decideApproval(await asked(), { approve: false, actor: "ann", reason: "too long" });
    assert.match(JSON.stringify(await agent.waitForResult(second)), /ann.*too long/);
    const third = await agent.triggerJob(job);
    await asked();
    await agent.cancelOccurrence(third);
    assert.deepEqual(await agent.listApprovals(pattern), []);
    const listed = await all(agent.occurrences(pattern, { since: "1h" }));
    assert.deepEqual(
      listed.map((each) => `${each.state} ${each.attempt}`),
      ["cancelled 1", "succeeded 2", "succeeded 2"],
    );
  });

  test(`${where}: occurrences queue, and a run blocks erasure`, async (t) => {
    let isHanging = false;
    function handler(run: Run) {
      run.spend({ usd: 1 });
      isHanging = !run.payload;
      return run.payload || hang(run);
    }
    const { agent, job, state } = await open(t, where, handler);
    const first = await agent.triggerJob(job);
    await eventually(() => isHanging);
    await agent.editJob(job, { payload: "tea" });
    const [followUp, queued] = [await agent.triggerJob(job), await agent.triggerJob(job, { key: "a" })];
    assert.equal((await agent.triggerJob(job)).ref, followUp.ref);
    await agent.editJob(job, { payload: "rice" });
    await assert.rejects(agent.deleteJob(job, { erase: true }), { reason: "RUN_ACTIVE" });
    assert.deepEqual([followUp.state, await state(queued)], ["pending", "pending"]);
    await agent.cancelOccurrence(followUp);
    await agent.cancelOccurrence(first);
    assert.equal(await agent.waitForResult(queued), "tea");
    assert.deepEqual([(await agent.getOccurrence(first)).cost.usd, (await agent.getJob(job)).cost.usd], [1, 2]);
  });

  test(`${where}: erasure forgets history, keys and effects`, async (t) => {
    let paid = 0;
    const pay = effect("pay", () => ++paid, { key: () => "one", scope: "job" });
    const { agent, job } = await open(t, where, (run) => (run.payload ? send("tea") : pay()));
    const first = await agent.triggerJob(job, { key: "a" });
    await agent.waitForResult(first);
    const waiting = await agent.triggerJob(job, { payload: "ask" });
    await eventually(async () => (await agent.getOccurrence(waiting)).approvalId);
    await agent.deleteJob(job);
    assert.deepEqual([await agent.waitForResult(first), (await agent.getOccurrence(waiting)).state], [1, "cancelled"]);
    await agent.deleteJob(job, { erase: true });
    await assert.rejects(agent.deleteJob(job, { erase: true }), { name: "NotFound" });
    assert.deepEqual(await all(agent.occurrences(job)), []);
    await assert.rejects(agent.getOccurrence(first), { name: "NotFound" });
    await assert.rejects(agent.waitForResult(first), { name: "ResultNotKept" });
    await agent.applyJob(job, JOB);
    assert.equal(await agent.waitForResult(await agent.triggerJob(job, { key: "a" })), 2);
  });

  test(`${where}: replicaBackoff is true until it is turned off`, async (t) => {
    const { agent, job } = await open(t, where, () => "done");
    const read = async () => (await agent.getJob(job)).options.replicaBackoff;
    assert.equal(await agent.editJob(job, { replicaBackoff: true }), 1);
    await agent.editJob(job, { replicaBackoff: false });
    await agent.editJob(job, { payload: "new" });
    assert.deepEqual([await read(), await agent.waitForResult(await agent.triggerJob(job))], [false, "done"]);
    await agent.editJob(job, { reset: ["replicaBackoff"] });
    assert.equal(await read(), true);
  });

  test(`${where}: deferrals use no attempts, and a doubt blocks erasure`, async (t) => {
    const pay = effect("pay", () => Promise.reject(new Error("no response")));
    const { agent, job } = await open(t, where, (run) =>
      run.attempt < 4 ? Promise.reject(new NotNow({ after: 1 })) : pay(),
    );
    await assert.rejects(agent.waitForResult(await agent.triggerJob(job)), { reason: "HELD" });
    await assert.rejects(agent.deleteJob(job, { erase: true }), { reason: "JOB_IN_DOUBT" });
  });

  test(`${where}: a run waits for its budget`, async (t) => {
    async function handler(run: Run) {
      (await run.reserve({ usd: 2 })).settle({ usd: 2 });
    }
    const { agent, job, state, reaches } = await open(t, where, handler, { budget: "ann" });
    const first = await agent.triggerJob(job);
    assert.equal(await state(first), "pending");
    await agent.setBudget("ann", { usd: "1/month" });
    await reaches(first, "retrying");
    await eventually(async () => (await agent.getOccurrence(first)).waitsForBudget);
    await agent.setBudget("ann", { usd: "3/month" });
    await agent.waitForResult(first);
    assert.equal((await agent.getOccurrence(first)).waitsForBudget, false);
    const second = await agent.triggerJob(job);
    const { cap, spent, left, resets } = await agent.getBudget("ann");
    assert.deepEqual([cap.usd, spent.usd, left.usd, resets.getUTCDate(), await state(second)], [3, 2, 1, 1, "pending"]);
    await assert.rejects(agent.deleteBudget("ann"), { reason: "BUDGET_IN_USE" });
    await agent.deleteJob(job, { erase: true });
    assert.equal((await agent.getBudget("ann")).spent.usd, 2);
    await agent.deleteBudget("ann");
    await assert.rejects(agent.deleteBudget("ann"), { reason: "BUDGET_NOT_FOUND" });
  });

  test(`${where}: two runs share a budget`, async (t) => {
    const seen = new Set();
    async function handler(run: Run) {
      seen.add(run.payload);
      const reservation = await run.reserve({ usd: 2 });
      seen.add("reserved");
      await eventually(() => seen.has("second"));
      await run.checkpoint("paid");
      reservation.settle({ usd: 0.5 });
    }
    const { agent, job } = await open(t, where, handler, { budget: "bob" });
    await agent.setBudget("bob", { usd: "3/month" });
    await agent.applyJob(`${job}2`, { ...JOB, budget: "bob", payload: "second" });
    await agent.triggerJob(job);
    await eventually(() => seen.has("reserved"));
    await agent.waitForResult(await agent.triggerJob(`${job}2`));
    await eventually(async () => (await agent.getBudget("bob")).spent.usd === 1);
  });
}

test("the fake rejects what it does not model", async (t) => {
  const { agent, job } = await open(t, "fake", hang, { schedule: "@daily" });
  assert.match((await agent.getJob(job)).warnings.join(), /schedules never fire/);
  const rejected = { reason: "NOT_IN_FAKE_CLUSTER" };
  const running = await agent.triggerJob(job);
  const edits: ApplyOptions[] = [{ approval: { required: "always" } }, { schedule: new Date() }, { maxCost: 1 }];
  for (const each of edits) await assert.rejects(agent.editJob(job, each), rejected);
  await assert.rejects(agent.deleteJob(job), rejected);
  await agent.applyJob("unserved", JOB);
  await assert.rejects(agent.triggerJob("unserved"), rejected);
  await agent.cancelOccurrence(running);
});

test("a job from code needs no budget or approver, and stubs stay", async () => {
  await using agent = new Agent("backend", { address: sidecar.address });
  agent.applyJob = async () => 7;
  const fake = fakeJobs(agent, { mail: agent.job("mail", { ...JOB, budget: "absent" }, () => send("tea")) });
  const both = await Promise.all([agent.triggerJob("mail"), agent.triggerJob("mail")]);
  for (const each of both) assert.deepEqual([each.state, await agent.waitForResult(each)], ["running", "tea"]);
  await agent.listApprovals();
  await agent.triggerJob("mail");
  await eventually(async () => (await agent.listApprovals()).length);
  assert.equal(await agent.applyJob("mail", JOB), 7);
  fake[Symbol.dispose]();
  assert.deepEqual(Object.keys(agent), ["applyJob"]);
});
