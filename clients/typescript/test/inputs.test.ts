/** A stored outcome answers only a call with the same inputs, and a change outside the result is restored or held. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { mkdtempSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { after, before, test } from "node:test";
import { pathToFileURL } from "node:url";
import { silent } from "../src/base/log.js";
import { data, effect, type Handler, NotDone, Permanent, type Run, resource, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { settle, start } from "./support/occurrences.js";
import { runAgain, runScript } from "./support/scripts.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const play = (handler: Handler, options = {}) => runHandler(handler, { attempts: 2, logger: silent, ...options });
const customerOf = (run: Run) => (run.attempt === 1 ? "ann" : "bob");

class Person {
  constructor(public name: unknown) {}
  greet(): void {}
}

class Company extends Person {}

data(Person);

@data
class Closed {
  readonly #name: string;
  constructor(name: string) {
    this.#name = name;
  }
  toJSON(): object {
    return { name: this.#name };
  }
}

class Tags extends Set {
  constructor(readonly owner: string) {
    super();
  }
}

const withPrivate = (fields: object) => Object.assign(new Person("eve"), fields);

const HOLDERS: Record<string, (name: string) => unknown> = {
  text: (name) => name,
  instance: (name) => new Person(name),
  "inner instance": (name) => new Person(new Person(new Person(new Person(name)))),
  "plain object": (name) => ({ customer: name }),
  "other field": (name) => ({ [name]: true }),
  "instances in a list": (name) => [new Person(name)],
  set: (name) => new Set([name, "x"]),
  map: (name) => new Map([["customer", name]]),
  "large list": (name) => [name, ...Array(10_000).keys()],
  bytes: (name) => Buffer.from(name),
  url: (name) => new URL(`https://shop.example/${name}`),
  "end of a large list": (name) => withPrivate({ rows: [...Array(10_000).keys(), name] }),
  "private field": (name) => withPrivate({ _customer: name }),
  "#private field": (name) => new Closed(name),
  credential: (name) => withPrivate({ accessToken: name }),
  float: (name) => withPrivate({ amount: name === "ann" ? 20.5 : 50.5 }),
  "symbol's field": (name) => ({ [Symbol.for("gt")]: name }),
  "field of a collection": (name) => new Tags(name),
  closure: (name) => ({ read: () => name }),
  error: (name) => new Error(name),
  "kind of collection": (name) => (name === "ann" ? new Set([1]) : [1]),
  "kind of time": (name) => (name === "ann" ? new Date(0) : new Date(0).toJSON()),
  cycle(name) {
    const order = { name, lines: [] as object[] };
    order.lines.push({ order });
    return order;
  },
  query: (name) => new URLSearchParams({ name }),
  headers: (name) => new Headers({ name }),
  request: (name) => new Request(`https://shop.example/${name}`),
  pattern: (name) => new RegExp(name),
  buffer: (name) => new TextEncoder().encode(name).buffer,
  blob: (name) => new Blob([name]),
  "file in a form"(name) {
    const form = new FormData();
    form.set("statement", new Blob([name]));
    return form;
  },
  class: (name) => new (name === "ann" ? Person : Company)(7),
};

type Wrap = (name: string, fn: (...args: never[]) => unknown, options: object) => (...args: never[]) => unknown;

/** Each returns a call that has a value as one kind of input, and the same identity for every value. */
const WAYS: Record<string, (wrap: Wrap, work: () => unknown) => (value: unknown) => unknown> = {
  this(wrap, work) {
    const { act } = {
      act(this: Person) {
        return this.name && work();
      },
    };
    const wrapped = wrap("act", act, {});
    return (value) => wrapped.call(new Person(value));
  },
  parameter(wrap, work) {
    const wrapped = wrap("act", (_order: number, _customer: unknown) => work(), { key: (order: number) => order });
    return (value) => Reflect.apply(wrapped, undefined, [7, value]);
  },
  field(wrap, work) {
    const wrapped = wrap("act", (_: object) => work(), { key: "order" });
    return (customer) => Reflect.apply(wrapped, undefined, [{ order: 7, customer }]);
  },
};

