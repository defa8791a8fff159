/** The calls with which a backend manages its customers' jobs and budgets. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, type TestContext, test } from "node:test";
import { BudgetService, BudgetUnit, BudgetWindow } from "../src/base/generated/tenure/v1/budget_pb.js";
import { silent } from "../src/base/log.js";
import {
  Agent,
  type ApplyOptions,
  type EditOptions,
  effect,
  type Handler,
  NotNow,
  type Run,
  step,
} from "../src/index.js";
import { fakeJobs } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { connect, PATIENT } from "./support/connections.js";
import { JOB, serveJob, settle } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
let backend: Agent;
let jobs = 0;
before(async () => {
  sidecar = await startSidecar();
  const token = await sidecar.cli("auth", "token", "create", "backend", "--role", "operator", "--reason", "tests");
  backend = new Agent("backend", { address: sidecar.address, token, logger: silent, ...PATIENT });
});
after(() => backend.close().then(sidecar.stop));

const inHours = (hours: number) => new Date(Date.now() + hours * 3_600_000);
const read = async (name: string) => (await backend.getJob(name)).options;

async function define(options: ApplyOptions = {}): Promise<string> {
  const name = `task:${++jobs}:a`;
  await backend.applyJob(name, { ...JOB, protected: true, ...options });
  return name;
}

test("options are read as they were applied", async () => {
  const rich: ApplyOptions = {
    schedule: "every 90m",
    anchor: new Date(7_000),
    zone: "Asia/Tokyo",
    exclude: ["12-25"],
    payload: { prompt: "née" },
    labels: { plan: "free" },
    selector: { host: ["a", "b"] },
    canary: { percent: 5, label: "ring", value: "one" },
    approval: { required: "over_budget", within: 60_000, otherwise: "reject" },
    maxCost: 0.07,
    retryOnFailure: false,
    retryJitterPercent: 0,
  };
  const kept = { schedule: inHours(1), removeWhenOver: false };
  for (const given of [rich, { schedule: "0 7 * * *" }, { schedule: inHours(1) }, kept, { payload: "7" }]) {
    const name = await define(given);
    const options = await read(name);
    assert.deepEqual(options, { ...options, ...given, enabled: true });
    assert.deepEqual([await backend.applyJob(name, options), await backend.editJob(name, {})], [1, 1]);
    assert.equal((await backend.listJobs(name).next()).value?.options, undefined);
  }
});

test("an edit equals the definition with its changes", async () => {
  const interval = { schedule: "every 8h", anchor: new Date(7_000) };
  const cases: [ApplyOptions, EditOptions, ApplyOptions][] = [
    [
      { schedule: "@daily", maxCost: 1 },
      { schedule: undefined, after: null, reset: ["maxCost"] },
      { schedule: "@daily" },
    ],
    [interval, { schedule: "every 9h" }, { ...interval, schedule: "every 9h" }],
    [interval, { reset: ["schedule"] }, {}],
    [{ payload: { a: 1 }, labels: { a: "b" } }, { payload: { b: 2 }, reset: ["labels"] }, { payload: { b: 2 } }],
    [{ overlapPolicy: "allow", concurrentMax: 3 }, { reset: ["overlapPolicy"] }, {}],
    [{ misfirePolicy: "all", catchUpMax: 3 }, { misfirePolicy: "latest" }, {}],
    [{}, { delivery: "at_most_once" }, { delivery: "at_most_once" }],
    [{ delivery: "at_most_once" }, { reset: ["delivery"] }, {}],
    [{}, { catchUpWindow: "3h" }, { catchUpWindow: "3h" }],
    [{ startingDeadline: "5h" }, { catchUpWindow: "3h" }, { catchUpWindow: "3h", startingDeadline: "5h" }],
    [{ enabled: false }, { priority: 1 }, { enabled: false, priority: 1 }],
    [{ enabled: false }, { reset: ["enabled"] }, {}],
  ];
  for (const [first, changes, expected] of cases) {
    const name = await define(first);
    assert.equal(await backend.editJob(name, changes), 2);
    assert.deepEqual(await read(name), await read(await define(expected)));
  }
});

test("concurrent edits apply, and stale ones do not", async () => {
  const name = await define({ payload: Buffer.from('{ "a": 1.0 }') });
  assert.equal(await backend.editJob(name, { expectedRevision: 1 }), 1);
  await Promise.all([{ priority: 1 }, { maxCost: 2 }, { maxTokens: 3 }].map((each) => backend.editJob(name, each)));
  await assert.rejects(backend.editJob(name, { priority: 9, expectedRevision: 1 }), {
    reason: "JOB_REVISION_MISMATCH",
  });
  const { priority, maxCost, maxTokens } = await read(name);
  assert.deepEqual([priority, maxCost, maxTokens], [1, 2, 3]);
  await assert.rejects(backend.editJob(name, { timeout: null } as never), /Did you mean runTimeout/);
  await assert.rejects(backend.editJob("nothing", {}), { name: "NotFound" });
});

test("a reminder cannot be moved or enabled too late", async () => {
  const name = await define({ schedule: inHours(-0.1), enabled: false });
  await backend.editJob(name, { description: "call Ann" });
  await assert.rejects(backend.editJob(name, { enabled: true }), /has passed/);
  await backend.editJob(name, { enabled: true, after: "2h" });
  await assert.rejects(backend.editJob(name, { schedule: inHours(-2) }), /has passed/);
  await assert.rejects(backend.editJob(name, { end: inHours(1) }), { name: "InvalidArgument" });
  await backend.editJob(name, { schedule: inHours(-0.2) });
});

test("a due reminder takes edits while it waits", async () => {
  const name = await define({ schedule: inHours(-0.1), payload: "old" });
  await eventually(async () => (await backend.getJob(name)).pending === 1);
  await backend.editJob(name, { enabled: false });
  await backend.editJob(name, { enabled: true });
  assert.equal((await backend.getJob(name)).pending, 1);
  await backend.editJob(name, { schedule: inHours(1) });
  assert.equal((await backend.occurrences(name).next()).value?.reason, "rescheduled");
});

test("an agent keeps the caps that it omits", async (t) => {
  const name = await define({ protected: false, budget: "team", maxCost: 2, maxTokens: 3, limits: ["api"] });
  const agent = new Agent("bot", { address: sidecar.address, logger: silent });
  t.after(() => agent.close());
  const { owner, runbookUrl } = await read(name);
  await agent.applyJob(name, { owner, runbookUrl, maxCost: 0, limits: [] });
  await agent.editJob(name, { reset: ["budget"] });
  const { budget, maxCost, maxTokens, limits } = await read(name);
  assert.deepEqual([budget, maxCost, maxTokens, limits], [undefined, undefined, 3, undefined]);
});

test("a new cap keeps spending and other settings", async (t) => {
  const { connection } = connect(t, sidecar.operatorAddress);
  const caps = [BudgetWindow.DAY, BudgetWindow.MONTH].map((window) => ({
    unit: BudgetUnit.USD_MICROS,
    window,
    amount: 2_000_000n,
  }));
  const request = { name: "ann", spec: { caps, zone: "Asia/Tokyo" }, source: "a.yaml", actor: "a", reason: "b" };
  await connection.unary(BudgetService.method.setBudget, request);
  const { occurrence } = await launch(t, "sidecar", (run) => run.spend({ usd: 0.5 }), { budget: "ann" });
  await backend.waitForResult(occurrence);
  await backend.setBudget("ann", { usd: "$4.03/month", tokens: "1.5M/day" });
  const [stored] = (await connection.unary(BudgetService.method.listBudgets, {})).budgets;
  const amounts = stored?.spec?.caps.map((each) => each.amount);
  assert.deepEqual(
    [stored?.source, stored?.spec?.zone, amounts],
    ["a.yaml", "Asia/Tokyo", [2_000_000n, 4_030_000n, 1_500_000n]],
  );
  const { cap, spent, left, resets } = await backend.getBudget("ann");
  assert.deepEqual([cap, spent.usd, left.usd, resets.getUTCHours()], [{ usd: 2, tokens: 1.5e6 }, 0.5, 1.5, 15]);

  await assert.rejects(backend.deleteBudget("ann"), { reason: "BUDGET_IN_USE" });
  await backend.deleteJob(occurrence.job);
  await backend.deleteBudget("ann");
  await assert.rejects(backend.getBudget("ann"), { name: "NotFound", reason: "BUDGET_NOT_FOUND" });
});

test("a malformed cap is rejected", async () => {
  for (const usd of [undefined, 5, "5", "-5/day", "5/week", "5/unspecified", "0.0000001/day", "2B/day"]) {
    await assert.rejects(backend.setBudget("bob", { usd } as never), { name: "InvalidArgument", message: /such as/ });
  }
});

/** Triggers a new job, and returns the agent that may cancel it. */
async function launch(t: TestContext, where: string, handler: Handler, options: ApplyOptions = {}) {
  let agent = backend;
  let name = "task";
  if (where === "sidecar") {
    name = await define(options);
    serveJob(t, sidecar, name, handler);
  } else {
    agent = new Agent("fake", { address: sidecar.address });
    fakeJobs(agent, { task: agent.job(name, { ...JOB, ...options }, handler) });
  }
  const occurrence = await agent.triggerJob(name);
  const reaches = (state: string) => eventually(async () => (await agent.getOccurrence(occurrence)).state === state);
  return { agent, occurrence, reaches };
}

