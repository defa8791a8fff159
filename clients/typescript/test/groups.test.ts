/** Groups of triggers, with `fakeJobs` and with a sidecar. */

import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { silent } from "../src/base/log.js";
import { Agent, effect, type Handler, NotNow, type Occurrence, Permanent, Retry } from "../src/index.js";
import { fakeJobs, runHandler } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { serveJob } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a", attemptsMax: 1 };
const refund = effect("refund", () => assert.fail("nobody has approved the refund"), { approval: true });
let sidecar: Sidecar;
let jobs = 0;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const throwing = (error: unknown) => () => {
  throw error;
};

/** Serves a job whose event "a1" is the first of group "a". Group "_" stands for none. */
async function open(t: TestContext, where: string, scripts: Record<string, Handler>) {
  const address = where === "fake" ? `unix:${sidecar.directory}/absent.sock` : sidecar.operatorAddress;
  const agent = new Agent("backend", { address, logger: silent, ...PATIENT });
  t.after(() => agent.close());
  const job = `support-${++jobs}`;
  const started: string[] = [];
  const handler: Handler = (run) => {
    const event = String(run.payload ?? run.group);
    assert.equal(run.group || "_", event[0]);
    started.push(event);
    return scripts[event]?.(run);
  };
  if (where === "fake") fakeJobs(agent, { [job]: handler });
  else serveJob(t, sidecar, job, handler, {}, { slots: 8 });
  await agent.applyJob(job, JOB);

  const events = new Map<string, Occurrence>();
  const of = (event: string) => events.get(event) as Occurrence;
  const send = async (names: string) => {
    for (const key of names.split(" ")) {
      events.set(key, await agent.triggerJob(job, { key, payload: key, group: key[0] === "_" ? undefined : key[0] }));
    }
  };
  const finish = async (event: string) => {
    await agent.waitForResult(of(event));
    return started.filter((each) => each[0] === event[0]).join(" ");
  };
  const states = async (names: string) => {
    const found = await Promise.all(names.split(" ").map((each) => agent.getOccurrence(of(each))));
    return found.map(({ state, held }) => (held ? `${state}+held` : state)).join(" ");
  };
  return { agent, job, of, send, finish, states };
}

function gate() {
  let open = (_?: unknown) => {};
  const opened = new Promise((resolve) => (open = resolve));
  return { open, wait: () => opened };
}

const FAILURES: Record<string, [Handler, string]> = {
  "the last attempt": [throwing(new Error("the model is down")), "the model is down"],
  "an invalid argument": [() => new Retry({ after: "soon" as never }), "soon"],
  "unfinished work": [() => (function* () {})(), "generator"],
  "an error beside a decision": [throwing(new AggregateError([new Permanent("spam"), new TypeError("typo")])), "spam"],
};