for (const [how, carry] of Object.entries(WAYS)) {
  for (const [what, hold] of Object.entries(HOLDERS)) {
    test(`a step runs again for another ${what} in its ${how}`, async () => {
      let drafts = 0;
      const draft = carry(step as Wrap, () => ++drafts);
      const handler = async (run: Run) => {
        const statement = await draft(hold(run.attempt < 3 ? "ann" : "bob"));
        assert.equal(run.attempt, 4);
        return statement;
      };
      assert.deepEqual([(await play(handler, { attempts: 4 })).result, drafts], [2, 2]);
    });

    test(`an effect is held for another ${what} in its ${how}`, async () => {
      let charges = 0;
      const charge = carry(effect as Wrap, () => ++charges);
      await runAgain(async () => charge(hold("ann")));
      await runAgain(async (run) => charge(hold(customerOf(run))), "held");
      assert.equal(charges, 2);
    });
  }

  for (const inDoubt of ["repeat", () => "found"]) {
    test(`a crashed try is not continued for another ${how}, with ${inDoubt}`, async () => {
      let charges = 0;
      const wrap: Wrap = (name, fn, options) => (effect as Wrap)(name, fn, { ...options, inDoubt });
      const charge = carry(wrap, () => ++charges);
      const { state } = await play((run) => charge(customerOf(run)), { crashInEffect: 1 });
      assert.deepEqual([state, charges], ["held", 1]);
    });
  }

  test(`a clock in its ${how} counts`, async () => {
    const charge = carry(effect as Wrap, () => {});
    await runAgain(async (run) => charge(new Date(Date.now() + run.attempt)), "held");
  });

  test(`resources and the order of keys do not count in its ${how}`, async () => {
    @resource
    class Cache {
      hits = Math.random();
    }
    const charge = carry(effect as Wrap, () => {});
    await runAgain(async (run) => {
      const names = run.attempt === 1 ? ["a", "b"] : ["b", "a"];
      const pairs = names.map((each): [string, string] => [each, each]);
      const lazy = withPrivate({ cache: run.attempt === 1 ? new Cache() : null });
      return charge([new Set(names), new Map(pairs), Object.fromEntries(pairs), lazy, new Cache(), run, run.signal]);
    });
  });

  test(`an unmarked object in its ${how} is rejected, and starts no fallback`, async () => {
    class Crm {
      customer = "hunter2";
    }
    const acted: string[] = [];
    const charge = carry(effect as Wrap, () => acted.push("charge"));
    const bill = effect("bill", () => acted.push("bill"));
    const { state, error } = await play(async () => Promise.resolve(charge(new Crm())).catch(bill).catch(String));
    assert.deepEqual([state, acted], ["failed", []]);
    assert.match(
      error,
      /effect "act" was not called.* \S*(name|customer) \(Crm\).*data\(Crm\).*resource\(Crm\).*varies/,
    );
    assert.doesNotMatch(error, /hunter2/);
  });
}

test("a recorded error is not thrown for another customer", async () => {
  const charge = effect("charge", (_: { order: number; card: string }) => Promise.reject(new NotDone("declined")), {
    key: "order",
  });
  const bill = effect("bill", (_order: number) => {});
  const { error } = await runAgain((run) => charge({ order: 7, card: customerOf(run) }).catch(() => bill(7)), "held");
  assert.match(error, /charge \(7\) has a stored outcome for another value of card,.* \{ varies: "card" \}/);
});

test("the hold of an effect without a key names the input that differs", async () => {
  const refund = effect("refund", (_order: number, _login: { user: string; token: string }) => {});
  const { error } = await runAgain((run) => refund(7, { user: "ann", token: `hunter${run.attempt}` }), "held");
  assert.match(error, /The two calls differ in _login\./);
});

const COLLECTIONS: Record<string, (line: object) => unknown> = {
  array: (line) => [line],
  "nested array": (line) => [[line]],
  set: (line) => new Set([line]),
  map: (line) => new Map([["ann", line]]),
  "object with IDs as keys": (line) => ({ 7: line }),
};

