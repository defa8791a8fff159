import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText } from "ai";
import {
  data,
  type Handler,
  InvalidArgument,
  NotDone,
  NotNow,
  RecordUnknown,
  ResultNotKept,
  Retry,
  type Run,
} from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { effect, step } from "./support/definitions.js";
import { startModelServer } from "./support/models.js";
import { type Answer, JOB, outcome, serveJob, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const CUSTOMERS = ["ann", "bob", "eve"];
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

type Post = (body: string) => Promise<Response>;

/** The ways in which a function can pass on the answer to its request. */
const SENDERS: Record<string, (post: Post, to: string) => Promise<unknown>> = {
  "a returned Response": (post, to) => post(to),
  "a thrown error": async (post, to) => assert.ok((await post(to)).ok),
  "a result as of axios": async (post, to) => ({ status: (await post(to)).status, headers: {}, data: "" }),
  "a result as of Resend": async (post, to) => {
    const response = await post(to).catch(() => undefined);
    return response?.ok ? { data: { id: "m1" }, error: null } : { data: null, error: { statusCode: response?.status } };
  },
};

describe("an effect's answer", { concurrency: 4 }, () => {
  for (const [name, sender] of Object.entries(SENDERS)) {
    for (const answer of [429, "503+", 503, 504, "reset"] satisfies Answer[]) {
      const rejected = answer === 429 || answer === "503+";
      test(`${answer} in ${name} is ${rejected ? "retried" : "held"}`, async (t) => {
        const { accepted, post } = await startMailServer(t, { bob: [answer] });
        const send = effect("email", (to: string) => sender(post, to), { oneWrite: true });
        const state = await outcome(t, sidecar, async () => {
          for (const to of CUSTOMERS) await send(to);
        });
        assert.deepEqual([state, accepted], rejected ? ["succeeded", CUSTOMERS] : ["held", ["ann", "bob"]]);
      });
    }
  }

  const UNPROVEN: Record<string, (post: Post, accepted: string[]) => unknown> = {
    "a TypeError after a 200": async (post) => ((await (await post("ann")).json()) as { data: { id: 1 } }).data.id,
    "a 429 after a 200": (post) => post("ann").then(() => post("busy")),
    "an unknown error without a request": (_, accepted) => accepted.push("ann") && assert.fail(),
    "a result after a 429 and a fallback": (post, accepted) => post("busy").then(() => accepted.push("ann")),
    "NotDone from a nested effect": (_, accepted) =>
      accepted.push("ann") && effect("log", () => Promise.reject(new NotDone()))(),
  };
  for (const [name, work] of Object.entries(UNPROVEN)) {
    test(`${name} is held`, async (t) => {
      const { accepted, post } = await startMailServer(t, { busy: [429, 429, 429] });
      const send = effect("email", () => work(post, accepted), { oneWrite: true });
      assert.deepEqual([await outcome(t, sidecar, send), accepted], ["held", ["ann"]]);
    });
  }

  test("NotDone is trusted after a 200", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", async (run: Run) => {
      await send("log in");
      if (run.attempt === 1) throw new NotDone("the mailbox is locked");
      await send("ann");
    });
    assert.deepEqual([await outcome(t, sidecar, email), accepted], ["succeeded", ["log in", "log in", "ann"]]);
  });

  test("a 409 that the function accepts is done", async (t) => {
    const { post } = await startMailServer(t, { ann: [409, 409, 409] });
    const create = effect("create", async () => ((await post("ann")).status === 409 ? "exists" : "created"));
    assert.equal(await outcome(t, sidecar, create), "succeeded");
  });

  test("a failed read leaves the effect done", async (t) => {
    const { accepted, url } = await startMailServer(t, { "": [403] });
    const email = effect("email", async () => (await fetch(url)).ok || accepted.push("ann"));
    assert.deepEqual([await outcome(t, sidecar, email), accepted], ["succeeded", ["ann"]]);
  });

  test("a swallowed rejection shows in the outcome", async (t) => {
    const send = effect("email", (await startMailServer(t, { bob: [429] })).send, { oneWrite: true });
    const { state, reason } = await (await start(t, sidecar, () => send("bob").catch(() => {}))).ended();
    assert.deepEqual([state, reason], ["succeeded", "effects_not_done: 1"]);
  });
});

