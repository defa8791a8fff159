/** Functions that take effect once per key, inside and outside a run. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomBytes, randomUUID } from "node:crypto";
import { once } from "node:events";
import { after, before, describe, type TestContext, test } from "node:test";
import { fingerprint } from "../src/base/codec/keys.js";
import { BeginOutcome } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { silent } from "../src/base/log.js";
import {
  Agent,
  data,
  type IdempotentOptions,
  InvalidArgument,
  NotNow,
  RecordFailed,
  RecordInProgress,
  RecordMismatch,
  RecordUnknown,
  Retry,
  type Run,
  resource,
} from "../src/index.js";
import { currentRun } from "../src/jobs/current.js";
import { replay } from "../src/session/records/records.js";
import { connect, PATIENT } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { type Answer, JOB, serveJob, settle, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

type Options = Omit<IdempotentOptions<[]>, "key">;

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function newAgent(t: TestContext, name = "tests"): Agent {
  const agent = new Agent(name, { address: sidecar.address, ...PATIENT, logger: silent });
  t.after(() => agent.close());
  return agent;
}

const timeOut = () => Promise.reject(new DOMException("no answer", "TimeoutError"));

test("a doubt that an older cluster stored as a failure stays one", async (t) => {
  const session = await connect(t, sidecar.address).connection.session();
  const key = randomUUID();
  const { record } = await session.call("beginRecord", { key });
  await session.call("failRecord", { key, attempt: record?.attempt, error: "interrupted (TimeoutError)" });
  const stored = await session.call("beginRecord", { key });
  assert.equal(stored.outcome, BeginOutcome.FAILED);
  assert.throws(() => replay(key, stored), RecordUnknown);
});

test("an idempotent function takes effect once for all agents, and closing waits for it", async (t) => {
  const first = newAgent(t);
  const second = newAgent(t);
  type Order = { id: string; cents: number };
  const key = (order: Order) => order.id;
  let finish: ((receipt: string) => void) | undefined;
  const slow = resource((_: Order) => new Promise<string>((done) => (finish = done)));
  const charged = first.idempotent(slow, { key })({ id: "o1", cents: 5 });
  await eventually(() => finish);
  const closed = first.close();
  await assert.rejects(second.idempotent(slow, { key })({ id: "o1", cents: 5 }), RecordInProgress);
  const patient = second.idempotent(slow, { key, wait: "60s" });
  const waiting = patient({ cents: 5, id: "o1" });
  finish?.("receipt");
  assert.deepEqual(await Promise.all([charged, waiting, closed]), ["receipt", "receipt", undefined]);
  await assert.rejects(patient({ id: "o1", cents: 6 }), RecordMismatch);
});

test("a key answers no other function, named or not", async (t) => {
  const agent = newAgent(t);
  const charge = async (_order: number) => "charged";
  const refund = async (_order: number) => "refunded";
  for (const [first, second] of [
    [charge, refund],
    [{ handle: async () => "charged" }.handle, { handle: async () => "refunded" }.handle],
    [{ handle: async () => "charged" }.handle.bind(null), { handle: async () => "refunded" }.handle.bind(null)],
    [async () => "charged", async () => "refunded"],
  ] as const) {
    const id = randomUUID();
    const key = (_order: number) => id;
    assert.equal(await agent.idempotent(first, { key })(7), "charged");
    await assert.rejects(agent.idempotent(second, { key })(7), { name: "RecordMismatch", message: /another function/ });
    assert.equal(await agent.idempotent(second, { key, payload: (order) => [order] })(7), "charged");
  }
});

test("a key answers no other object, but its resources may differ", async (t) => {
  const agent = newAgent(t);
  for (const other of [{ customer: "bob" }, { _amount: 50 }, { rate: 0.5 }, { apiKey: "hunter2" }]) {
    const id = randomUUID();
    @data
    class Shop {
      client: AbortController | null = null;
      customer = "ann";
      _amount = 20;
      rate = 0.25;
      apiKey = "hunter1";
      charge = agent.idempotent(
        async (_order: number) => {
          this.client ??= new AbortController();
          return `refunded ${this._amount}`;
        },
        { key: () => id },
      );
    }
    const ann = new Shop();
    for (const shop of [ann, ann, new Shop()]) assert.equal(await shop.charge(7), "refunded 20");
    const message = new RegExp(
      `key "${id}" was used before with another value of this.${Object.keys(other)}\\. .*payload`,
    );
    await assert.rejects(Object.assign(new Shop(), other as object).charge(7), { name: "RecordMismatch", message });
  }
});

test("a mismatch names the function and the field, but no value", async (t) => {
  const handle = async (_event: { id: string; sentAt: string }) => "handled";
  const receive = newAgent(t).idempotent(handle, { key: (event) => event.id });
  await receive({ id: "evt_1", sentAt: "10:00" });
  const { message } = await receive({ id: "evt_1", sentAt: "10:01" }).then(assert.fail, (error) => error);
  assert.match(message, /function "handle" was not called.*"evt_1".*another value of sentAt\. .*\{ payload \}/);
  assert.doesNotMatch(message, /10:0/);
});

test("a new payload still matches the keys from before it", async (t) => {
  const [agent, key] = [newAgent(t), () => t.name];
  const hook = (_event: { order: number; at: unknown }) => randomUUID();
  const plain = agent.idempotent(hook, { key });
  const stated = agent.idempotent(hook, { key, payload: ({ order }) => ({ order }) });
  const result = await plain({ order: 7, at: 1 });
  await assert.rejects(plain({ order: 7, at: 2 }), /pass \{ payload \}.*keys stored from then on/);
  assert.equal(await stated({ order: 7, at: 1 }), result);
  const expected = { name: "RecordMismatch", message: /prefix\. A new or changed payload applies only/ };
  for (const other of [{ at: 2 }, { order: 8 }, { at: new WeakMap() }]) {
    await assert.rejects(stated({ order: 7, at: 1, ...other }), expected);
  }
});

test("a stated payload is not taken for the arguments", async (t) => {
  const agent = newAgent(t);
  const pay = (_order: { usd: number }) => "paid";
  const atRate = (rate: number) =>
    agent.idempotent(pay, { key: () => t.name, payload: (it) => ({ usd: it.usd * rate }) });
  await atRate(1)({ usd: 20 });
  await assert.rejects(atRate(2)({ usd: 20 }), RecordMismatch);
});

test("a key answers no call that has captured other data", async (t) => {
  const agent = newAgent(t);
  const refund = (amount: number) => agent.idempotent(() => `refunded ${amount}`, { key: () => t.name })();
  assert.deepEqual([await refund(20), await refund(20)], ["refunded 20", "refunded 20"]);
  await assert.rejects(refund(50), { name: "RecordMismatch", message: /another value of amount\./ });
});

test("an unmarked object is rejected, unless payload leaves it out", async (t) => {
  const [agent, crm] = [newAgent(t), new (class Crm {})()];
  const sync = (_crm: object) => "synced";
  await assert.rejects(agent.idempotent(sync, { key: () => t.name })(crm), /_crm \(Crm\).*data\(Crm\).*\{ payload \}/);
  assert.equal(await agent.idempotent(sync, { key: () => t.name, payload: () => 7 })(crm), "synced");
});

test("another service gets no result, but a deploy and a shared library do", async (t) => {
  const key = () => t.name;
  const program = `
    const { Agent } = require(${JSON.stringify(require.resolve("../src/index.js"))});
    const agent = new Agent("billing", { address: "${sidecar.address}", timeout: "60s" });
    agent.idempotent(function handle(id) { return "billed"; }, { key: () => "${key()}" })(7).then(() => agent.close());`;
  assert.deepEqual(await once(spawn(process.execPath, ["-e", program]), "exit"), [0, null]);
  const handle = (_id: number) => "synced";
  const crm = newAgent(t, "crm");
  await assert.rejects(
    crm.idempotent(handle, { key })(7),
    /other code of the agent "billing", and this is the agent "crm"/,
  );
  assert.equal(await crm.idempotent(handle, { key, payload: (id) => [id] })(7), "billed");
  assert.equal(await newAgent(t, "billing").idempotent(handle, { key })(7), "billed");
  const library = new Function('return function handle(id) { return "billed"; }')();
  assert.equal(await crm.idempotent<[number], string>(library, { key })(7), "billed");
});

test("a record of release 0.9.0, or of an edited function, still answers", async (t) => {
  const session = await connect(t, sidecar.address).connection.session();
  const payloadHash = fingerprint([7]);
  const edited = Buffer.concat([
    payloadHash,
    Buffer.from("tenure:1"),
    Buffer.alloc(8),
    randomBytes(8),
    Buffer.alloc(8),
  ]);
  for (const stored of [payloadHash, edited]) {
    const key = randomUUID();
    const { record } = await session.call("beginRecord", { key, fingerprint: stored });
    await session.call("completeRecord", { key, attempt: record?.attempt, result: Buffer.from('"earlier"') });
    const charge = newAgent(t).idempotent(async (_order: number) => "charged", { key: () => key });
    assert.equal(await charge(7), "earlier");
    await assert.rejects(charge(8), RecordMismatch);
  }
});

test("the options of an idempotent function decide what an error leaves behind", async (t) => {
  const agent = newAgent(t);
  const cases = [
    [{}, RecordUnknown],
    [{ onOwnerLoss: "retry" }, DOMException],
    [{ isFinal: () => true }, RecordFailed],
  ] as const;
  for (const [options, later] of cases) {
    const call = agent.idempotent(timeOut, { key: () => later.name, retention: "1h", ...options });
    await assert.rejects(call(), DOMException);
    await assert.rejects(call(), later);
  }
  assert.throws(() => agent.idempotent(timeOut, {} as never), /key is missing/);
  for (const wrong of [{ otherErrors: "in_doubt" }, { onOwnerLoss: "retry", otherErrors: "inDoubt" }]) {
    assert.throws(() => agent.idempotent(timeOut, { key: () => "a", ...wrong } as never), InvalidArgument);
  }
  await assert.rejects(agent.idempotent(timeOut, { key: () => undefined as never })(), InvalidArgument);
});

test("a failed run is reported only after the idempotent calls that it has left running", async (t) => {
  const agent = newAgent(t);
  const events = [] as string[];
  await agent.applyJob("leaving", { ...JOB, after: 0, removeWhenOver: false });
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

const ERRORS: [string, Answer, Options, string][] = [
  ["a lost reply is in doubt", "reset", { oneWrite: true }, "RecordUnknown"],
  ["a 429 is in doubt", 429, {}, "RecordUnknown"],
  ["oneWrite frees the key after a 429", 429, { oneWrite: true }, "sent a"],
  ["onOwnerLoss wins", "reset", { onOwnerLoss: "retry" }, "sent a"],
  ["otherErrors wins", 429, { otherErrors: "notDone" }, "sent a"],
  ["classify wins", 502, { classify: () => "notDone" }, "sent a"],
  ["classify can leave it to the built-in rules", 429, { classify: () => undefined }, "RecordUnknown"],
  ["isFinal wins", 403, { isFinal: () => true }, "RecordFailed"],
];
for (const [name, answer, options, expected] of ERRORS) {
  test(name, async (t) => {
    const { send } = await startMailServer(t, { a: [answer] });
    const mail = newAgent(t).idempotent(() => send("a"), { ...options, key: () => name });
    await assert.rejects(mail());
    assert.equal(await mail().catch((error) => error.name), expected);
  });
}

test("a bug after a write leaves the key in doubt", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const mail = newAgent(t).idempotent(() => send("a").then(() => assert.fail()), { key: () => "bug" });
  await assert.rejects(mail(), assert.AssertionError);
  await assert.rejects(mail(), RecordUnknown);
  assert.deepEqual(accepted, ["a"]);
});

/** Each case has what two calls return or throw. */
const RESPONSES: [Answer, Options, unknown[]][] = [
  [429, {}, ["ResponseError", "RecordUnknown"]],
  [429, { otherErrors: "notDone" }, [429, 200]],
  [404, { otherErrors: "notDone" }, [404, 200]],
  ["503+", { otherErrors: "notDone" }, [503, 200]],
  [503, { otherErrors: "notDone" }, [503, "RecordUnknown"]],
  [500, { otherErrors: "notDone" }, [500, "RecordUnknown"]],
  [404, { onOwnerLoss: "retry" }, [404, 200]],
  [500, { onOwnerLoss: "retry" }, [500, 200]],
];
for (const [answer, options, expected] of RESPONSES) {
  test(`a returned ${answer} is not stored as done with ${JSON.stringify(options)}`, async (t) => {
    const { post } = await startMailServer(t, { a: [answer] });
    const mail = newAgent(t).idempotent(() => post("a"), { ...options, key: () => t.name });
    const call = () =>
      mail().then(
        ({ status }) => status,
        (error) => error.name,
      );
    assert.deepEqual([await call(), await call()], expected);
  });
}