for (const where of ["fake", "real"]) {
  test(`${where}: groups run in order, beside each other and the plain queue`, async (t) => {
    const { open: release, wait } = gate();
    const { agent, job, of, send, finish, states } = await open(t, where, { a1: wait, _1: wait });
    await send("a1 a2 a3 _1 _2 b1 b2");
    assert.equal(await finish("b2"), "b1 b2");
    assert.equal(await states("a1 a2 _1 _2"), "running pending running pending");
    release();
    assert.deepEqual([await finish("a3"), await finish("_2")], ["a1 a2 a3", "_1 _2"]);
    const listed = [];
    for await (const each of agent.occurrences(job, { group: "b" })) listed.push([each.group, each.ref]);
    assert.deepEqual(listed, [
      ["b", of("b2").ref],
      ["b", of("b1").ref],
    ]);
  });

  test(`${where}: a deferral delays only its group`, async (t) => {
    const { send, finish, states } = await open(t, where, { a1: throwing(new NotNow({ after: "1d" })) });
    await send("a1 a2");
    await eventually(async () => (await states("a1")) === "retrying");
    await send("b1 _1");
    assert.deepEqual([await finish("b1"), await finish("_1"), await states("a2")], ["b1", "_1", "pending"]);
  });

  for (const [what, [a1, error]] of Object.entries(FAILURES)) {
    test(`${where}: ${what} stops only its group`, async (t) => {
      const { agent, of, send, finish, states } = await open(t, where, { a1 });
      await send("a1 a2");
      const message = new RegExp(`${error}.*Its group "a" is stopped`, "s");
      await assert.rejects(finish("a1"), { name: "OccurrenceFailed", reason: "HELD", message });
      assert.equal(await finish("a1").catch((failure) => failure.facts.group), "a");
      await send("b1");
      await finish("b1");
      assert.equal(await states("a1 a2"), "failed+held pending");
      await agent.cancelOccurrence(of("a1"));
      assert.equal(await finish("a2"), "a1 a2");
    });
  }

  test(`${where}: a group passes its handler's Permanent and a person's rejection`, async (t) => {
    const scripts = { a1: throwing(new Permanent("spam")), a2: () => refund() };
    const { agent, job, send, finish, states } = await open(t, where, scripts);
    await send("a1 a2 a3");
    const request = await eventually(async () => (await agent.listApprovals(job))[0]);
    assert.equal(await states("a3"), "pending");
    await agent.decideApproval(request, { approve: false, reason: "too much" });
    assert.equal(await finish("a3"), "a1 a2 a2 a3");
    assert.equal(await states("a1 a2"), "failed failed");
  });

  test(`${where}: bare triggers share the last waiting occurrence`, async (t) => {
    const { open: release, wait } = gate();
    const { agent, job, send } = await open(t, where, { a1: wait });
    await send("a1");
    const trigger = async (options = {}) => (await agent.triggerJob(job, { group: "a", ...options })).ref;
    const first = await trigger();
    assert.equal(await trigger(), first);
    const refs = new Set([first]);
    for (const each of [{ group: "b" }, { key: "k" }, {}, { payload: "a2" }]) refs.add(await trigger(each));
    assert.equal(refs.size, 5);
    release();
  });

  test(`${where}: an invalid group triggers nothing`, async (t) => {
    const { agent, job } = await open(t, where, {});
    for (const group of ["", 7, null, "a\0", "é".repeat(129)] as string[]) {
      const rejection = { name: "InvalidArgument", message: /or omit it|258 bytes.*a hash/ };
      await assert.rejects(agent.triggerJob(job, { group }), rejection);
      await assert.rejects(agent.occurrences(job, { group }).next(), rejection);
    }
    assert.equal((await agent.occurrences(job).next()).done, true);
  });
}

test("a pause queues keys and groups, and a retry keeps the order", async (t) => {
  const a1: Handler = (run) => assert.equal(run.attempt, 2);
  const { agent, job, send, finish } = await open(t, "real", { a1 });
  await sidecar.cli("pause", job, "--reason", "maintenance");
  await send("a1 a2 _1");
  await assert.rejects(agent.triggerJob(job, { payload: "_2" }), { name: "SwitchedOff" });
  await sidecar.cli("resume", job, "--reason", "done");
  await assert.rejects(finish("a1"), { reason: "HELD" });
  await agent.retryJob(job);
  assert.deepEqual([await finish("a2"), await finish("_1")], ["a1 a1 a2", "_1"]);
});

test("a payload that fails the schema stops its group in a job without applyJob", async (t) => {
  const agent = new Agent("backend", { address: `unix:${sidecar.directory}/absent.sock`, logger: silent });
  t.after(() => agent.close());
  const validate = (value: unknown) => (value === "bad" ? { issues: [{ message: "is bad" }] } : { value });
  const schema = { "~standard": { version: 1 as const, vendor: "tests", validate } };
  fakeJobs(agent, { support: agent.job("support", { ...JOB, schema }, () => "done") });
  const bad = await agent.triggerJob("support", { payload: "bad", group: "a" });
  const next = await agent.triggerJob("support", { payload: "good", group: "a" });
  await assert.rejects(agent.waitForResult(bad), { name: "OccurrenceFailed", reason: "HELD" });
  assert.equal((await agent.getOccurrence(next)).state, "pending");
  await agent.cancelOccurrence(bad);
  assert.equal(await agent.waitForResult(next), "done");
});

test("runHandler passes its group", async () => {
  assert.deepEqual((await runHandler((run) => [run.group, run.mayOverlap], { group: "a" })).result, ["a", true]);
});