describe("a stored outcome", { concurrency: 4 }, () => {
  const timeOut = () => Promise.reject(new DOMException("no answer", "TimeoutError"));
  const VALUES = [undefined, null, "text", { at: new Date(5), id: 2n ** 63n, file: Buffer.of(1), seen: new Set([1]) }];

  for (const wrap of [step, effect as typeof step]) {
    test(`of each ${wrap.name} is the same in a later attempt`, async (t) => {
      let calls = 0;
      const work = wrap("work", (index: number) => ++calls && VALUES[index]);
      const results: unknown[] = [];
      const { ended } = await start(t, sidecar, async (run) => {
        results.push(await Promise.all([...VALUES.keys()].map(work)));
        if (run.attempt === 1) throw new Retry();
      });
      assert.deepEqual([(await ended()).state, results, calls], ["succeeded", [VALUES, VALUES], VALUES.length]);
    });
  }

  test("in doubt is not tried again", async (t) => {
    const work = t.mock.fn(timeOut);
    const email = effect("email", () => work());
    const errors: unknown[] = [];
    const state = await outcome(t, sidecar, async () => {
      for (const _ of [1, 2]) await email().catch((error) => errors.push(error.constructor));
    });
    assert.deepEqual([state, errors, work.mock.callCount()], ["held", [DOMException, RecordUnknown], 1]);
  });

  test("lacks a result that is not plain data, which only the first caller gets", async (t) => {
    const client = new URL("http://localhost");
    const connect = effect("connect", () => client, { key: () => 1 });
    const post = effect("post", () => new Response("body", { status: 201 }), { key: () => 1 });
    const { ended, lines } = await start(t, sidecar, async () => {
      assert.equal(await step("connect", () => client)(), client);
      assert.equal(await connect(), client);
      await assert.rejects(connect(), ResultNotKept);
      assert.equal(await (await post()).text(), "body");
      const replayed = await post();
      assert.equal(replayed.status, 201);
      await assert.rejects(replayed.text(), /was not stored/);
    });
    assert.equal((await ended()).state, "succeeded");
    assert.equal(lines.filter((line) => line.includes("not plain data (URL)")).length, 2);
  });

  test("comes from a lookup, which is asked before each further try", async (t) => {
    const answers = [() => Promise.reject(new RangeError()), () => undefined, () => 0];
    const work = t.mock.fn(timeOut);
    const email = effect<[], Promise<number>>("email", () => work(), {
      key: () => 1,
      inDoubt: () => answers.shift()?.(),
    });
    const results: unknown[] = [];
    const state = await outcome(t, sidecar, async () => {
      for (const _ of [1, 2, 3, 4, 5]) results.push(await email().catch((error) => error.name));
    });
    const expected = ["TimeoutError", "RangeError", "TimeoutError", 0, 0];
    assert.deepEqual([state, results, work.mock.callCount()], ["succeeded", expected, 2]);
  });
});