test("a function that may repeat keeps its own result of a rejection", async (t) => {
  const { accepted, post } = await startMailServer(t, { a: [402] });
  const pay = async () => ((await post("a")).ok ? "paid" : "declined");
  const charge = newAgent(t).idempotent(pay, { key: () => "declined", onOwnerLoss: "retry" });
  assert.deepEqual([await charge(), await charge(), accepted], ["declined", "declined", []]);
});

for (const [options, expected, received] of [
  [{}, "RecordUnknown", ["a"]],
  [{ onOwnerLoss: "retry" }, "sent a", ["a", "a"]],
] as const) {
  test(`a call after a lost owner gets ${expected} with ${JSON.stringify(options)}`, async (t) => {
    const { accepted, url, send } = await startMailServer(t);
    const key = randomUUID();
    const program = `
      const { Agent } = require(${JSON.stringify(require.resolve("../src/index.js"))});
      const agent = new Agent("tests", { address: "${sidecar.address}", ttl: "5s", timeout: "60s" });
      const send = () => fetch("${url}", { method: "POST", body: "a" }).then(() => process.kill(process.pid, "SIGKILL"));
      agent.idempotent(send, { key: () => "${key}", ...${JSON.stringify(options)} })();`;
    assert.deepEqual(await once(spawn(process.execPath, ["-e", program]), "exit"), [null, "SIGKILL"]);
    const again = newAgent(t).idempotent(
      resource(() => send("a")),
      { ...options, key: () => key, wait: "60s" },
    );
    assert.deepEqual([await again().catch((error) => error.name), accepted], [expected, received]);
  });
}