/** Returns a call that ends only with its run's signal, and the runs that have made it. */
function hanging(wrap: typeof step) {
  const runs: Run[] = [];
  const handler = wrap("hang", async (run: Run) => {
    runs.push(run);
    await once(run.signal, "abort");
    run.signal.throwIfAborted();
  });
  return { handler, started: () => eventually(() => runs[0]), runs };
}

for (const where of ["sidecar", "memory"]) {
  test(`cancelling lets only the started effect finish: ${where}`, async (t) => {
    const seen: unknown[] = [];
    const send = effect("send", async (run: Run, item: number) => {
      seen.push(item);
      await eventually(() => !currentRun.getStore()?.context.valid);
      run.signal.throwIfAborted();
    });
    async function handler(run: Run) {
      await send(run, 1);
      seen.push(run.signal.aborted);
      await send(run, 2);
    }
    const { agent, occurrence } = await launch(t, where, handler, { interruptGrace: "5m" });
    await eventually(() => seen.length);
    assert.equal((await agent.cancelOccurrence(occurrence.ref)).state, "running");
    await assert.rejects(agent.waitForResult(occurrence), { name: "OccurrenceCancelled" });
    assert.deepEqual(seen, [1, true]);
  });

  test(`cancelling stops a step at once: ${where}`, async (t) => {
    const { handler, started } = hanging(step);
    const { agent, occurrence, reaches } = await launch(t, where, handler, { interruptGrace: "5m" });
    await started();
    await agent.cancelOccurrence(occurrence);
    await reaches("cancelled");
  });

  test(`an effect beyond the grace period is held: ${where}`, async (t) => {
    const { handler, started, runs } = hanging(effect);
    const { agent, occurrence, reaches } = await launch(t, where, handler, { interruptGrace: "1s" });
    await started();
    await agent.cancelOccurrence(occurrence);
    await assert.rejects(agent.waitForResult(occurrence), { reason: "HELD" });
    if (where === "memory") return;
    await assert.rejects(agent.deleteJob(occurrence.job, { erase: true }), { reason: "JOB_IN_DOUBT" });
    await settle(t, sidecar, occurrence.job, "retry");
    await reaches("cancelled");
    assert.equal(runs.length, 1);
  });

  test(`a waiting occurrence shows progress and cancels: ${where}`, async (t) => {
    const handler = (run: Run) => run.checkpoint({ page: 2 }).then(() => Promise.reject(new NotNow({ after: "5m" })));
    const { agent, occurrence, reaches } = await launch(t, where, handler, { enabled: false });
    await reaches("retrying");
    assert.deepEqual((await agent.getOccurrence(occurrence.ref)).checkpoint, { page: 2 });
    assert.equal((await agent.cancelOccurrence(occurrence)).state, "cancelled");
    for (const call of ["getOccurrence", "cancelOccurrence"] as const) {
      await assert.rejects(agent[call](`${occurrence.job}@1.99`), { reason: "OCCURRENCE_NOT_FOUND" });
    }
  });

  test(`cancelling leaves a finished occurrence: ${where}`, async (t) => {
    const { agent, occurrence, reaches } = await launch(t, where, (run) => run.checkpoint("half"));
    await reaches("succeeded");
    assert.equal((await agent.cancelOccurrence(occurrence)).state, "succeeded");
    assert.equal((await agent.getOccurrence(occurrence)).checkpoint, undefined);
  });
}

