/** Data that an effect changes in its `this` holds a replay that loses it. */

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { test } from "node:test";
import { silent } from "../src/base/log.js";
import { data, type Run, resource } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { effect } from "./support/definitions.js";

const LOST = /\nheld: .*Accepting continues without that change/;

class MailClient {
  sent = 0;
  lastId = "";
}

class Line {
  count = 0;
  created = new Date(0);
  _tries = 0;
  receipt?: number;
}

/** An application's class, although it has a method like a client's. */
class Shop {
  apiKey = "hunter1";
  total: number | undefined = 0;
  cents = 1n;
  text = "open";
  day = new Date(0);
  empty: unknown = null;
  items: unknown[] = ["tea"];
  tags = new Set(["a"]);
  prices = new Map<unknown, number>([["tea", 1]]);
  bytes = new Uint8Array(2);
  book: Record<string, unknown> = { token: "hunter1" };
  nested = { shop: this, ann: { usd: 0 } };
  line = new Line();
  catalog = Array.from({ length: 5_000 }, (_, at) => at);
  headers = [["Authorization", "hunter1"]];
  url = "postgres://ann:hunter1@db";
  mail: MailClient | undefined = new MailClient();
  _seen: number[] = [];

  fetch(): void {}
}

resource(MailClient);
data(Line);
data(Shop);

type Change = (s: Shop) => unknown;
const set =
  (fields: object): Change =>
  (s) =>
    Object.assign(s, fields);

const REPORTED: [string, Change][] = [
  ["total", set({ total: 10 })],
  ["total", set({ total: undefined })],
  ["total", (s) => Reflect.deleteProperty(s, "total")],
  ["cents", (s) => s.cents++],
  ["text", set({ text: "paid" })],
  ["day", (s) => s.day.setTime(5)],
  ["day", set({ day: new Date(5) })],
  ["empty", set({ empty: new Line() })],
  ["added", set({ added: new Line() })],
  ["items", (s) => s.items.push(null)],
  ["items", (s) => s.items.pop()],
  ["items", set({ items: ["jam"] })],
  ["tags", (s) => s.tags.add("b")],
  ["prices", (s) => s.prices.set("tea", 2)],
  ["prices", (s) => s.prices.set({}, 2)],
  ["bytes", (s) => s.bytes.fill(1)],
  ["book", (s) => Object.assign(s.book, { hunter2: 1 })],
  ["nested", (s) => s.nested.ann.usd++],
  ["line", (s) => s.line.count++],
  ["line", (s) => Object.assign(s.line, { receipt: 5 })],
  ["catalog", (s) => s.catalog.push(1)],
  ["catalog", (s) => s.catalog.fill(0, 4_999)],
  ["_seen", (s) => s._seen.push(1)],
  ["line", (s) => s.line._tries++],
  ["apiKey", set({ apiKey: "hunter2" })],
  ["url", set({ url: "postgres://ann:hunter2@db" })],
  ["book", (s) => Object.assign(s.book, { token: "hunter2" })],
  ["headers", set({ headers: [["Authorization", "hunter2"]] })],
  ["items", (s) => s.items.push(new MailClient())],
];
const EXEMPT: Change[] = [
  set({ total: 0, items: ["tea"], day: new Date(0) }),
  (s) => s.mail && s.mail.sent++,
  set({ mail: undefined, empty: new MailClient() }),
];

/** Returns the warnings of a handler whose first attempt fails, and then its ending. */
async function play(work: (run: Run) => Promise<unknown>): Promise<string> {
  const warnings: string[] = [];
  const handler = async (run: Run) => {
    await work(run);
    if (run.attempt === 1) throw new Error("once more");
  };
  const logger = { ...silent, warn: (line: string) => void warnings.push(line) };
  const { state, error } = await runHandler(handler, { attempts: 2, logger });
  return `${warnings.join("\n")}\n${state}: ${error}`;
}

function pay<T extends object>(self: T, change: (self: T) => unknown, result?: unknown): Promise<unknown> {
  async function work(this: T) {
    await change(this);
    return result;
  }
  return effect("pay", work, { key: () => 7 }).call(self);
}

for (const [at, [field, change]] of REPORTED.entries()) {
  test(`change ${at} to ${field} holds only if it is lost`, async () => {
    const lost = await play(() => pay(new Shop(), change));
    assert.match(lost, new RegExp(`has changed Shop.${field}, which`));
    assert.match(lost, LOST);
    const reloaded = await play((run) => {
      const shop = new Shop();
      if (run.attempt > 1) change(shop);
      return pay(shop, change);
    });
    assert.match(reloaded, /\nsucceeded/);
    assert.doesNotMatch(lost, /hunter/);
  });
}

test("resources and equal values are no change", async () => {
  for (const change of EXEMPT) assert.equal(await play(() => pay(new Shop(), change)), "\nsucceeded: ", `${change}`);
  const send = (client: MailClient) => Object.assign(client, { sent: 1, lastId: "a" });
  assert.doesNotMatch(await play(() => pay(new MailClient(), send)), /changed/);
});

test("a change by another task during the call counts too", async () => {
  const lost = await play(async () => {
    const shop = new Shop();
    const events = new EventEmitter();
    events.once("start", () => shop.line.count++);
    await pay(shop, () => events.emit("start"));
  });
  assert.match(lost, /has changed Shop.line, which/);
});

test("an unmarked object that the call leaves behind is a change", async () => {
  assert.match(await play(() => pay(new Shop(), set({ empty: new WeakMap() }))), /Shop.empty, which.*\nheld/s);
});

test("a change inside another effect counts for the enclosing one", async () => {
  const inner = effect(
    "inner",
    function (this: Line, work: () => void) {
      work();
    },
    { key: () => 1 },
  );
  const change = (shop: Shop) => inner.call(new Line(), () => set({ total: 10 })(shop));
  assert.match(await play(() => pay(new Shop(), change)), /pay has changed Shop.total, which/);
});

test("a change that has no space beside its result prevents a success", async () => {
  const rows = Array.from({ length: 200_000 }, () => []); // They take much more space beside stored changes.
  const warnings = await play(async () => assert.deepEqual(await pay(new Shop(), set({ total: 1 }), rows), rows));
  assert.match(warnings, /has changed Shop.total/);
  assert.doesNotMatch(warnings, /\nsucceeded/);
});

test("varies cures the hold for a change", async () => {
  function work(this: Shop): void {
    this.total = 10;
  }
  const ended = await play((run) =>
    effect("pay", work, { varies: run.attempt > 1 ? "this.total" : [] }).call(new Shop()),
  );
  assert.match(ended, /pass \{ varies: \\"this.total\\" \}.*\nsucceeded/s);
});