for (const [kind, collect] of Object.entries(COLLECTIONS)) {
  test(`varies names one field of every item: ${kind}`, async () => {
    const define = (varies: string[]) => effect("refund", (_lines: unknown) => {}, { key: () => 7, varies });
    const [plain, advised, bare] = [define([]), define(["_lines.at"]), define(["at"])];
    const { error } = await runAgain((run) => plain(collect({ usd: 20, at: run.attempt })), "held");
    assert.match(error, /\{ varies: "_lines.FIELD" \} to its step or effect\. FIELD is/);
    await runAgain((run) => advised(collect({ usd: 20, at: run.attempt })));
    const other = await runAgain((run) => advised(collect({ usd: run.attempt, at: run.attempt })), "held");
    assert.match(other.error, /varies: \["_lines.at","_lines.FIELD"\]/);
    await runAgain((run) => bare(collect({ usd: 20, at: run.attempt })), "held");
  });
}

test("a change to a list's item warns against exempting the list", async () => {
  const mark = (lines: object[]) => void Object.assign(lines[0] ?? {}, { sent: true });
  const send = effect("send", mark, { key: () => 7 });
  const { error } = await runAgain(() => send([{ usd: 20 }]), "held");
  assert.match(error, /if it has an amount, add \.FIELD/);
});

test("a list without fields is advised by its name", async () => {
  const send = effect("send", (_tags: number[]) => {}, { key: () => 7 });
  const { error } = await runAgain((run) => send([run.attempt]), "held");
  assert.match(error, /\{ varies: "_tags" \}/);
  assert.doesNotMatch(error, /FIELD/);
});

test("the advice for a field of a list ends the hold", async (t) => {
  let refunds = 0;
  const pay = resource((_order: number, _lines: object[]) => void refunds++);
  const deploy = (varies: string[]) => effect("refund", pay, { key: (order) => order, varies });
  let refund = deploy([]);
  const { name, ended } = await start(t, sidecar, async (run) => {
    await refund(7, [{ usd: 20, at: run.attempt }]);
    assert.notEqual(run.attempt, 1);
  });
  assert.match((await ended()).error, /varies: "_lines.FIELD"/);
  refund = deploy(["_lines.at"]);
  await settle(t, sidecar, name, "new-path");
  assert.deepEqual([(await ended()).state, refunds], ["succeeded", 1]);
});

test("a hold shows a mistyped field beside the right one", async () => {
  const define = (varies: string[]) => effect("refund", (_id: number, _order: object) => {}, { key: () => 7, varies });
  const [mistyped, advised] = [define(["_order.tiemstamp"]), define(["_order.tiemstamp", "_order.timestamp"])];
  const { error } = await runAgain((run) => mistyped(7, { usd: 20, timestamp: run.attempt }), "held");
  assert.match(error, /varies: \["_order.tiemstamp","_order.timestamp"\]/);
  await runAgain((run) => advised(7, { usd: 20, timestamp: run.attempt }));
});

test("a renamed parameter neither holds nor hides an amount", async () => {
  const key = (order: number) => order;
  const first = effect("refund", (_order: number, _amount: number, _fee: number) => {}, { key });
  const minified = effect("refund", (_a: number, _fee: number, _amount: number) => {}, { key });
  await runAgain((run) => (run.attempt === 1 ? first : minified)(7, 20, 1));
  await runAgain((run) => (run.attempt === 1 ? first(7, 20, 1) : minified(7, 1, 20)), "held");
});

test("another class is another input, but a bundler's underscore is not", async () => {
  const greet = effect("greet", (_: { id: number; to: object }) => {}, { key: "id" });
  const greetAs = (later: object) => (run: Run) => greet({ id: 7, to: run.attempt === 1 ? new Person(7) : later });
  await runAgain(greetAs(new (class _Person extends Person {})(7)));
  await runAgain(greetAs({ name: 7 }), "held");
});

