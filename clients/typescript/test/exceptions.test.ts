import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import Anthropic from "@anthropic-ai/sdk";
import { Metadata } from "@grpc/grpc-js";
import { APICallError } from "ai";
import OpenAI from "openai";
import { errors as undici } from "undici";
import { decodeError, encodeError } from "../src/base/codec/exceptions.js";
import { NotNow, RecordInProgress } from "../src/index.js";
import { ResponseError } from "../src/session/records/evidence.js";

const decode = (text: string) => decodeError(text, {}, (part) => new Error(`lost ${part}`));
const rebuild = async <T>(error: T) => decode(await encodeError(error))?.error as T;

test("errors keep their classes and data", async () => {
  const headers = new Headers({ "retry-after": "3" });
  const metadata = new Metadata();
  metadata.set("retry", "later");
  for (const error of [
    "text",
    { code: 7n, at: new Date(0), ids: new Set([1]), author: "ann", maxTokens: 5 },
    new AggregateError([new TypeError("a", { cause: new RangeError("b") })]),
    new NotNow({ after: "3s" }),
    new RecordInProgress("claimed", { reason: "EFFECT_CLAIMED", facts: { key: "a" } }),
    new undici.SocketError("closed"),
    Object.assign(new Error("gRPC"), { code: 8, metadata }),
  ]) {
    assert.deepEqual(await rebuild(error), error);
  }
  for (const sdk of [OpenAI, Anthropic]) {
    const error = await rebuild(sdk.APIError.generate(429, { error: { code: "slow_down" } }, "", headers));
    assert.ok(error instanceof sdk.RateLimitError);
    assert.deepEqual([error.status, error.headers.get("retry-after")], [429, "3"]);
  }
  assert.ok(APICallError.isInstance(await rebuild(new APICallError({ message: "", url: "", requestBodyValues: {} }))));
  const timeout = await rebuild(new DOMException("late", "TimeoutError"));
  assert.deepEqual([timeout instanceof DOMException, timeout.name], [true, "TimeoutError"]);
});

test("a response keeps its body for both attempts", async () => {
  const error = new ResponseError(Response.json({ code: "declined" }, { status: 402 }), 402);
  for (const { response } of [await rebuild(error), error]) {
    assert.deepEqual(await (response as Response).json(), { code: "declined" });
  }
});

test("credentials are not stored", async () => {
  const secret = "hunter2hunter2";
  const error = Object.assign(new Error(`postgres://app:${secret}@db/x and Bearer ${secret}`), {
    url: new URL(`https://example.test/?key=${secret}`),
    headers: new Headers({ "set-cookie": secret }),
    rawHeaders: ["Accept", "*", "X-Api-Key", secret],
    config: { transformRequest: [], data: secret },
    body: JSON.stringify({ access_token: secret }),
    options: { auth: { pass: secret } },
  });
  const text = await encodeError(error);
  assert.deepEqual([text.includes("example.test"), text.includes(secret)], [true, false]);
});

test("a private field survives only in its getter", async () => {
  class Private extends Error {
    #code = 7;
    get code() {
      return this.#code;
    }
    isFinal() {
      return this.#code > 5;
    }
  }
  const error = await rebuild(new Private());
  assert.equal(error.code, 7);
  assert.throws(() => error.isFinal(), /lost isFinal/);
});

test("two equal classes are not guessed between", async () => {
  const twins = [1, 2].map(() => new (class Twin extends Error {})());
  for (const twin of twins) assert.equal(await rebuild(twin), undefined);
  assert.equal(twins.length, 2);
});

test("a new process finds a module's private class", async () => {
  class Declined extends Error {
    card = "visa";
  }
  class Gone extends Error {}
  const script = `
    import { decodeError } from ${JSON.stringify(require.resolve("../src/base/codec/exceptions.js"))};
    class Declined extends Error {}
    const [known, gone] = process.argv.slice(1).map((text) => decodeError(text, {})?.error);
    process.stdout.write(String([known instanceof Declined, known.card, gone]));`;
  const texts = await Promise.all([new Declined(), new Gone()].map(encodeError));
  const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "-e", script, ...texts]);
  assert.equal(stdout, "true,visa,");
});
