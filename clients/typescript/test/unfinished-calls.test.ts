/** An unknown outcome, and a call that a budget has rejected, are neither a failure nor a success. */

import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { after, before, test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { silent } from "../src/base/log.js";
import { effect, type Handler, NotDone, OverBudget, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { start, startMailServer } from "./support/occurrences.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const play = (handler: Handler, options = {}) => runHandler(handler, { attempts: 5, logger: silent, ...options });
const ignore = (): void => {};

/** Recognizes a repeated charge. The first one of each order in `slow` arrives, and then times out. */
function openBank(policy: string, slow = [7]) {
  const received: string[] = [];
  const lookUp = (order: number) => received.includes(`charge ${order}`) || undefined;
  function send(order: number): true {
    if (order === 0) throw new NotDone("declined");
    if (lookUp(order)) return true;
    received.push(`charge ${order}`);
    if (slow.includes(order)) throw new DOMException("no response", "TimeoutError");
    return true;
  }
  const inDoubt = policy === "lookup" ? lookUp : (policy as "throw" | "repeat");
  const charge = effect("charge", send, { key: (order) => order, inDoubt });
  const bill = effect("bill", (to: unknown) => void received.push(`bill ${to}`), { key: (to) => to });
  return { received, charge, bill };
}

const FALLBACKS: Record<string, (bank: ReturnType<typeof openBank>) => Promise<unknown>> = {
  async "a catch block"({ charge, bill }) {
    try {
      await charge(7);
    } catch {
      await bill("ann");
    }
  },
  "a promise's catch": ({ charge, bill }) => charge(7).catch(() => bill("ann")),
  async "a flag"({ charge, bill }) {
    const [first] = await Promise.allSettled([charge(7), Promise.resolve()]);
    if (first.status === "rejected") await bill("ann");
  },
  async "a loop over providers"({ charge, bill }) {
    for (const pay of [() => charge(7), () => bill("ann"), () => bill("ann again")]) {
      if (await pay().then(Array.of, ignore)) break;
    }
  },
  async "a block that has made an effect before"({ charge, bill }) {
    for (const order of [0, 7]) {
      try {
        await charge(order);
      } catch {
        await bill(`for ${order}`);
      }
    }
  },
};

for (const policy of ["throw", "repeat", "lookup"]) {
  for (const [how, fallback] of Object.entries(FALLBACKS)) {
    for (const inside of ["handler", "step", "effect"]) {
      test(`a timeout with ${policy} gives no bill from ${how} in the ${inside}`, async () => {
        const bank = openBank(policy);
        const pay = async () => void (await fallback(bank));
        const call = { step: step("pay", pay), effect: effect("pay", pay) }[inside] ?? pay;
        const { state, error } = await play(() => call());
        assert.deepEqual(
          bank.received.filter((each) => each !== "bill for 0"),
          ["charge 7"],
        );
        assert.equal(state, policy === "throw" || inside === "effect" ? "held" : "succeeded", error);
      });
    }
  }
}

for (const slow of [[1], [2], [3], [1, 2, 3]]) {
  for (const shape of ["in turn", "in steps", "at once"]) {
    test(`a batch that only logs errors finishes its items ${shape}, after timeouts of ${slow}`, async () => {
      const { received, charge, bill } = openBank("lookup", slow);
      async function work(order: number): Promise<void> {
        await charge(order);
        await bill(order);
      }
      const item = shape === "in steps" ? step("item", work) : work;
      const { state, error } = await play(async () => {
        if (shape === "at once") await Promise.allSettled([1, 2, 3].map((each) => item(each)));
        else for (const order of [1, 2, 3]) await item(order).catch(ignore);
      });
      assert.equal(state, "succeeded", error);
      assert.deepEqual(received.sort(), ["bill 1", "bill 2", "bill 3", "charge 1", "charge 2", "charge 3"]);
    });
  }
}

type Slow = { charge(): Promise<unknown>; bill(): Promise<unknown>; timeout: Promise<never> };
const draft = step("draft", ignore);
const within = (work: Promise<unknown>, timeout: Promise<never>) =>
  new Promise((resolve, reject) => {
    work.then((value) => resolve(value), reject);
    timeout.catch(reject);
  });

const RACES: Record<string, (slow: Slow) => Promise<unknown>> = {
  async "a catch block"({ charge, bill, timeout }) {
    try {
      await Promise.race([charge(), timeout]);
    } catch {
      await bill();
    }
  },
  "a promise's catch": ({ charge, bill, timeout }) =>
    Promise.race([charge(), timeout])
      .finally(ignore)
      .catch(() => bill()),
  async "an older promise"({ charge, bill, timeout }) {
    const charging = charge();
    try {
      await Promise.race([charging, timeout]);
    } catch (error) {
      await bill().catch(() => assert.ok(error));
    }
  },
  async "a helper, with steps"({ charge, bill, timeout }) {
    try {
      await within(draft().then(charge), timeout);
    } catch {
      await draft();
      await bill();
    }
  },
};

/** Runs a handler whose `timeout` comes while the charge is open. Only an attempt that sends the charge has one. */
async function playSlowCharge(work: (slow: Slow) => Promise<unknown>, inside = "handler") {
  const received: string[] = [];
  const events = new EventEmitter();
  async function send(order: number): Promise<void> {
    received.push(`charge ${order}`);
    await nextIteration();
    events.emit("timeout");
    await once(events, "caught");
  }
  const charge = effect("charge", send, { key: (order) => order });
  const bill = effect("bill", (order: number) => void received.push(`bill ${order}`), { key: (order) => order });
  async function pay(): Promise<void> {
    const timeout = once(events, "timeout").then(() => Promise.reject(new Error("timeout")));
    await work({ charge: () => charge(7), bill: () => bill(7).finally(() => events.emit("caught")), timeout }).finally(
      () => events.emit("caught"),
    );
  }
  const call = inside === "step" ? step("pay", pay) : pay;
  const { state, error } = await play(() => call());
  assert.equal(state, "succeeded", error);
  return received;
}

for (const [how, race] of Object.entries(RACES)) {
  for (const inside of ["handler", "step"]) {
    test(`the ${inside}'s own timeout gives no bill from ${how}`, async () => {
      assert.deepEqual(await playSlowCharge(race, inside), ["charge 7"]);
    });
  }
}

const NEIGHBOURS: typeof RACES = {
  "another task": ({ charge, bill, timeout }) => Promise.all([charge(), timeout.catch(() => bill())]),
  "the same task": ({ charge, bill, timeout }) => Promise.all([charge(), timeout]).catch(() => bill()),
  "another item": ({ charge, bill, timeout }) =>
    Promise.all(
      [timeout, undefined].map(async (loading) => {
        try {
          await loading;
          await charge();
        } catch {
          await bill();
        }
      }),
    ),
};

for (const [how, work] of Object.entries(NEIGHBOURS)) {
  test(`an open effect does not stop the catch block of ${how}, whose own work has failed`, async () => {
    assert.deepEqual(await playSlowCharge(work), ["charge 7", "bill 7"]);
  });
}

test("an effect that swallows a timeout is held", async () => {
  const { charge } = openBank("repeat");
  const pay = effect("pay", () => charge(7).catch(ignore));
  assert.equal((await play(() => pay())).state, "held");
});

/** Stands for a call that a budget of one dollar may reject. */
function openBudget(): (usd: number) => void {
  let left = 1;
  return (usd) => {
    if (usd > left) throw new OverBudget("the budget is used up");
    left -= usd;
  };
}

test("a batch waits for its budget", async () => {
  const spend = openBudget();
  const sent: number[] = [];
  const draft = step("draft", (_item: number) => spend(0.3));
  const send = effect("send", (item: number) => sent.push(item));
  const handler = async () => {
    for (const item of Array(6).keys()) {
      try {
        await draft(item);
        await send(item);
      } catch {}
    }
  };
  assert.deepEqual([(await play(handler, { attempts: 1 })).state, sent], ["deferred", [0, 1, 2]]);
});

test("a cheaper model inside a step succeeds", async () => {
  const ask = step("ask", openBudget());
  const draft = step("draft", () =>
    ask(5).catch((error) => (error instanceof OverBudget ? ask(0.1) : Promise.reject(error))),
  );
  assert.equal((await play(() => draft(), { attempts: 1 })).state, "succeeded");
});

test("a receiver gets a charge whose connection breaks, and no bill", async (t) => {
  const server = await startMailServer(t, { charge: ["reset"] });
  const charge = effect("charge", () => server.send("charge"), { inDoubt: () => server.accepted[0] });
  const bill = effect("bill", () => server.send("bill"));
  const { state } = await (await start(t, sidecar, () => charge().catch(() => bill()))).ended();
  assert.deepEqual([state, server.accepted], ["succeeded", ["charge"]]);
});