test("varies cures a hold, and the advice has the complete option", async () => {
  const send = (varies: string[]) => effect("send", (_: { id: number }) => {}, { key: "id", varies });
  const [first, cured] = [send(["text"]), send(["text", "meta.trace"])];
  const mail = (run: Run) => ({ id: 7, text: randomUUID(), meta: { trace: run.attempt, to: "ann" } });
  assert.match((await runAgain((run) => first(mail(run)), "held")).error, /\{ varies: \["text","meta.trace"\] \}/);
  await runAgain((run) => (run.attempt === 1 ? first : cured)(mail(run)));
});

test("a field that now holds a resource is not compared", async () => {
  const send = effect("send", (_: { id: number; via: object }) => {}, { key: "id" });
  await runAgain((run) => send({ id: 7, via: run.attempt === 1 ? { host: "a" } : resource({ host: "b" }) }));
});

test("marked objects identify a call without a key", async () => {
  const sent: unknown[] = [];
  const greet = effect("greet", (to: Person, _via: object) => sent.push(to.name));
  const mailer = () => resource({ id: randomUUID() });
  await runAgain(async () => [await greet(new Person("ann"), mailer()), await greet(new Person("bob"), mailer())]);
  assert.deepEqual(sent, ["ann", "bob"]);
});

test("a marked plain object identifies no call", async () => {
  let sent = 0;
  const send = effect("send", (_via: object) => ++sent);
  await runAgain(() => send(resource({ id: randomUUID() })));
  assert.equal(sent, 1);
});

test("an effect keeps its result if it makes an input unreadable", async () => {
  const { proxy, revoke } = Proxy.revocable({ cents: 20 }, {});
  const pay = effect(
    "pay",
    resource((_: { id: number; draft: object }) => revoke() ?? "paid"),
    { key: "id" },
  );
  assert.equal((await play(() => pay({ id: 7, draft: proxy }))).result, "paid");
});

test("an approver is not shown what an effect has captured, nor a resource", async () => {
  const secret = randomUUID();
  const pay = effect("pay", (_: object) => secret, { approval: true, key: () => 7 });
  const { approvalRequests } = await play(() => pay({ cents: 20, via: resource({ secret }) }));
  assert.deepEqual(approvalRequests[0]?.[1], { cents: 20, via: null });
});

test("a function counts by what it had captured when it was wrapped", async () => {
  const log: string[] = [];
  const chargeFor = (customer: string, varies: string[] = []) => effect("charge", () => log.push(customer), { varies });
  const [ann, annAgain, bob, anyone] = [
    chargeFor("ann"),
    chargeFor("ann"),
    chargeFor("bob"),
    chargeFor("bob", ["customer"]),
  ];
  await runAgain((run) => (run.attempt === 1 ? ann : annAgain)());
  await runAgain((run) => (run.attempt === 1 ? ann : anyone)());
  assert.match((await runAgain((run) => (run.attempt === 1 ? ann : bob)(), "held")).error, /value of customer,/);
});

test("an unmarked captured object rejects the first call", async () => {
  const crm = new (class Crm {})();
  const read = step("read", () => String(crm));
  assert.match((await play(() => read())).error, /compare crm \(Crm\).*\{ varies: "crm" \}/);
});

test("a bound function counts by its object's present data", async () => {
  function greet(this: Person): void {}
  const person = new Person("");
  const bound = effect("greet", greet.bind(person));
  const handler = (run: Run) => Object.assign(person, { name: customerOf(run) }) && bound();
  assert.match((await runAgain(handler, "held")).error, /value of this.name,/);
});

test("varies takes a position or a path, and may name an optional field", async () => {
  type Mail = { text?: string; meta: { trace?: string; to: string } };
  const varies = ["1.text", "mail.meta.trace"];
  const send = effect("send", (_id: number, mail: Mail) => mail && undefined, { key: (id) => id, varies });
  const full = { text: "hi", meta: { trace: "a", to: "ann" } };
  await runAgain((run) => send(7, run.attempt === 1 ? full : { meta: { to: "ann" } }));
  await runAgain((run) => send(7, run.attempt === 1 ? { meta: { to: "ann" } } : full));
  const { error } = await runAgain((run) => send(7, run.attempt === 1 ? full : { meta: { to: "bob" } }), "held");
  assert.match(error, /another value of mail.meta.to,/);
});