test("a kill stops the effect of a cancelled run", async (t) => {
  const { handler, started } = hanging(effect);
  const { occurrence, reaches } = await launch(t, "sidecar", handler, { interruptGrace: "5m" });
  await started();
  await backend.cancelOccurrence(occurrence);
  await sidecar.cli("kill", occurrence.job, "--no-wait", "--reason", "tests");
  await reaches("unknown");
});

test("only the backend decides, cancels and erases", async (t) => {
  const send = effect("send", () => "sent", { approval: true });
  const { occurrence } = await launch(t, "sidecar", () => send());
  const { job } = occurrence;
  const request = await eventually(async () => (await backend.listApprovals(`task:${jobs}:*`))[0]);
  for (const other of ["task:0:*", "task:*:b"]) assert.deepEqual(await backend.listApprovals(other), []);
  await using worker = new Agent("worker", { address: sidecar.address, ...PATIENT });
  const calls = [
    worker.editJob(job, { enabled: false }),
    worker.cancelOccurrence(occurrence),
    worker.deleteJob(job, { erase: true }),
    worker.setBudget("own", { usd: "5/day" }),
  ];
  await Promise.all(calls.map((each) => assert.rejects(each, { name: "PermissionDenied" })));
  await backend.decideApproval(request, { approve: true });
  assert.equal(await backend.waitForResult(occurrence), "sent");
  await backend.deleteJob(job, { erase: true });
  await assert.rejects(backend.getOccurrence(occurrence), { name: "NotFound" });
});