describe("identity", { concurrency: 4 }, () => {
  test("every call of a step counts", async (t) => {
    let calls = 0;
    const sample = step("sample", (_prompt: string) => (++calls === 2 ? assert.fail() : calls));
    const pair = step("pair", (_name: string) => Promise.all([sample("hi"), sample("hi")]));
    const seen: unknown[] = [];
    const state = await outcome(t, sidecar, async (run) => {
      const first = [await sample("hi"), await sample("hi").catch(() => sample("hi"))];
      seen.push([first, (await pair("a")).sort(), await sample("hi")]);
      if (run.attempt === 1) throw new Retry();
    });
    assert.deepEqual([state, seen], ["succeeded", Array(2).fill([[1, 3], [4, 5], 6])]);
  });

  test("calls with one key are one effect", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", send, { key: (to) => to });
    const state = await outcome(t, sidecar, () => Promise.all(["ann", "bob", "ann"].map(email)));
    assert.deepEqual([state, accepted.sort()], ["succeeded", ["ann", "bob"]]);
  });

  @data
  class Invoice {
    constructor(
      readonly to: string,
      readonly send: (to: string) => unknown,
    ) {}
    charge = charge;
    keyed = keyed;
  }
  function sendInvoice(this: Invoice): unknown {
    return this.send(this.to);
  }
  const charge = effect("charge", sendInvoice);
  const keyed = effect("charge", sendInvoice, {
    key() {
      return this.to;
    },
  });
  const byGroup = effect("email", (send: Post, to: string) => send(to), { key: () => "customers" });
  const MISTAKES: [string, RegExp, (send: Post, to: string) => Promise<unknown>][] = [
    ["a closure in an effect", /two functions.*outside of loops/, (send, to) => effect("email", () => send(to))()],
    ["a closure in a step", /two functions/, (send, to) => step("ask", async () => void (await send(to)))()],
    ["another object", /two objects.*key/, (send, to) => new Invoice(to, send).charge()],
    ["a key that is too wide", /one key and different arguments/, byGroup],
  ];
  for (const [name, message, call] of MISTAKES) {
    test(`${name} fails the run, even if caught`, async (t) => {
      const { accepted, post } = await startMailServer(t);
      const { ended } = await start(t, sidecar, async () => {
        for (const to of CUSTOMERS) await call(post, to).catch(() => {});
      });
      const { state, error } = await ended();
      assert.deepEqual([state, accepted], ["failed", ["ann"]]);
      assert.match(error, message);
    });
  }

  test("arguments that change before the start are an error", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", ({ to }: { to: string }) => send(to), { key: "to" });
    const message = { to: "" };
    const state = await outcome(t, sidecar, async () => {
      await Promise.allSettled(CUSTOMERS.map((to) => email(Object.assign(message, { to }))));
    });
    assert.deepEqual([state, accepted], ["failed", ["eve"]]);
  });

  test("an effect that changes its argument is not repeated", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", (message: { to: string }) => send(Object.assign(message, { from: "shop" }).to));
    const message = { to: "ann" };
    const state = await outcome(t, sidecar, async () => {
      await email(message);
      await email(message).catch(() => {});
    });
    assert.deepEqual([state, accepted], ["failed", ["ann"]]);
  });

  test("an effect that calls itself throws", async (t) => {
    const email: (to: string) => Promise<void> = effect("email", (to: string) => email(to));
    assert.equal(await outcome(t, sidecar, () => email("ann")), "held");
  });

  test("a response of axios is stored without its request", async (t) => {
    const post = effect("post", () => ({ status: 200, headers: {}, data: { id: 1 }, config: {}, request: process }));
    const state = await outcome(t, sidecar, async (run) => {
      assert.deepEqual((await post()).data, { id: 1 });
      if (run.attempt === 1) throw new Retry();
    });
    assert.equal(state, "succeeded");
  });

  test("a key tells objects apart", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const state = await outcome(t, sidecar, () => Promise.all(CUSTOMERS.map((to) => new Invoice(to, send).keyed())));
    assert.deepEqual([state, accepted.sort()], ["succeeded", CUSTOMERS]);
  });

  test("a framework's context needs a mark or varies if it is used", async () => {
    const context = { log: new (class Log {})() };
    const ignoring = effect("refund", ({ order }: { order: number }) => order) as (...args: unknown[]) => unknown;
    assert.equal((await runHandler(() => ignoring({ order: 7 }, context))).result, 7);
    const refund = ({ order }: { order: number }, _: typeof context) => order;
    const { error } = await runHandler(() => effect("refund", refund)({ order: 7 }, context));
    assert.match(error, /compare _\.log \(Log\).*resource\(Log\)$/);
    assert.equal(
      (await runHandler(() => effect("refund", refund, { key: "order", varies: "1" })({ order: 7 }, context))).result,
      7,
    );
  });

  test("default and rest parameters identify a call", async () => {
    const sent: unknown[] = [];
    const withDefault = effect("a", (_to: string, cents = 1) => sent.push(cents));
    const withRest = effect("b", (...args: unknown[]) => sent.push(args[1]));
    for (const pay of [withDefault, withRest]) {
      const { state } = await runHandler(async () => {
        for (const cents of [5, 6, 5]) await pay("ann", cents);
      });
      assert.equal(state, "held");
    }
    assert.deepEqual(sent, [5, 6, 5, 6]);
  });

  test("a result with getters is stored", async (t) => {
    const server = await startModelServer();
    t.after(() => server.close());
    const model = createOpenAI({ apiKey: "k", baseURL: server.url }).chat("gpt-4o");
    const ask = step("ask", (prompt: string, abortSignal: AbortSignal) => generateText({ model, prompt, abortSignal }));
    const texts: unknown[] = [];
    const state = await outcome(t, sidecar, async (run) => {
      const { text, steps } = await ask("hi", run.signal);
      texts.push(text, steps[0]?.text);
      if (run.attempt === 1) throw new Retry();
    });
    assert.deepEqual([state, texts, server.bill.requests], ["succeeded", Array(4).fill("héllo"), 1]);
    const link = step("link", () => new URL("http://localhost/a"));
    assert.equal((await runHandler(async () => (await link()).toJSON())).result, "http://localhost/a");
  });
});