test("two calls of one attempt share a key only if they differ as allowed", async () => {
  const send = effect("send", (_: { id: number; to: string; text: string }) => {}, { key: "id", varies: "text" });
  const twice = (to: string) => () => send({ id: 7, to: "ann", text: "a" }).then(() => send({ id: 7, to, text: "b" }));
  assert.equal((await play(twice("ann"))).state, "succeeded");
  assert.match((await play(twice("bob"))).error, /one key and different arguments/);
});

test("a mistaken varies is rejected", () => {
  const send = (_: { order: number; text: string }) => {};
  assert.throws(() => effect("send", send, { key: "order", varies: 7 as never }), /varies must be the names/);
  assert.throws(() => effect("send", send, { key: "order", varies: "order" }), /order identifies a call/);
  assert.throws(() => step("send", send, { varies: "text" }), /Pass a key without it/);
});

// ---- definitions

test("a definition inside a run fails it, even if the handler catches that", async () => {
  class Account {
    charge = effect("charge", () => {});
  }
  for (const define of [() => step("draft", () => {}), () => new Account()]) {
    const { state, error } = await play(async () => Promise.resolve().then<unknown>(define).catch(String), {
      attempts: 1,
    });
    assert.notEqual(state, "succeeded");
    assert.match(error, /is defined inside a run.*top of a module.*class field.*lazily/);
  }
});

test("a module that the handler imports may define a step", async (t) => {
  const folder = mkdtempSync(join(tmpdir(), "tenure-"));
  t.after(() => rmSync(folder, { recursive: true }));
  const client = join(__dirname, "../src/index.js");
  const sources = {
    "a.cjs": `exports.ask = require(${JSON.stringify(client)}).step("ask", () => 7);`,
    "b.mjs": `import { step } from "${pathToFileURL(client)}"; export const ask = step("ask", () => 7);`,
  };
  for (const [name, source] of Object.entries(sources)) {
    writeFileSync(join(folder, name), source);
    const ended = await play(async () => (await import(pathToFileURL(join(folder, name)).href)).ask());
    assert.equal(ended.result, 7, ended.error);
  }
});

// ---- long-lived objects

test("a service counts whole, apart from what varies", async () => {
  @data
  class Service {
    worker = "";
    customer = "";
    sent = 0;
    charge = effect("service", () => `${this.describe()} ${this.sent++}`, { varies: ["this.worker", "this.sent"] });
    describe(): string {
      return this.customer;
    }
  }
  const service = new Service();
  // Each attempt is in a new process.
  const serve = (customer: string) => Object.assign(service, { worker: randomUUID(), sent: 0, customer }).charge();
  await runAgain(() => serve("ann"));
  assert.match((await runAgain((run) => serve(customerOf(run)), "held")).error, /value of this.customer,/);
});

test("a service's total counts if the handler resets it", async () => {
  @data
  class Books {
    total = 0;
    add = effect("books", () => {
      this.total += 100;
    });
  }
  const books = new Books();
  const handler = async (run: Run) => {
    books.total = 0;
    await books.add();
    assert.equal(run.attempt, 2);
  };
  assert.equal((await play(handler)).state, "held");
});

test("one long-lived object for each customer counts", async () => {
  @data
  class Account {
    readonly charge: () => Promise<string>;
    constructor(
      readonly id: string,
      card = id,
    ) {
      this.charge = effect("account", () => card);
    }
  }
  const queue = [new Account("ann"), new Account("bob")];
  await runAgain(async () => queue.shift()?.charge(), "held");
});

// ---- changes

