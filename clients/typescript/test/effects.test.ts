import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import {
  Agent,
  InvalidArgument,
  RecordFailed,
  RecordInProgress,
  RecordMismatch,
  RecordUnknown,
  ResultNotKept,
  Retry,
  type Run,
} from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a", after: 0, retryInitial: "100ms" };
let sidecar: Sidecar;
let released: Sidecar;
let jobs = 0;
before(async () => {
  [sidecar, released] = await Promise.all([startSidecar(), startSidecar({ feature_level_max: 2 })]);
});
after(() => Promise.all([sidecar.stop(), released.stop()]));

function newAgent(t: TestContext, { address } = sidecar) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const agent = new Agent("tests", { address, ...PATIENT, logger: { info: write, warn: write, error: write } });
  t.after(() => agent.close());
  return { agent, lines };
}

/** Serves one occurrence, and returns when its handler has returned. Any error but `Retry` fails the test. */
async function serve(t: TestContext, handler: (run: Run) => Promise<void>, at = sidecar) {
  const { agent, lines } = newAgent(t, at);
  const name = `job-${++jobs}`;
  await agent.applyJob(name, { ...JOB, removeWhenOver: false });
  await new Promise<void>((done, fail) => {
    agent.job(name, (run: Run) =>
      handler(run).then(done, (error) => (error instanceof Retry ? Promise.reject(error) : fail(error))),
    );
    agent.run({ handleSignals: false }).catch(fail);
  });
  return { agent, lines, name };
}

const timeOut = () => Promise.reject(new DOMException("no answer", "TimeoutError"));

for (const level of [3, 2]) {
  test(`a later attempt gets the same results without the calls, at feature level ${level}`, async (t) => {
    const values = [
      undefined,
      null,
      "text",
      { at: new Date(5), id: 2n ** 63n, file: Buffer.of(1), seen: new Set([1]) },
    ];
    let calls = 0;
    const work = (index: number) => ++calls && values[index];
    const handler = async (run: Run) => {
      const twice = [...values.keys(), ...values.keys()];
      assert.deepEqual(await Promise.all(twice.map((index) => run.step("s", index, work))), [...values, ...values]);
      assert.deepEqual(await Promise.all(twice.map((index) => run.once("e", index, work))), [...values, ...values]);
      if (run.attempt === 1) throw new Retry();
    };
    await serve(t, handler, level === 3 ? sidecar : released);
    assert.equal(calls, 2 * values.length);
  });

  test(`an effect in doubt is not repeated, at feature level ${level}`, async (t) => {
    const handler = async (run: Run) => {
      await assert.rejects(run.once("email", "ann", timeOut), { name: "TimeoutError" });
      await assert.rejects(run.once("email", "ann", assert.fail), RecordUnknown);
    };
    const { agent, name } = await serve(t, handler, level === 3 ? sidecar : released);
    if (level === 3) await eventually(async () => (await agent.occurrences(name).next()).value?.held);
  });
}

test("a result that cannot be stored reaches its first caller, and is never replaced by another", async (t) => {
  const { lines } = await serve(t, async (run) => {
    const client = new URL("http://localhost");
    assert.equal(await run.step("s", 1, () => client), client);
    assert.equal(await run.step("s", 1, () => "again"), "again");
    assert.equal(await run.once("e", 1, () => client), client);
    await assert.rejects(run.once("e", 1, timeOut), ResultNotKept);
    const post = () => new Response("body", { status: 201 });
    assert.equal(await (await run.once("post", 1, post)).text(), "body");
    const replayed = await run.once("post", 1, post);
    assert.equal(replayed.status, 201);
    await assert.rejects(replayed.text(), /was not stored/);
  });
  assert.equal(lines.filter((line) => line.includes("not plain data (URL)")).length, 2);
});

