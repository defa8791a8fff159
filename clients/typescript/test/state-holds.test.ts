/** A replay that lacks a recorded change is held, once. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, describe, type TestContext, test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { callId } from "../src/base/codec/keys.js";
import { silent } from "../src/base/log.js";
import { currentDurableRun } from "../src/durable/attachment.js";
import { Recording } from "../src/durable/call-changes.js";
import { share } from "../src/durable/changes/sharing.js";
import { OmittedChanges } from "../src/durable/omitted-changes.js";
import { Agent, data, type Handler, NotDone, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { Loop } from "../src/models/loops/loop.js";
import { effect, step } from "./support/definitions.js";
import { JOB, serveJob, settle } from "./support/occurrences.js";
import { type Execute, runScript, runVarying, using } from "./support/scripts.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

@data
class Cart {
  items: unknown[] = [];
  _cache = new Map<number, number>();
  _index: object = {};
  credentials = { user: "ann" };
  pixels = new Uint8Array(2);

  get index() {
    return this._index;
  }
}

const assign = (fields: object) => (cart: Cart) => void Object.assign(cart, fields);
const push = (cart: Cart) => cart.items.push("tea");
const fill = (cart: Cart) => cart._cache.set(cart._cache.size, 1).size;
const book = assign({ bookingToken: "hunter2" });
const durableRun = () => currentDurableRun() ?? assert.fail();
const mail = effect("mail", () => "sent");

const twice = (work: (run: Run) => Promise<unknown>) => async (run: Run) => {
  await work(run);
  if (run.attempt === 1) throw new Error("once more");
};

/** Returns the explanation of a handler's hold, or "" if it succeeds. */
async function play(handler: Handler, warnings: string[] = []): Promise<string> {
  const logger = { ...silent, warn: (line: string) => void warnings.push(line) };
  const { state, error } = await runHandler(handler, { attempts: 2, logger });
  assert.match(state, /held|succeeded/, error);
  return state === "held" ? error : "";
}

const FORMS: Record<string, (execute: Execute) => Execute> = {
  "a plain tool": (execute) => execute,
  "a step": (execute) => step("change", execute),
  "a told error": (execute) => (input, options) => {
    execute(input, options);
    throw new NotDone("sold out");
  },
};
const HIDDEN: Record<string, (cart: Cart) => unknown> = {
  bookingToken: book,
  _cache: fill,
  _index: assign({ _index: { a: new URL("https://shop.example") } }),
  credentials: (cart) => void Object.assign(cart.credentials, { hunter2: 1 }),
  "booking.token": assign({ booking: { token: "hunter2" } }),
};

for (const [name, form] of Object.entries(FORMS)) {
  test(`a hidden change of ${name} warns, and then holds`, async () => {
    for (const [field, change] of Object.entries(HIDDEN)) {
      const problem = `has changed context.${field}, which`;
      const warnings: string[] = [];
      const seen: boolean[] = [];
      const work = async () => {
        await runScript(new Cart(), [form(using(change))]);
        seen.push(warnings.join().includes(problem), durableRun().state.handOver.hasUnstoredChanges);
      };
      const why = await play(twice(work), warnings);
      assert.match(why, new RegExp(`${problem}.*Accepting continues without that change`));
      assert.deepEqual(seen, [true, true]);
      assert.doesNotMatch(why + warnings, /hunter2/);
    }
  });

  test(`restored changes of ${name} and its clients are silent`, async () => {
    const warnings: string[] = [];
    const model = createOpenAI({ apiKey: "none" }).chat("m");
    const create = () => Object.assign(new Cart(), { model, fetch, url: new URL("https://shop.example") });
    assert.equal(
      await play(
        twice(() => runScript(create(), [form(using(push)), using(push)])),
        warnings,
      ),
      "",
    );
    assert.doesNotMatch(warnings.join(), /restore/);
  });
}

for (const [name, wrap] of Object.entries({ step, effect: effect as typeof step })) {
  test(`the changed argument of each ${name} holds, also after an error`, async () => {
    for (const [field, change] of Object.entries({ items: push, _cache: fill, bookingToken: book })) {
      for (const fails of [false, true]) {
        const work = (cart: Cart) => {
          change(cart);
          if (fails) throw new NotDone("sold out");
          return cart.items;
        };
        const call = wrap("change", work, { key: () => 1 });
        const why = await play(twice(() => call(new Cart()).catch(() => mail())));
        assert.match(why, new RegExp(`change has changed Cart.${field}, which`));
      }
    }
  });
}

