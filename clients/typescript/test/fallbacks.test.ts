/** A call never follows its fallback, batches still recover, and a step hides no answer. */

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { resolve } from "node:path";
import { after, before, type TestContext, test } from "node:test";
import { scan } from "../src/durable/journal/handling.js";
import { type Handler, NotDone, NotNow, type Run } from "../src/index.js";
import { effect, step } from "./support/definitions.js";
import { type Answer, JOB, serveJob, settle, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let jobs = 0;
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function openShop(t: TestContext, plan: Record<string, Answer[]> = {}) {
  const { accepted, post } = await startMailServer(t, plan);
  const request = async (to: string) => {
    if (!(await post(to)).ok) throw new NotDone("rejected");
    return to;
  };
  return { accepted, request, send: effect("send", request), ask: step("ask", request) };
}

async function start(t: TestContext, handler: Handler) {
  const serving = serveJob(t, sidecar, `job-${++jobs}`, handler);
  await serving.agent.applyJob(serving.name, { ...JOB, attemptsMax: 5 });
  await serving.agent.triggerJob(serving.name);
  return { ...serving, succeeds: async () => assert.equal((await serving.ended()).state, "succeeded") };
}

const disturb = (run: Run) => assert.ok(run.attempt > 2);
type Send = (to: string) => Promise<string>;

async function payEither(send: (to: string) => Promise<unknown>) {
  try {
    await send("card");
  } catch {
    await send("bank");
  }
}

async function payLater(send: Send) {
  await new Promise(setImmediate);
  await send("bank");
}

const PAYMENTS: Record<string, (send: Send, ask: Send) => Promise<unknown>> = {
  "a clause": payEither,
  "a promise's method": (send) => send("card").catch(() => send("bank")),
  "evaluated code": (send) => Promise.resolve(send).then(new Function(`return ${payEither}`)()),
  "a helper that waits": (send) =>
    payEither(async (to) => {
      await new Promise(setImmediate);
      return await send(to);
    }),
  "a clause that is many frames away": (send) => {
    const descend = (to: string, depth: number): Promise<string> => (depth ? descend(to, depth - 1) : send(to));
    return payEither((to) => descend(to, 30));
  },
  "a helper that is not awaited": (send) => send("card").catch(() => payLater(send)),
  "a named callback": (send) => {
    const byBank = () => send("bank");
    return send("card").catch(byBank);
  },
  "the second callback of then": (send) => send("card").then(String, () => send("bank")),
  "a returned promise": async (send) => {
    const bank = {
      transfer: () => new Promise(setImmediate),
      async pay() {
        await this.transfer();
        await send("bank");
      },
    };
    try {
      return await send("card");
    } catch {
      return bank.pay();
    }
  },
  "a nested helper": (send) =>
    payEither(async (to) => await (to === "bank" ? send(to) : payEither((it) => send(it === "card" ? it : "cheque")))),
  "a nested helper whose task has two consumers": (send) =>
    payEither(async (to) => {
      if (to === "card") return await send(to);
      const task = payEither((it) => send(it === "card" ? "cheque" : it));
      return await Promise.all([task, Promise.allSettled([task])]);
    }),
  "a nested helper with a promise's method": (send) => {
    const either = (first: string, second: () => Promise<string>) => send(first).catch(() => second());
    return either("card", () => either("cheque", () => send("bank")));
  },
  "a step": (send) => payEither(step("pay", (to: string) => send(to))),
  "a third choice": (send) => send("card").catch(() => send("cheque").catch(() => send("bank"))),
  "a block after cleanup": (send) =>
    send("card")
      .finally(() => step("close", () => {})())
      .catch(() => send("bank")),
  "a block after retries": (send) =>
    send("twice")
      .catch(() => send("twice"))
      .catch(() => send("bank")),
  "a second model": async (send, ask) => send(await ask("card").catch(() => step("second", () => "bank")())),
};

for (const [name, pay] of Object.entries(PAYMENTS)) {
  for (const Failure of [Error, NotNow]) {
    test(`a fallback in ${name} is the only payment, after ${Failure.name}`, async (t) => {
      const { send, ask, accepted } = await openShop(t, { card: [429], cheque: [429], twice: [429, 429] });
      const { succeeds } = await start(t, async (run) => {
        await pay(send, ask);
        if (run.attempt < 3) throw new Failure();
      });
      await succeeds();
      assert.deepEqual(accepted, ["bank"]);
    });
  }
}

function batch(shape: string, send: Send, ask: Send): Handler {
  const note = step("note", (_item: string) => (shape === "describes" ? "it is down" : undefined));
  return async () => {
    let failed = 0;
    for (const item of "abc") {
      try {
        await ask(`fetch-${item}`);
        await send(item);
      } catch {
        failed++;
        if (shape === "describes" || shape === "logs") await note(item);
        if (shape === "alerts") await send("alert");
      } finally {
        if (shape === "cleans up") await send(`unlock-${item}`);
      }
    }
    await send("summary");
    assert.equal(failed, 0);
  };
}

for (const shape of ["counts", "describes", "logs", "cleans up"]) {
  for (const failing of ["fetch-a", "a", "fetch-c"]) {
    test(`a batch that ${shape} recovers from ${failing}`, async (t) => {
      const { send, ask, accepted } = await openShop(t, { [failing]: [429] });
      await (await start(t, batch(shape, send, ask))).succeeds();
      assert.deepEqual(accepted.filter((each) => each.length === 1).sort(), ["a", "b", "c"]);
    });
  }
}

test("a batch recovers inside the catch block of its own helper", async (t) => {
  const { send, accepted } = await openShop(t, { card: [429], a: [429] });
  const { succeeds } = await start(t, async () => {
    let failed = 0;
    await payEither(async (to) => {
      if (to === "card") return await send(to);
      await payEither(async (it) => (it === "card" ? await send("a") : failed++));
      return await send("summary");
    });
    assert.equal(failed, 0);
  });
  await succeeds();
  assert.deepEqual(accepted, ["summary", "a"]);
});

test("a batch that alerts is reported, and its retry asks", async (t) => {
  const { send, ask, accepted } = await openShop(t, { a: [429] });
  const { name, ended, succeeds } = await start(t, batch("alerts", send, ask));
  assert.match(String((await ended()).error), /is not tried again, because a fallback/);
  await sidecar.cli("job", "retry", name, "--state", "failed", "--reason", "test");
  assert.ok((await ended()).held && !accepted.includes("a"));
  await settle(t, sidecar, name, "new-path");
  await succeeds();
  assert.equal(accepted.indexOf("a"), accepted.length - 1);
});

for (const answer of ["completed", "retry"] as const) {
  test(`a step does not hide the answer ${answer}`, async (t) => {
    const { request, accepted } = await openShop(t, { write: answer === "retry" ? [429] : [] });
    let tries = 0;
    const act = (_id: number) => request("write").finally(() => assert.ok(tries++, "the reply is lost"));
    const write = effect("write", act, { key: (id) => id });
    const tool = step("tool", (id: number) => write(id).catch(() => "error"));
    const { name, ended, succeeds } = await start(t, async () => (await tool(1)) === "error" && tool(2));
    assert.ok((await ended()).held);
    await settle(t, sidecar, name, answer);
    await succeeds();
    assert.deepEqual(accepted, ["write"]);
  });
}

test("a deferral does not hide a doubt", async (t) => {
  const write = effect("write", () => assert.fail("the reply is lost"));
  const { name, ended, succeeds } = await start(t, () => write().catch(() => Promise.reject(new NotNow())));
  assert.ok((await ended()).held);
  await settle(t, sidecar, name, "completed");
  await succeeds();
});

for (const second of ["10", "25"]) {
  test(`one key in two steps, with 10 and ${second}`, async (t) => {
    const { request, accepted } = await openShop(t);
    const refund = effect("refund", request, { key: () => 7 });
    const handle = step("handle", (_ticket: number, amount: string) => refund(amount));
    const { ended } = await start(t, async (run) => {
      await handle(1, "10");
      disturb(run);
      await handle(2, second);
    });
    assert.equal((await ended()).state, second === "10" ? "succeeded" : "unknown");
    assert.deepEqual(accepted, ["10"]);
  });
}

test("a replay that loses a flag is held, or doubtful inside a step", async (t) => {
  const pay = effect(
    "pay",
    function (this: { paid: boolean }) {
      this.paid = true;
    },
    { key: () => 7 },
  );
  const handlers: Handler[] = [
    () => pay.call({ paid: false }),
    (run) => pay.call({ paid: run.attempt > 1 }).then(() => disturb(run)),
    (run) => pay.call({ paid: false }).then(() => disturb(run)),
    (run) => step("outer", () => pay.call({ paid: false }))().then(() => disturb(run)),
  ];
  const names: string[] = [];
  const logged: string[] = [];
  for (const handler of handlers) {
    const { name, lines, ended, succeeds } = await start(t, handler);
    if (handler === handlers[2]) {
      assert.ok((await ended()).held);
      await settle(t, sidecar, name, "completed");
    }
    await succeeds();
    names.push(name);
    logged.push(lines.join());
  }
  assert.match(String(logged[0]), /has changed \w+\.paid.*assign it outside the call/);
  const shown = await eventually(async () => {
    const status = JSON.parse(await sidecar.cli("status", "--json").catch((error) => error.stdout));
    const latest: { job: string; text: string }[] = status.doubtful_successes?.latest ?? [];
    const found = names.map((name) => latest.some(({ job, text }) => job === name && text === "unrestored state"));
    return found.at(-1) ? found : undefined;
  });
  assert.deepEqual(shown, [false, false, true, true]);
});

test("brackets in comments and literals open no block", () => {
  const noise = ["'catch {'", '"\\"}"', "/* catch { */", "// catch (\n", "x = /[/{(]/", "a / (b / c)", "`{ $#{`)`} }`"];
  for (const each of noise.map((it) => it.replace("#", ""))) {
    const text = `try { ${each} } catch { ${each} }`;
    assert.deepEqual(
      scan(text)?.blocks.map(({ start, end }) => text.slice(start, end)),
      Array(3).fill(`{ ${each} }`), // the `try`, the `catch`, and what that guards
    );
  }
});

test("every source file of the client can be scanned", () => {
  const folder = resolve(__dirname, "../../src");
  const files = readdirSync(folder, { recursive: true, encoding: "utf8" }).filter((each) => each.endsWith(".ts"));
  assert.ok(files.length > 100);
  assert.deepEqual(
    files.filter((each) => !scan(readFileSync(resolve(folder, each), "utf8"))),
    [],
  );
});