test("an error is not stored, and inDoubt decides about a further try", async (t) => {
  await serve(t, async (run) => {
    const reject = () => Promise.reject(new RangeError());
    for (const call of [run.step.bind(run), run.once.bind(run)]) {
      await assert.rejects(call("a", 1, reject), RangeError);
      assert.equal(await call("a", 1, () => 2), 2);
    }
    await assert.rejects(run.once("b", 1, timeOut, { inDoubt: "repeat" }), DOMException);
    assert.equal(await run.once("b", 1, () => 2, { inDoubt: "repeat" }), 2);
    await assert.rejects(run.once("c", 1, timeOut, { inDoubt: () => assert.fail() }), DOMException);
    await assert.rejects(run.once("c", 1, timeOut, { inDoubt: reject }), RangeError);
    await assert.rejects(run.once("c", 1, timeOut, { inDoubt: () => undefined }), DOMException);
    assert.equal(await run.once<number, number>("c", 1, timeOut, { inDoubt: () => 0 }), 0);
    assert.equal(await run.once("c", 1, timeOut), 0);
  });
});

test("mistakes are refused before the function is called", async (t) => {
  await serve(t, async (run) => {
    await run.step("draft", undefined, () => "ann");
    await assert.rejects(run.step("draft", undefined, timeOut), /called again with another function/);
    await assert.rejects(run.step("", 1, timeOut), InvalidArgument);
    await assert.rejects(run.once("e", 1, timeOut() as never), /Pass it without calling it/);
    await assert.rejects(run.once("e", { run }, timeOut), /input\.run .* pass \{ key \}/);
    const wrong = [{ keys: "a" }, { key: 1 }, { inDoubt: "raise" }, { otherErrors: "in_doubt" }, null];
    for (const options of [...wrong, { inDoubt: "repeat", otherErrors: "inDoubt" }]) {
      await assert.rejects(run.once("e", 1, timeOut, options as never), InvalidArgument);
    }
  });
});

test("an idempotent function takes effect once for all agents, and closing waits for it", async (t) => {
  const first = newAgent(t).agent;
  const second = newAgent(t).agent;
  type Order = { id: string; cents: number };
  const key = (order: Order) => order.id;
  const unused = (_: Order) => timeOut();
  let finish: ((receipt: string) => void) | undefined;
  const slow = (_: Order) => new Promise<string>((done) => (finish = done));
  const charged = first.idempotent(slow, { key })({ id: "o1", cents: 5 });
  await eventually(() => finish);
  const closed = first.close();
  await assert.rejects(second.idempotent(unused, { key })({ id: "o1", cents: 5 }), RecordInProgress);
  const patient = second.idempotent(unused, { key, wait: "60s" });
  const waiting = patient({ cents: 5, id: "o1" });
  finish?.("receipt");
  assert.deepEqual(await Promise.all([charged, waiting, closed]), ["receipt", "receipt", undefined]);
  await assert.rejects(patient({ id: "o1", cents: 6 }), RecordMismatch);
});

test("the options of an idempotent function decide what an error leaves behind", async (t) => {
  const { agent } = newAgent(t);
  const cases = [
    [{}, DOMException],
    [{ onOwnerLoss: "unknown" }, RecordUnknown],
    [{ isFinal: () => true }, RecordFailed],
  ] as const;
  for (const [options, later] of cases) {
    const call = agent.idempotent(timeOut, { key: () => later.name, retention: "1h", ...options });
    await assert.rejects(call(), DOMException);
    await assert.rejects(call(), later);
  }
  assert.throws(() => agent.idempotent(timeOut, {} as never), /key is missing/);
  await assert.rejects(agent.idempotent(timeOut, { key: () => undefined as never })(), InvalidArgument);
});

test("a failed run is reported only after the idempotent calls that it has left running", async (t) => {
  const { agent } = newAgent(t);
  const events = [] as string[];
  await agent.applyJob("leaving", { ...JOB, removeWhenOver: false });
  agent.job("leaving", (run) => {
    events.push(`attempt ${run.attempt}`);
    if (run.attempt > 1) return;
    return new Promise((_, fail) => {
      const charge = async () => {
        fail(new Retry());
        // These round trips give a premature report the time to end the run.
        for (let round = 0; round < 5; round++) await agent.applyJob("unrelated", { ...JOB, after: "1h" });
        events.push(run.valid ? "charged" : "charged after the run");
      };
      agent
        .idempotent(charge, { key: () => "left running" })()
        .catch(fail);
    });
  });
  const served = agent.run({ handleSignals: false });
  await eventually(() => events.length === 3);
  await Promise.all([agent.close(), served]);
  assert.deepEqual(events, ["attempt 1", "charged", "attempt 2"]);
});