describe("a key of a run", { concurrency: 4 }, () => {
  type Send = (to: string) => Promise<string>;
  type Body = (run: Run, mail: Send, email: Send) => Promise<unknown>;

  /** `mail` is idempotent with a key of the run, and `email` is an effect. The first attempt fails at its end. */
  async function start(t: TestContext, body: Body, plan: Record<string, Answer[]> = {}, options: Options = {}) {
    const { accepted, send } = await startMailServer(t, plan);
    const job = serveJob(t, sidecar, randomUUID(), async (run) => {
      Object.assign(currentRun.getStore()?.context.connection ?? assert.fail(), { quietMs: 100 });
      const mail = job.agent.idempotent(resource(send), { ...options, key: (to) => run.key(to) });
      await body(run, mail, effect("email", send));
      if (run.attempt === 1) throw new Retry();
    });
    await job.agent.applyJob(job.name, JOB);
    await job.agent.triggerJob(job.name);
    return { ...job, accepted };
  }

  const CORRECT: Record<string, Body> = {
    "before a new key": (run, mail) => mail("ann").then(() => (run.attempt > 1 ? mail("bob") : "")),
    "before a new effect": (run, mail, email) => mail("ann").then(() => (run.attempt > 1 ? email("bob") : "")),
    "inside a replayed step": (run, mail) =>
      step("notify", mail)("ann").then(() => (run.attempt > 1 ? mail("bob") : "")),
    "beside a new key": (run, mail) => Promise.all((run.attempt > 1 ? ["bob", "ann"] : ["ann"]).map((to) => mail(to))),
  };
  for (const [name, body] of Object.entries(CORRECT)) {
    test(`is reached ${name}`, async (t) => {
      const job = await start(t, body);
      assert.deepEqual([(await job.ended()).state, job.accepted], ["succeeded", ["ann", "bob"]]);
    });
  }

  const CHANGED: Record<string, [Body, string[]]> = {
    "another key": [(run, mail) => mail(run.attempt === 1 ? "ann" : "bob"), ["ann", "bob"]],
    "an effect": [(run, mail, email) => (run.attempt === 1 ? mail("ann") : email("bob")), ["ann", "bob"]],
  };
  for (const [name, [body, received]] of Object.entries(CHANGED)) {
    test(`is not replaced by ${name} without an answer`, async (t) => {
      const job = await start(t, body, {}, { onOwnerLoss: "retry" });
      assert.deepEqual([(await job.ended()).held, job.accepted], [true, ["ann"]]);
      await settle(t, sidecar, job.name, "new-path");
      assert.deepEqual([(await job.ended()).state, job.accepted], ["succeeded", received]);
    });
  }

  test("gets the result of the effect that it is settled as", async (t) => {
    const job = await start(t, async (run, mail, email) => {
      assert.equal(await (run.attempt === 1 ? email : mail)("ann"), "sent ann");
    });
    assert.ok((await job.ended()).held);
    await settle(t, sidecar, job.name, "completed");
    assert.deepEqual([(await job.ended()).state, job.accepted], ["succeeded", ["ann"]]);
  });

  test("keeps the error for which it is a fallback", async (t) => {
    const ask = step("ask", (run: Run) => assert.notEqual(run.attempt, 1));
    const job = await start(t, (run, mail, email) =>
      ask(run).then(
        () => email("bob"),
        () => mail("ann"),
      ),
    );
    assert.deepEqual([(await job.ended()).state, job.accepted], ["succeeded", ["ann"]]);
  });

  test("starts no fallback for an earlier attempt's doubt", async (t) => {
    const body: Body = (run, mail) =>
      mail("ann").catch(() => (run.attempt === 1 ? Promise.reject(new NotNow({ after: 1 })) : mail("bob")));
    const job = await start(t, body, { ann: ["reset"] });
    const { held, attempt } = await job.ended();
    assert.deepEqual([held, attempt, job.accepted], [true, 2, ["ann"]]);
  });
});