describe("the end of a run", { concurrency: 4 }, () => {
  test("a loop that catches a step continues after a shutdown", async (t) => {
    const stop = new AbortController();
    const painted = [] as number[];
    const handler: Handler = async (run) => {
      const picture = step("picture", async (n: number) => {
        if (n < 3 || stop.signal.aborted) return painted.push(n);
        stop.abort();
        await once(run.signal, "abort");
        throw new Error("the request was aborted");
      });
      for (const n of [1, 2, 3]) await picture(n).catch(() => {});
    };
    const first = await start(t, sidecar, handler, {}, { signal: stop.signal, finishTimeout: 0 });
    await first.served;
    const { state } = await serveJob(t, sidecar, first.name, handler).ended();
    assert.deepEqual([state, painted], ["succeeded", [1, 2, 3]]);
  });

  test("an effect does not start after its run has ended", async (t) => {
    const { accepted, send } = await startMailServer(t, { ann: [429] });
    let waiting = false;
    const email = effect("email", (_: Run) => send("ann"), {
      inDoubt: async (run) => {
        waiting = true;
        await once(run.signal, "abort");
        return undefined;
      },
    });
    const { name, ended } = await start(t, sidecar, email);
    await eventually(() => waiting);
    await sidecar.cli("kill", name, "--reason", "test", "--no-wait");
    assert.notEqual((await ended()).state, "succeeded");
    assert.deepEqual(accepted, []);
  });

  test("a late answer to the begin starts nothing", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const handler: Handler = (run) => {
      const { session } = currentRun.getStore()?.context ?? assert.fail();
      const call = session.call.bind(session);
      session.call = async (name, request) => {
        const answer = await call(name, request);
        if (name !== "beginRecord") return answer;
        await sidecar.cli("kill", run.job, "--reason", "test", "--no-wait");
        await eventually(() => !run.valid);
        return answer;
      };
      return effect("email", send)("ann");
    };
    assert.deepEqual([await outcome(t, sidecar, handler), accepted], ["cancelled", []]);
  });

  test("a step that swallows a refusal is not stored", async () => {
    let calls = 0;
    const email = effect("email", () => assert.fail());
    const loop = step("loop", () => ++calls && email().catch(email).catch(String));
    let stored = true;
    const { state } = await runHandler(async () => {
      stored = await loop().then(Boolean, () => false);
      await loop();
    });
    assert.deepEqual([state, stored, calls], ["held", false, 2]);
  });

  for (const [how, float] of Object.entries({
    "is never awaited": (call: () => Promise<unknown>): void => void call(),
    "only a callback awaits": (call: () => Promise<unknown>): void => void call().catch(() => {}),
  })) {
    test(`an effect that ${how} is not lost`, async (t) => {
      const { accepted, send } = await startMailServer(t, { ann: [429] });
      const email = effect("email", send, { oneWrite: true });
      const { state, attempt } = await (await start(t, sidecar, () => float(() => email("ann")))).ended();
      assert.deepEqual([state, attempt, accepted], ["succeeded", 2, ["ann"]]);
    });
  }

  test("a run does not succeed while a step runs", async () => {
    const slow = step("slow", (run: Run) => once(run.signal, "abort").then(() => run.throwIfEnded()));
    const { state } = await runHandler((run) => void slow(run).catch(() => {}), { timeout: "500ms" });
    assert.equal(state, "retrying");
  });

  test("a poll in a step gets one warning", async () => {
    const lines: string[] = [];
    const logger = { info() {}, warn: (line: string) => void lines.push(line), error() {} };
    const isReady = step("isReady", () => false);
    const poll = async () => (await isReady()) || Promise.reject(new NotNow());
    await runHandler(poll, { logger });
    assert.equal(lines.length, 0);
    await runHandler(poll, { logger, attempts: 3 });
    assert.match(lines.join("\n"), /^[^\n]*poll with a plain function$/);
  });
});