for (const wrap of [step, effect] as Wrap[]) {
  for (const varies of [[], ["this.total"]]) {
    test(`a total that a ${wrap.name} keeps in this is never short, with varies: [${varies}]`, async () => {
      function count(this: { total: number }, _item: number): void {
        this.total += 100;
      }
      const add = wrap("add", count, { varies });
      const handler = async (run: Run) => {
        const books = { total: 0 };
        for (const item of [1, 2, 3]) {
          await Reflect.apply(add, books, [item]);
          assert.ok(item === 1 || run.attempt > 1 || !run.payload);
        }
        return books.total;
      };
      assert.equal((await play(handler)).result, 300);
      const { state, error } = await play(handler, { payload: "fails once" });
      assert.equal(state, varies.length ? "succeeded" : "held");
      if (!varies.length) assert.match(error, /has changed .*total.* \{ varies: "this.total" \}/);
    });
  }
}

test("a change to one part of a field excuses no other part", async () => {
  type Shop = { order: { customer: string; paid: boolean; receipt?: object } };
  const paid = { paid: true, receipt: { id: 5 } };
  const pay = effect("pay", function (this: Shop) {
    Object.assign(this.order, paid);
  });
  const reload = (run: Run, customer: string) =>
    pay.call({ order: { customer, paid: false, ...(run.attempt > 1 && paid) } });
  await runAgain((run) => reload(run, "ann"));
  assert.match((await runAgain((run) => reload(run, customerOf(run)), "held")).error, /of this.order.customer,/);
});

// ---- tools

const TOOLS: Record<string, (read: (customer: unknown) => void, customer: string) => () => unknown> = {
  text: (read, customer) => () => read(customer),
  object(read, name) {
    const customer = new Person(name);
    return () => read(customer.name);
  },
  "inner function"(read, customer) {
    const inner = () => read(customer);
    return () => inner();
  },
  "bound method"(read, customer) {
    class Orders extends Person {
      list(): void {
        read(this.name);
      }
    }
    return Orders.prototype.list.bind(new Orders(customer));
  },
};

for (const [how, build] of Object.entries(TOOLS)) {
  test(`a tool that captures the customer's ${how} works, and gives nobody else its result`, async (t) => {
    const served: unknown[] = [];
    const read = resource((customer: unknown) => void served.push(customer));
    const serve = (customer: string) => runScript(undefined, [build(read, customer)]);
    await runAgain(async () => [await serve("ann"), await serve("bob")]);
    assert.deepEqual(served.splice(0), ["ann", "bob"]);

    const handler = async (run: Run) => {
      Object.assign(currentRun.getStore()?.context.connection ?? assert.fail(), { quietMs: 100 });
      await serve(customerOf(run));
      assert.equal(run.attempt, 2);
    };
    const { held } = await (await start(t, sidecar, handler)).ended();
    assert.deepEqual([held, served], [true, ["ann"]]);
  });
}

class Crm {
  constructor(readonly customer: string) {}
  read(): string {
    return this.customer;
  }
  readLater(): () => string {
    return () => this.customer;
  }
}

test("a tool that captures an unmarked object needs a context", async () => {
  const serve = (context: unknown) => () => {
    const crm = new Crm("ann");
    return runScript(context, [() => crm.read()]);
  };
  const { state, error } = await play(serve(undefined));
  assert.equal(state, "failed");
  assert.match(error, /agent "agent" has not started.* crm \(Crm\).*data\(Crm\).*\{ varies: "crm" \}.*\{ key \}/);
  await runAgain(serve({ customer: "ann" }));
});

test("a tool whose captures cannot be read needs a context", async () => {
  const serve = (context: unknown) => () => runScript(context, [new Crm("ann").readLater()]);
  assert.match((await play(serve(undefined))).error, /nothing can read what the function tools.tool00 has captured/);
  await runAgain(serve({ customer: "ann" }));
});

test("a tool's helper object does not hide the customer", async () => {
  const crmFor = (customer: string) => ({ read: () => customer });
  const { error } = await runAgain((run) => {
    const crm = crmFor(customerOf(run));
    return runScript(undefined, [() => crm.read()]);
  }, "held");
  assert.match(error, /agent \(loop\) has a stored outcome for another value of crm.read.customer,.*its adapter/);
});