for (const options of [{}, { oneWrite: true }, { onOwnerLoss: "retry" }] as Options[]) {
  test(`a route's own error status is returned, and is no success with ${JSON.stringify(options)}`, async (t) => {
    const route = newAgent(t).idempotent((status: number) => Response.json({}, { status }), {
      ...options,
      key: (status) => `${t.name}/${status}`,
      payload: () => "",
    });
    for (const status of [400, 429, 500, 503]) {
      const first = await route(status);
      assert.equal(first.status, status);
      if (!options.onOwnerLoss) await assert.rejects(route(status), RecordUnknown);
    }
  });
}

test("a route that may repeat runs again after its error status", async (t) => {
  const route = newAgent(t).idempotent((status: number) => new Response("a", { status }), {
    key: () => t.name,
    payload: () => "",
    onOwnerLoss: "retry",
  });
  const statuses = [];
  for (const status of [500, 404, 201, 200]) statuses.push((await route(status)).status);
  assert.deepEqual(statuses, [500, 404, 201, 201]);
});

test("a duplicate gets the route's status, headers and body", async (t) => {
  const cookies = [
    ["set-cookie", "a=1"],
    ["set-cookie", "b=2"],
  ];
  const answers = [
    () => new Response(new Uint8Array([255, 0]), { status: 201, headers: cookies }),
    () => Response.json({ chance: Math.random() }),
    () => new Response(null, { status: 204, headers: cookies }),
    () => Response.redirect("https://shop.example/thanks", 307),
  ];
  const agent = newAgent(t);
  for (const [at, answer] of answers.entries()) {
    const route = agent.idempotent(answer, { key: () => `${t.name}/${at}`, payload: () => "" });
    const read = async (response: Response) => [response.status, [...response.headers], await response.arrayBuffer()];
    assert.deepEqual(await read(await route()), await read(await route()));
  }
});

test("a route's endless stream reaches its first caller, and is not kept", async (t) => {
  const sources = [
    { start: (body: ReadableStreamDefaultController) => body.enqueue(new Uint8Array(7)) },
    { pull: (body: ReadableStreamDefaultController) => body.enqueue(new Uint8Array(65_536)) },
  ];
  const agent = newAgent(t);
  for (const [at, source] of sources.entries()) {
    const options = { key: () => `${t.name}/${at}`, payload: () => "" };
    const route = agent.idempotent(() => new Response(new ReadableStream(source)), options);
    const reader = (await route()).body?.getReader();
    assert.ok((await reader?.read())?.value.length);
    await reader?.cancel();
    await assert.rejects(route(), { name: "ResultNotKept", message: /a stream/ });
  }
});