test("outside a run, a step runs and an effect rejects", async (t) => {
  const add = step("add", function add(this: { base: number }, more: number) {
    return this.base + more;
  });
  assert.deepEqual([add.name, add.length, await add.call({ base: 1 }, 2)], ["add", 1, 3]);
  await assert.rejects(effect("email", () => assert.fail())(), /outside a run/);
  const active = new AbortController();
  const finish = new AbortController();
  const { lines } = await start(t, sidecar, () => once(finish.signal, "abort", void active.abort()));
  await eventually(() => active.signal.aborted);
  for (const more of [1, 2]) await add.call({ base: 1 }, more).then(nextIteration);
  finish.abort();
  assert.equal(lines.filter((line) => line.includes("outside a run")).length, 1);
});

test("a step in a lookup looks again", async () => {
  let tries = 0;
  const find = step("find", () => (tries > 1 ? "found" : undefined));
  const email = effect("email", (): string => assert.fail(`try ${++tries} timed out`), { inDoubt: find });
  const { result } = await runHandler(() => email(), { attempts: 4 });
  assert.deepEqual([result, tries], ["found", 2]);
});

test("wrong definitions name their remedy", async () => {
  assert.throws(() => step("pages", async function* () {}), /generator/);
  assert.throws(() => effect("", () => {}), InvalidArgument);
  assert.throws(() => effect("email", Promise.reject(new Error()) as never), /Pass it without calling it/);
  assert.throws(() => effect((() => {}) as never, undefined as never), /effect\(name, fn\)/);
  for (const options of [{ key: 1 }, { key: [] }, { inDoubt: "raise" }, { otherErrors: "notDone" }]) {
    assert.throws(() => effect("email", () => {}, options as never), InvalidArgument);
  }
  // @ts-expect-error Text has no property "to".
  const email = effect("email", (_to: string) => assert.fail(), { key: "to" });
  assert.match((await runHandler(() => email("ann"))).error, /key of effect "email" has no value/);
});

test("after a restore, the lookup prevents a repeat", async (t) => {
  const { accepted, send } = await startMailServer(t);
  const inDoubt = (to: string) => (accepted.includes(to) ? "found" : undefined);
  const email = effect("email", send, { inDoubt });
  const handler: Handler = async () => [await email("ann"), await email("bob")];
  const original = await startSidecar();
  t.after(() => original.stop());
  const backup = `${original.directory}/state.backup`;
  const before = serveJob(t, original, "other", () => {}).agent;
  await before.applyJob("news", JOB);
  await before.triggerJob("news");
  await original.cli("backup", "save", backup);
  const first = serveJob(t, original, "news", handler);
  await first.ended();
  await Promise.all([before.close(), first.agent.close()]);

  const restored = await startSidecar({ cluster_id: "restored" }, backup);
  await restored.cli("job", "retry", "news", "--state", "held", "--reason", "test");
  await restored.cli("resume", "--fleet", "--reason", "test");
  const { agent, ended } = serveJob(t, restored, "news", handler);
  t.after(() => agent.close().then(restored.stop));
  assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann", "bob"]]);
});