test("an effect that fills a field of its this is held", async () => {
  const pay = effect("pay", function (this: Cart, fields: object) {
    Object.assign(this, fields);
  });
  assert.match(await play(twice(() => pay.call(new Cart(), { receipt: 5 }))), /Cart.receipt/);
  assert.match(
    await play(twice(() => pay.call(new Cart(), { accessToken: "a", _seen: 1 }))),
    /Cart._seen, Cart.accessToken|Cart.accessToken, Cart._seen/,
  );
  const cart = new Cart();
  assert.equal(await play(twice(() => pay.call(cart, { receipt: 5 }))), "");
  const payTwice = () => pay.call(cart, { receipt: 6 }).then(() => pay.call(cart, { receipt: 7 }));
  assert.match(await play(twice(payTwice)), /another value of this.receipt/);
});

test("a step and an effect are held for other changes to their this", async () => {
  function add(this: Cart) {
    return push(this);
  }
  assert.match(await play(twice(() => step("add", add).call(new Cart()))), /Cart.items/);
  assert.match(await play(twice(() => effect("add", add).call(new Cart()))), /Cart.items/);
});

test("an argument that has the change is not held", async () => {
  const cart = new Cart();
  assert.equal(await play(twice(() => effect("add", push, { key: () => 1 })(cart))), "");
});

test("a shared object holds only if it lacks the change", async () => {
  for (const isKnown of [false, true]) {
    for (const isReset of [false, true]) {
      const items: number[] = [];
      if (isKnown) share([items]);
      const add = using(() => items.push(0.5));
      const work = () => {
        if (isReset) items.length = 0;
        return runVarying(["context.items"], { items }, [add], [add]);
      };
      assert.match(await play(twice(work)), isReset ? /context.items, which.*inside the handler/ : /^$/);
    }
  }
});

test("a context that is gone or does not fit holds", async () => {
  for (const later of [undefined, {}]) {
    const work = (varies: string[]) => (run: Run) =>
      runVarying(varies, run.attempt === 1 ? { items: [] } : later, [using(push)]);
    assert.match(await play(twice(work([]))), /another value of context/);
    assert.match(await play(twice(work(["context"]))), /context.items, which/);
  }
});

test("a lost change repeats a step, and holds an effect", async () => {
  const changes = { note: assign({ note: "x".repeat(1e6) }), pixels: (cart: Cart) => void cart.pixels.fill(1) };
  for (const [field, change] of Object.entries(changes)) {
    assert.match(
      await play(twice(() => runScript(new Cart(), [using(change)]))),
      new RegExp(`context.${field}, which`),
    );
    assert.equal(await play(twice(() => runScript(new Cart(), [step("change", using(change))]))), "");
  }
});

test("a keyed merge and a large context are not held", async () => {
  const reserve = effect("reserve", using(book), { key: (_input, _options) => 1 });
  assert.equal(await play(async () => void (await runScript({}, [reserve], [reserve]))), "");
  const large = () => ({ items: [], catalogue: Array(60_000).fill(0.5) });
  assert.equal(await play(twice(() => runScript(large(), [using(push)]))), "");
});

test("a call that is tried again holds only on a new object", async () => {
  const inner = step("inner", fill, { key: () => 1 });
  const outer = step("outer", (cart: Cart) => inner(cart).then(() => Promise.reject(new Error("down"))), {
    key: () => 1,
  });
  for (const isSame of [true, false]) {
    const cart = new Cart();
    const handler = () =>
      outer(cart)
        .catch(() => outer(isSame ? cart : new Cart()))
        .catch(() => "gave up");
    assert.match(await play(handler), isSame ? /^$/ : /Cart._cache/);
  }
});

test("a change that an older client has stored without its fields holds", async (t) => {
  t.mock.method(OmittedChanges.prototype, "encode", () => '{"occurrence":"","token":0}', { times: 1 });
  assert.match(await play(twice(() => step("fill", fill, { key: () => 1 })(new Cart()))), /does not restore/);

  const encodeWithoutFields = () => {
    const { idempotencyKey, token } = durableRun().context.message;
    return JSON.stringify({ occurrence: callId(idempotencyKey), token: Number(token), patches: [], shared: true });
  };
  t.mock.method(Recording.prototype, "encode", encodeWithoutFields, { times: 1 });
  assert.match(await play(twice(() => runScript({}, [using(book)]))), /does not restore/);
});