test("a tool that is older than the run counts by its first copy", async () => {
  const buildTool =
    (calls: number[] = []) =>
    () =>
      calls.push(1);
  const tools = [buildTool()];
  await runAgain(() => runScript(undefined, tools));
});

// ---- a real cluster

test("accepting excuses one input of one call", async (t) => {
  const bank: number[] = [];
  const refund = effect("refund", (it: { order: number; amount: number; to: string }) => bank.push(it.amount), {
    key: "order",
  });
  const attempts = [
    { amount: 20, to: "ann" },
    { amount: 50, to: "ann" },
    { amount: 50, to: "bob" },
  ];
  const { name, ended } = await start(t, sidecar, async () => {
    await refund({ order: 7, ...((attempts.length > 1 ? attempts.shift() : attempts[0]) ?? assert.fail()) });
    assert.equal(attempts.length, 1);
  });
  for (const input of ["amount", "to"]) {
    const { held, error } = await ended();
    assert.ok(held);
    assert.match(error, new RegExp(`another value of ${input},`));
    await settle(t, sidecar, name, "completed");
  }
  assert.deepEqual([(await ended()).state, bank], ["succeeded", [20]]);
});

for (const timesOut of [false, true]) {
  for (const amount of [20, 50]) {
    test(`a later occurrence refunds ${amount} after ${timesOut ? "a timeout" : "a refund"} of 20`, async (t) => {
      const runs: Run[] = [];
      const keys: unknown[] = [];
      function send({ order }: { order: number; amount: number }): void {
        keys.push(runs.at(-1)?.key(`refund-${order}`));
        if (timesOut && runs.length === 1) throw new Permanent("no response");
      }
      const refund = effect("refund", send, { key: "order", scope: "job", inDoubt: "repeat" });
      const job = await start(t, sidecar, (run) => refund({ order: 7, amount: runs.push(run) > 1 ? amount : 20 }));
      await job.ended();
      await job.agent.triggerJob(job.name);
      await eventually(() => runs.length > 1);
      const { held, state } = await job.ended();
      assert.equal(held ? "held" : state, amount === 20 ? "succeeded" : "held");
      assert.deepEqual(keys, Array(timesOut && amount === 20 ? 2 : 1).fill(runs[0]?.key("refund-7")));
    });
  }
}

test("a changed inner object needs another approval", async () => {
  const refunded: unknown[] = [];
  function pay(this: Person): void {
    refunded.push((this.name as Person).name);
  }
  const refund = effect("refund", pay, { approval: true });
  const amounts = [20];
  const handler = () => refund.call(new Person(new Person(amounts.shift() ?? 9_000)));
  const { approvalRequests } = await play(handler, { approve: () => true });
  assert.deepEqual(
    approvalRequests.map(([, shown]) => shown),
    [20, 9_000].map((name) => ({ this: { name: { name } }, arguments: [] })),
  );
  assert.deepEqual(refunded, [9_000]);
});

test("an approval of a private amount covers no other", async () => {
  const paid: unknown[] = [];
  function pay(this: { _amount: number; password: string }): void {
    paid.push(this._amount);
  }
  const refund = effect("refund", pay, { approval: true });
  const amounts = [20];
  const { approvalRequests } = await play(() => refund.call({ _amount: amounts.shift() ?? 50, password: "hunter2" }));
  assert.deepEqual(
    approvalRequests.map(([, shown]) => shown),
    [20, 50].map((_amount) => ({ this: { _amount, password: "***" }, arguments: [] })),
  );
  assert.deepEqual(paid, [50]);
});

test("an approver sees the fields of a marked argument", async () => {
  const greet = effect("greet", (_to: Person) => {}, { approval: true });
  const { state, approvalRequests } = await play(() => greet(new Closed("ann") as never));
  assert.deepEqual([state, approvalRequests[0]?.[1]], ["succeeded", { name: "ann" }]);
});
