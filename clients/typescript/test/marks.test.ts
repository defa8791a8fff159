/** Which values the walk copies, skips and rejects. */

import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { EventEmitter } from "node:events";
import { readFileSync } from "node:fs";
import { createServer, Agent as HttpAgent } from "node:http";
import { Socket } from "node:net";
import { resolve } from "node:path";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { trace } from "@opentelemetry/api";
import { WebClient } from "@slack/web-api";
import { ToolLoopAgent } from "ai";
import OpenAI from "openai";
import { z } from "zod";
import { Inputs } from "../src/base/inputs/inputs.js";
import { KNOWN_CLIENTS } from "../src/base/inputs/known-clients.js";
import { isResource } from "../src/base/inputs/marks.js";
import { Agent, data, meteredFetch, resource } from "../src/index.js";

const OPTIONS = { failure: "it was not called", varies: [], advise: () => "" };
const digest = (value: unknown) => new Inputs([{ id: "0", names: ["input"], value }], OPTIONS).digest;

test("the known clients are resources", (t) => {
  const provider = createOpenAI({ apiKey: "none" });
  const { Client, Pool } = require("pg");
  const clients = {
    agent: new Agent("tests"),
    controller: new AbortController(),
    signal: new AbortController().signal,
    console,
    events: new EventEmitter(),
    fetch,
    metered: meteredFetch(),
    storage: new AsyncLocalStorage(),
    http: new HttpAgent(),
    server: createServer(),
    socket: new Socket(),
    mock: t.mock.fn(),
    provider,
    model: provider.chat("m"),
    embedding: provider.embedding("m"),
    loop: new ToolLoopAgent({ model: "m" }),
    openai: new OpenAI({ apiKey: "none" }),
    anthropic: new Anthropic({ apiKey: "none" }),
    axios: require("axios").create(),
    got: require("got"),
    undici: new (require("undici").Agent)(),
    client: new Client(),
    pool: new Pool(),
    slack: new WebClient(),
    tracer: trace.getTracer("tests"),
    queue: new (require("p-queue").default)(),
    limiter: new (require("bottleneck"))(),
    schema: z.object({}),
  };
  assert.deepEqual(
    Object.entries(clients).flatMap(([name, each]) => (isResource(each) ? [] : name)),
    [],
  );
});

test("a class that only has a client's name is not known", () => {
  class Client extends EventEmitter {
    customer = "ann";
    query(): void {}
  }
  assert.throws(() => digest(new Client()), /input \(Client\)/);
});

test("the guide lists the package of each known client", () => {
  const guide = readFileSync(resolve(__dirname, "../../../../docs/guide/typescript.md"), "utf8");
  assert.deepEqual(
    Object.keys(KNOWN_CLIENTS).filter((name) => !guide.includes(`\`${name}\``)),
    [],
  );
});

test("the nearest mark wins", () => {
  @resource
  class Base {
    constructor(readonly customer: string) {}
  }
  @data
  class Account extends Base {}
  class Premium extends Account {}
  assert.equal(digest(new Base("ann")), digest(new Base("bob")));
  assert.notEqual(digest(new Premium("ann")), digest(new Premium("bob")));
});

test("data needs toJSON for #private fields, also those of a subclass", () => {
  @data
  class Open {}
  class Closed extends Open {
    #amount = 20;
    read(): number {
      return this.#amount;
    }
  }
  assert.throws(() => data(Closed), /Closed has #private fields.*toJSON/);
  assert.throws(() => digest(new Closed()), /from its own toJSON method and add data\(Closed\)/);
  assert.throws(() => data({}), /must be a class/);
});

test("an inherited toJSON does not cover a subclass's #private fields", () => {
  @data
  class Entity {
    #id = 1;
    toJSON(): object {
      return { id: this.#id };
    }
  }
  class Plain extends Entity {}
  assert.equal(digest(new Plain()), digest(new Plain()));
  for (const Base of [Entity, Array, Map, Set, Date, TypeError] as (new () => object)[]) {
    class Refund extends Base {
      #usd = 0;
      set(usd: number): this {
        this.#usd = usd;
        return this;
      }
      read(): number {
        return this.#usd;
      }
    }
    assert.throws(() => digest(new Refund()), /from its own toJSON method and add data\(Refund\)/);
    assert.throws(() => digest(new (class extends Refund {})()), /its own toJSON/);
    assert.throws(() => data(Refund), /Refund has #private fields.*its own toJSON/);
    Object.assign(Refund.prototype, { toJSON: Refund.prototype.read });
    data(Refund);
    assert.notEqual(digest(new Refund().set(20)), digest(new Refund().set(50)));
  }
});

test("a toJSON method hides no field", () => {
  @data
  class Refund {
    constructor(readonly _amount: number) {}
    toJSON(): string {
      return "a refund";
    }
  }
  assert.notEqual(digest(new Refund(20)), digest(new Refund(50)));
});

test("data is not offered for a class of the runtime", () => {
  for (const value of [
    Promise.resolve(),
    new WeakMap(),
    new Request("https://shop.example", { method: "POST", body: "a" }),
  ]) {
    assert.throws(() => digest({ value }), /compare input.value .*pass its plain data instead/);
  }
});

test("values that mean something different have different digests", () => {
  const values = [
    ...[1, "1", true, null, "null", "", "\ud800", "\ud801", Number.NaN, new Date(1), "Date(1)", Symbol("a")],
    ...[[], {}, new Set(), new Map(), [[]], [null], { a: null }, { a: 1 }, [["a", 1]], new Map([["a", 1]])],
    ...[["a,b"], ["a", "b"], { "a.b": 1 }, { a: { b: 1 } }, Uint8Array.of(1), Int8Array.of(1), parseInt, parseFloat],
  ];
  assert.equal(new Set(values.map((each) => digest([each]))).size, values.length);
  assert.equal(digest([1n, -0, { a: undefined }, Buffer.of(1)]), digest([1, 0, {}, Uint8Array.of(1)]));
});

test("a shared object is read once", () => {
  let reads = 0;
  let graph: object = Object.defineProperty({}, "leaf", { enumerable: true, get: () => ++reads });
  for (let level = 0; level < 100; level++) graph = { left: graph, right: graph };
  digest(graph);
  assert.equal(reads, 1);
});

test("an input that cannot be read is rejected without its error's text", () => {
  const broken = Object.defineProperty({}, "card", { enumerable: true, get: () => assert.fail("hunter2") });
  assert.throws(
    () => digest(broken),
    ({ message }) => /input cannot be read/.test(message) && !/hunter2/.test(message),
  );
});