const prompting = (first: string, later: string, ask = async () => "answer") =>
  twice((run) => {
    const text = run.attempt === 1 ? first : later;
    return new Loop(durableRun(), "shop", 1, false).turn({ text, built: text }, ask);
  });

test("another prompt holds, but another date does not", async () => {
  assert.match(await play(prompting("Help Ann.", "Help Bob.")), /prompt of agent shop.*key/);
  assert.equal(await play(prompting("It is 2026-01-01.", "It is 2026-01-02.")), "");
});

describe("an answer", () => {
  let sidecar: Sidecar;
  before(async () => {
    sidecar = await startSidecar();
  });
  after(() => sidecar.stop());

  /** Accepts these holds in their order, approves some requests, and then expects a success. */
  async function answer(t: TestContext, handler: Handler, holds: RegExp[], approvals = 0): Promise<void> {
    const { agent, name, ended } = serveJob(t, sidecar, randomUUID(), handler);
    await agent.applyJob(name, { ...JOB, ...(approvals > 0 && { attemptsMax: 1 }) });
    await agent.triggerJob(name);
    for (const text of holds) {
      assert.match((await ended()).error, text);
      await settle(t, sidecar, name, "new-path");
    }
    await using operator = new Agent("operator", { address: sidecar.operatorAddress, logger: silent });
    for (let count = 0; count < approvals; count++) {
      const request = await eventually(async () => (await agent.listApprovals(name))[0]);
      await operator.decideApproval(request, { approve: true });
    }
    assert.equal((await ended()).state, "succeeded");
  }
  const look = step("look", using(fill));

  test("covers a cache across approvals, and repeats no step", async (t) => {
    const counted = t.mock.fn(fill);
    const looks = Array(10).fill([step("look", using(counted))]);
    const turns = ["a", "b", "c"].flatMap((name) => [...looks, [effect(name, () => "paid", { approval: true })]]);
    await answer(t, async () => void (await runScript(new Cart(), ...turns)), [/context._cache/], 3);
    assert.equal(counted.mock.callCount(), 30);
  });

  for (const form of ["plain", "wrapped", "caught"]) {
    test(`settles a ${form} tool in doubt together with its changes`, async (t) => {
      const order = t.mock.fn((cart: Cart) => {
        push(cart);
        book(cart);
        throw new Error("no answer");
      });
      const tool = form === "plain" ? using(order) : effect("order", using(order));
      const items: unknown[][] = [];
      const { agent, name, ended } = serveJob(t, sidecar, randomUUID(), async () => {
        const loop = runScript(new Cart(), [tool]).then((cart) => items.push(cart.items));
        await (form === "caught" ? loop.catch(() => {}) : loop);
        if (items.length === 1) throw new Error("once more");
      });
      await agent.applyJob(name, { ...JOB, attemptsMax: 10 });
      await agent.triggerJob(name);
      assert.ok((await ended()).held);
      await settle(t, sidecar, name, "completed");
      assert.deepEqual([(await ended()).state, order.mock.callCount(), items], ["succeeded", 1, [[], []]]);
    });
  }

  test("is needed for the changes of a tool that a lookup has found", async (t) => {
    const order = effect(
      "order",
      using(() => assert.fail("no answer")),
      { inDoubt: (..._) => "found" },
    );
    await answer(t, async () => void (await runScript(new Cart(), [order])), [/from elsewhere/]);
  });

  test("excuses no other field, object or effect", async (t) => {
    const work = async () => {
      await runScript(new Cart(), [look], [look], [step("book", using(book))], [using(fill)]);
      await runScript(new Cart(), [look]);
    };
    await answer(t, twice(work), [/look has/, /bookingToken/, /tool30 has/, /look has/]);
  });

  test("about the path or the state does not excuse the other", async (t) => {
    const change = () => step("change", (items: number[]) => items.push(1))([]);
    const skipsMail = (changesAgainFrom: number) =>
      twice(async (run) => {
        if (run.attempt === 1) await mail();
        if (run.attempt === 1 || run.attempt >= changesAgainFrom) await change();
      });
    await answer(t, skipsMail(2), [/change has/, /mail/]);
    await answer(t, skipsMail(3), [/mail/, /change has/]);
  });

  test("continues a loop under another prompt", async (t) => {
    const ask = t.mock.fn(async () => "answer");
    await answer(t, prompting("Help Ann.", "Help Bob.", ask), [/prompt/]);
    assert.equal(ask.mock.callCount(), 1);
  });
});
