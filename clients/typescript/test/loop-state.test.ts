import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { describe, test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { attachChanges, readChanges, readResult, storeResult } from "../src/base/codec/results.js";
import { currentDurableRun } from "../src/durable/attachment.js";
import { Agent, data, NotDone, NotNow, type Run } from "../src/index.js";
import { fakeJobs, runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { effect, step } from "./support/definitions.js";
import { type Execute, runAgain, runScript, runVarying, using } from "./support/scripts.js";

@data
class Cart {
  items: unknown[] = [];
  count = 0;
  note: unknown = "";

  add(item: unknown): void {
    this.items.push(item);
    this.count++;
  }
}

const add = (item: unknown) => using((cart: Cart) => cart.add(item));
const failing =
  (execute: Execute): Execute =>
  async (input, options) => {
    await execute(input, options);
    throw new NotDone("sold out");
  };
const FORMS: Record<string, (execute: Execute) => Execute> = {
  "a plain tool": (execute) => execute,
  "a step": (execute) => step("add", execute),
  "an effect": (execute) => effect("add", execute),
  "a told error": failing,
  "a told error of a step": (execute) => step("add", failing(execute)),
  "a sub-agent": (execute) =>
    step(
      "delegate",
      using((cart) => runScript(cart, [execute]).then(() => "done")),
    ),
};

describe("a replay restores", () => {
  for (const [name, form] of Object.entries(FORMS)) {
    test(`the changes of ${name}, after an approval and each crash`, async () => {
      for (const crashAfter of [undefined, 1, 2, 3, 4, 5, 6]) {
        const orders: unknown[] = [];
        const order = effect(
          "order",
          using((cart: Cart) => orders.push(...cart.items, cart.count)),
          { approval: true },
        );
        const handler = () => runScript(new Cart(), [form(add("tea"))], [add("milk")], [order]);
        const ended = await runHandler(handler, { crashAfter, attempts: 2 });
        assert.deepEqual([ended.state, orders], ["succeeded", ["tea", "milk", 2]]);
      }
    });
  }

  test("each kind of data, with its aliases", async () => {
    const create = () => ({
      rows: [{ id: 2 }, { id: 1 }, { id: 3 }],
      frozen: Object.freeze(["a"]),
      seen: new Set(["a"]),
      prices: new Map<number, unknown>([[1, 1]]),
      due: new Date(0),
      more: { gone: 1, started: Math.random() } as Record<string, unknown>,
    });
    type Data = ReturnType<typeof create>;
    const first = using((data: Data) => {
      const row = { id: 4, _links: [1n, Number.NaN, undefined, new Date(5), Buffer.of(1)] };
      data.rows.sort((a, b) => a.id - b.id).push(row);
      data.frozen = [...data.frozen, "b"];
      data.seen.add("b").delete("a");
      data.prices.set(2, row).set(3, data.rows[0]).delete(1);
      data.due.setTime(7);
      delete data.more.gone;
      Object.assign(data.more, { started: 0.5, nextPageToken: "p2", parsed: JSON.parse('{"__proto__":{"a":1}}') });
    });
    const second = using((data: Data) => data.rows.map((each) => each.id++));
    const { results, warnings } = await runAgain(() =>
      runVarying(["context.more.started"], create(), [first], [second]),
    );
    assert.deepEqual([results[1], warnings], [results[0], ""]);
    assert.equal(results[1]?.prices.get(2), results[1]?.rows[3]);
  });

  test("the context that identifies the next message", async () => {
    const { results } = await runAgain(async (run) => {
      const addAttempt = using((cart: Cart) => cart.add(run.attempt));
      return runScript(await runScript(new Cart(), [addAttempt]), [addAttempt]);
    });
    assert.deepEqual(results[1]?.items, [1, 1]);
  });

  test("the changes before a caught error", async () => {
    const reserve = step("reserve", failing(add("tea")));
    const mail = effect("mail", () => "sent", { approval: true });
    const both: Execute = (input, options) => reserve(input, options).catch(() => mail());
    const { result } = await runHandler(async () => (await runScript(new Cart(), [step("both", both)])).items);
    assert.deepEqual(result, ["tea"]);
  });

  test("a small field beside a large one", async () => {
    const catalogue = Array.from({ length: 30_000 }, () => ({ price: 0.5 }));
    const { results, warnings } = await runAgain(() =>
      runScript(Object.assign(new Cart(), { catalogue }), [add("tea")]),
    );
    assert.deepEqual(results[1]?.items, ["tea"]);
    assert.match(warnings, /too large to compare/);
  });
});

describe("parallel tools", () => {
  /** The slow tool changes the cart before and after the quick one. */
  function race(run: Run, isDeferred: boolean, change = (cart: Cart) => cart.add("slow")): Promise<Cart> {
    const events = new EventEmitter();
    const started = once(events, "started");
    const slow = using(async (cart: Cart) => {
      change(cart);
      events.emit("started");
      await (run.attempt === 1 ? once(events, "added") : nextIteration());
      if (isDeferred && run.attempt === 1) throw new NotNow();
      cart.add("last");
    });
    const quick = using((cart: Cart) => started.then(() => cart.add("quick")).then(() => events.emit("added")));
    return runScript(new Cart(), [quick, step("slow", slow)]);
  }

  for (const isDeferred of [false, true]) {
    test(`neither double nor drop an item if ${isDeferred ? "one runs again" : "both are replayed"}`, async () => {
      const cart = (await runAgain((run) => race(run, isDeferred))).results.at(-1);
      assert.deepEqual([cart?.items, cart?.count], [["slow", "quick", "last"], 3]);
    });
  }

  test("a number that rests on a changed answer holds", async () => {
    const { error } = await runAgain(
      (run) => race(run, true, (cart) => void Object.assign(cart, { count: run.attempt * 10 })),
      "held",
    );
    assert.match(error, /tool00 has changed context.count.*does not restore/);
  });
});

describe("what is not restored", () => {
  test("only changed public data is stored", async (t) => {
    const grow = using((cart: Cart) => {
      cart.items = [...cart.items, "x".repeat(500)];
      cart.note += "y".repeat(500);
      Object.assign(cart, {
        apiKey: "hunter2",
        _cache: "hunter2",
        client: Object.assign(new EventEmitter(), { a: "hunter2" }),
      });
    });
    let stored: string[] = [];
    await runHandler(async () => {
      const { mock } = t.mock.method((currentRun.getStore() ?? assert.fail()).context.session, "call");
      await runScript(new Cart(), [() => "plain"], [grow], [grow], [grow]);
      const calls = mock.calls.filter((each) => each.arguments[0] === "completeRecord");
      stored = calls.map((each) => String(Reflect.get(each.arguments[1], "result")));
    });
    assert.deepEqual([stored[0], stored.length], ['"plain"', 4]);
    for (const each of stored) assert.ok(each.length < 1_700 && !each.includes("hunter2"), each);
  });

  test("a shared object is left alone", async () => {
    const log: number[] = [];
    const write = using((cart: Cart) => cart.add(log.push(0.5)));
    const { results, warnings } = await runAgain(() =>
      runVarying(["context.log"], Object.assign(new Cart(), { log }), [write]),
    );
    assert.deepEqual([results[1]?.items, log], [[1], [0.5]]);
    assert.equal(warnings, "", "the object still has the change");
  });

  test("job scope carries no state to another occurrence", async () => {
    const buy = effect("buy", add("tea"), { scope: "job", key: () => "tea" });
    const agent = new Agent("shop");
    using _ = fakeJobs(agent, { shop: async () => (await runScript(new Cart(), [buy])).items });
    const shop = async () => agent.waitForResult(await agent.triggerJob("shop"));
    assert.deepEqual([await shop(), await shop()], [["tea"], []]);
  });

  for (const [name, item] of Object.entries({
    "an instance": new URL("https://shop.example"),
    "a password": "postgres://app:hunter2@db/shop",
    "a key": { stripe: "sk_live_hunter2" },
    "a large text": "x".repeat(1e6),
  })) {
    test(`${name} repeats a step, and holds an effect`, async () => {
      const repeated = await runAgain(() => runScript(new Cart(), [step("add", add(item))]));
      assert.deepEqual(repeated.results[1]?.items, [item]);
      const held = await runAgain(() => runScript(new Cart(), [add(item)]), "held");
      assert.equal(held.results.length, 1);
      assert.match(held.error, /tool00 has changed context.count.*does not restore/);
    });
  }

  test("a step that changes its arguments or this is named and held", async () => {
    const fill = step("fill", (items: number[]) => items.push(1));
    const hand = step("hand", (items: number[]) => items.push(1) && { items });
    const put = step("put", Cart.prototype.add);
    const { warnings } = await runAgain(() => Promise.all([fill([]), hand([]), put.call(new Cart(), 1)]), "held");
    assert.deepEqual(
      warnings
        .match(/(?<=call ")\w+(?=.*Return that data)/g)
        ?.slice(0, 3)
        .sort(),
      ["fill", "hand", "put"],
    );
  });
});

describe("private and secret changes", () => {
  @data
  class Basket {
    _items: unknown[] = [];
    _index: Record<string, unknown> | undefined;
    _lines: unknown[] = [];
    credentials = { user: "ann" };
    options = { page: 1 };
    pixels = new Uint8Array(4);

    get items() {
      return this._items;
    }

    get index() {
      return this._index;
    }
  }
  type Change = (basket: Basket) => unknown;
  const change =
    (...changes: Change[]) =>
    () =>
      runScript(new Basket(), ...changes.map((each) => [using((basket: Basket) => void each(basket))]));

  test("an exposed collection and a signed URL are restored", async () => {
    const url = "https://s3.example/a?X-Amz-Credential=AKIA&X-Amz-Signature=0f";
    const { results, warnings } = await runAgain(change((basket) => basket.items.push(url, "Basic training")));
    assert.deepEqual([results[1]?.items, warnings], [[url, "Basic training"], ""]);
  });

  const omitted: Record<string, Change[]> = {
    "a private list": [(basket) => basket._lines.push(1)],
    "a token": [(basket) => Object.assign(basket, { bookingToken: "a" })],
    "a token in new data": [(basket) => Object.assign(basket, { booking: { token: "a" } })],
    "a token in a copy": [(basket) => Object.assign(basket, { options: { ...basket.options, token: "a" } })],
    "the inside of credentials": [(basket) => Object.assign(basket.credentials, { user: "bob" })],
    "an unstorable cache": [
      (basket) => Object.assign(basket, { _index: { a: new Cart() } }),
      (basket) => Object.assign(basket.index ?? {}, { b: 1 }),
    ],
  };
  for (const [name, changes] of Object.entries(omitted)) {
    test(`${name} prevents a hand-over, and holds a replay`, async () => {
      const { results, warnings } = await runAgain(async () => {
        await change(...changes)();
        return currentDurableRun()?.state.handOver.hasUnstoredChanges;
      }, "held");
      assert.equal(results[0], true);
      assert.match(warnings, /tool00.*does not restore/);
    });
  }

  test("a class that writes its #private fields is named", async () => {
    @data
    class Closed {
      readonly #items: string[] = [];
      toJSON(): string[] {
        return this.#items;
      }
      add(item: string): number {
        return this.#items.push(item);
      }
    }
    const { warnings } = await runAgain(() => runScript(new Closed(), [using((cart: Closed) => cart.add("tea"))]));
    assert.match(warnings, /tool00.*does not restore/);
  });

  test("a changed typed array holds an effect", async () => {
    const { error } = await runAgain(
      change((basket) => basket.pixels.fill(1)),
      "held",
    );
    assert.match(error, /typed array/);
  });
});

test("a getter that no identity needs is not called", async (t) => {
  const get = t.mock.fn();
  const order = () => Object.defineProperty(new Cart(), "lines", { enumerable: true, get });
  await runAgain(() => runScript({ order: order() }, [() => "done"]));
  assert.equal(get.mock.callCount(), 0);
});

test("finished loops release their contexts", async () => {
  // The optimizing compilers work in the background, and keep alive the objects of whichever calls started them.
  setFlagsFromString("--expose-gc --no-turbofan --no-maglev");
  const { results } = await runAgain(async () => {
    const carts: WeakRef<Cart>[] = [];
    for (let count = 0; count < 12; count++) {
      carts.push(new WeakRef(await runScript(Object.assign(new Cart(), { count }), [add("tea")])));
    }
    await nextIteration();
    runInNewContext("gc")();
    return carts.filter((each) => each.deref()).length;
  });
  assert.ok(Math.max(...results) <= 2, String(results));
});

test("a result with changes keeps the format of release 0.4.0", () => {
  for (const value of [undefined, null, "a\n],", [[1], [2]], new Set([1]), new Response(null, { status: 204 })]) {
    const { bytes = assert.fail() } = storeResult(value, "effect");
    const stored = attachChanges(bytes, '{"a":"\\n"}');
    assert.deepEqual(
      [readResult(stored), readChanges(stored), readChanges(bytes)],
      [readResult(bytes), '{"a":"\\n"}', ""],
    );
    assert.equal(JSON.parse(String(stored).replace("tenure-value:1:", "")).length, 2);
  }
});

describe("a sub-agent that shares its context", () => {
  test("continues after a parallel tool's change", async () => {
    let payments = 0;
    const handler = (run: Run) => {
      const events = new EventEmitter();
      const paid = once(events, "paid");
      const added = once(events, "added");
      const pay = () => {
        events.emit("paid");
        return ++payments;
      };
      const addAfterPayment = using(async (cart: Cart) => {
        await paid;
        cart.add("tea");
        events.emit("added");
      });
      const delegate = using(async (cart: Cart) => {
        await runScript(cart, [pay]);
        if (run.attempt > 1) return;
        await added;
        throw new NotNow();
      });
      return runScript(new Cart(), [addAfterPayment, step("delegate", delegate)]);
    };
    const { state, attempts } = await runHandler(handler, { attempts: 2 });
    assert.deepEqual([state, attempts, payments], ["succeeded", 2, 1]);
  });

  test("is identified by what its caller assigns", async () => {
    const served: unknown[] = [];
    const handler = (run: Run) => {
      const delegate = using(async (cart: Cart) => {
        cart.note = run.attempt === 1 ? "ann" : "bob";
        await runScript(cart, [step("read", () => served.push(cart.note))]);
        if (run.attempt === 1) throw new NotNow();
      });
      return runScript(new Cart(), [step("delegate", delegate)]);
    };
    await runHandler(handler, { attempts: 2 });
    assert.deepEqual(served, ["ann", "bob"]);
  });
});
