/** The reading of requests, responses, prices and providers' errors, in cases that need no sidecar. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { roundUp } from "../src/base/amounts.js";
import { InvalidArgument } from "../src/base/errors.js";
import { Permanent } from "../src/base/outcomes.js";
import { meteredFetch } from "../src/models/metering/fetch.js";
import { completePrice, costOf, highestCost } from "../src/models/metering/prices.js";
import { kindOf, readRequest } from "../src/models/metering/requests.js";
import { ResponseReader } from "../src/models/metering/responses.js";
import { readUsage } from "../src/models/metering/usage.js";
import { deferralOf, patient } from "../src/models/providers/deferrals.js";
import { Model } from "../src/models/providers/outages.js";
import "./support/prices.js";

const OPENAI = { seller: "https://api.openai.com/v1/chat/completions" };

function micros(answer: Record<string, unknown>, price?: { input: number; output: number }): number {
  const costs = readUsage(answer).map(
    (call) => costOf(call, "", { ...OPENAI, price: price && completePrice(price) }) ?? Number.NaN,
  );
  return roundUp(costs.reduce((sum, cost) => sum + cost));
}

test("a stream passes unchanged, less its usage event, wherever it is split", () => {
  for (const end of ["\n\n", "\r\n\r\n"]) {
    const text = `data: {"choices":[{"delta":{"content":"é€"},"finish_reason":"stop"}]}${end}: ping${end}`;
    const usage = `data: {"choices":[],"usage":{"prompt_tokens":3}}${end}`;
    const done = `data: [DONE]${end}`;
    const bytes = Buffer.from(text + usage + done);
    for (let at = 0; at <= bytes.length; at++) {
      const reader = new ResponseReader(1, true);
      const passed = [reader.feed(bytes.subarray(0, at)), reader.feed(bytes.subarray(at)), reader.end()];
      assert.equal(Buffer.concat(passed).toString(), text + done);
      assert.deepEqual([reader.isUsageFinal, reader.answer?.usage], [true, { prompt_tokens: 3 }]);
    }
  }
});

test("a running total in a stream that is cut is not complete", () => {
  const reader = new ResponseReader(1, false);
  reader.feed(Buffer.from('data: {"choices":[{"delta":{}}],"usage":{"prompt_tokens":3}}\n\n'));
  reader.end();
  assert.deepEqual([reader.hasFullUsage, reader.answer?.usage], [false, { prompt_tokens: 3 }]);
});

test("an hour of timeouts takes a dozen probes", () => {
  const model = new Model();
  let sent = 0;
  for (let now = 0; now < 3_600_000; now += 1_000) {
    if (!model.admit(`${now}`, now)) continue;
    sent++;
    model.noteFailure(`${now}`, "r");
    model.noteUnconfirmed(`${now}`, 0, now);
  }
  assert.equal(sent, 3 + 11);
  model.noteAnswer("probe");
  assert.deepEqual(model.admit("next", 3_600_000), []);
});

test("a request is at fault only while others are answered", () => {
  const model = new Model();
  for (const run of "abcde") assert.equal(model.noteFailure("bad", run), false);
  const faults = [..."fgh"].map((run) => {
    model.noteAnswer("good");
    return model.noteFailure("bad", run);
  });
  assert.deepEqual(faults, [false, false, true]);
});

test("no reading counts less than the reported total", () => {
  const usage = { prompt_tokens: 10, completion_tokens: 5 };
  const price = { input: 1, output: 10 };
  const beside = { ...usage, total_tokens: 18, completion_tokens_details: { reasoning_tokens: 3 } };
  assert.equal(micros({ usage: beside }, price), 90);
  assert.equal(micros({ usage: { ...beside, total_tokens: 15 } }, price), 60);
  assert.equal(micros({ usage: { ...usage, total_tokens: 115 } }, price), 1_060);
  const iterations = [{ type: "compaction", input_tokens: 100, output_tokens: 10 }];
  assert.equal(micros({ usage: { input_tokens: 10, output_tokens: 5, iterations } }, price), 260);
  assert.throws(() => readUsage({ usage: { prompt_tokens: -1 } }));
});

test("listed prices cover long prompts, long-lived cache writes, searches and embeddings", () => {
  const model = "claude-sonnet-4-5";
  assert.equal(micros({ model, usage: { input_tokens: 300_000 } }), 1_800_000);
  const written = { cache_creation_input_tokens: 100, cache_creation: { ephemeral_1h_input_tokens: 100 } };
  assert.equal(micros({ model, usage: { input_tokens: 0, ...written } }), 600);
  assert.equal(micros({ model, usage: { input_tokens: 1, server_tool_use: { web_search_requests: 2 } } }), 20_003);
  assert.equal(micros({ model: "text-embedding-3-small", usage: { prompt_tokens: 1_000 } }), 20);
});

test("a reservation covers the dearest tier, every choice, and input that the request only refers to", () => {
  const read = (body: object) =>
    readRequest("/v1/responses", JSON.stringify(body), { input: 50_000, output: 700 }, new Map([["known", 900]]));
  const request = read({ model: "gpt-5", max_tokens: 100, n: 3 });
  const usage = { prompt_tokens: request.input, completion_tokens: 300 };
  const dearest = micros({ model: "gpt-5", service_tier: "priority", usage });
  assert.equal(roundUp(highestCost(request, OPENAI) ?? 0), dearest);
  assert.equal(read({}).output, 700);
  const image = { input: [{ type: "input_image", image_url: "x" }] };
  const unseen = [
    { previous_response_id: "other" },
    { tools: [{ type: "web_search" }] },
    { input: [{ type: "file" }] },
  ];
  for (const body of unseen) assert.ok(read(body).input > 50_000);
  assert.ok(read(image).input > 12_000);
  assert.equal(Math.floor(read({ previous_response_id: "known" }).input / 1_000), 1);
  const paths = ["/v1/messages", "/v1/messages/count_tokens", "/v1/files", "/v1/images/generations"];
  assert.deepEqual(
    paths.map((path) => kindOf("POST", path)),
    ["model", "free", "free", "unknown"],
  );
});

test("only throttling and overload are deferrals, with the provider's delay", () => {
  const failure = (status: number, headers: object = {}, error: object = {}) =>
    Object.assign(new Error("failed"), { status, headers, error });
  const date = "Mon, 01 Jan 2024 00:00:00 GMT";
  const reset = { "x-ratelimit-remaining-tokens": "0", "x-ratelimit-reset-tokens": "6m0s" };
  const cases: [unknown, number | undefined][] = [
    [failure(429, { "retry-after": "2" }), 2_000],
    [failure(503, { "Retry-After-Ms": "250" }), 250],
    [failure(529, { date, "retry-after": "Mon, 01 Jan 2024 00:00:09 GMT" }), 9_000],
    [failure(429, { "retry-after": "999999" }), 86_400_000],
    [failure(429, { "retry-after": "-1" }), 0],
    [failure(429, reset), 60_000],
    [failure(429, {}, { message: "Please try again in 1.5s." }), 1_500],
    [new Error("wrapped", { cause: failure(429) }), 0],
    [new AggregateError([failure(429), failure(429, { "retry-after": "3" })]), 3_000],
    [new AggregateError([failure(429), new Error("bug")]), undefined],
    [failure(429, {}, { code: "insufficient_quota" }), undefined],
    [failure(429, {}, { message: "Request too large for gpt-5" }), undefined],
    [failure(429, { "x-should-retry": "false" }), undefined],
    [failure(500), undefined],
    [new Permanent("chosen", { cause: failure(429) }), undefined],
    ["429", undefined],
  ];
  for (const [index, [error, afterMs]] of cases.entries())
    assert.equal(deferralOf(error)?.afterMs, afterMs, `${index}`);
});

test("bad options are rejected at once", () => {
  const bad = [
    { prices: {} },
    { price: { input: 1 } },
    { price: { input: -1, output: 1 } },
    { outsideRun: "no" },
    ...[null, "gpt-4o", ["gpt-4o"], new Map(), { chat: "" }, { chat: { input: 1, output: 1 } }].map((models) => ({
      models,
    })),
    null,
  ];
  for (const options of bad) assert.throws(() => meteredFetch(options as never), InvalidArgument);
  assert.throws(() => patient("model" as never), InvalidArgument);
  assert.throws(() => patient(() => {}, { limit: 3 as never }), InvalidArgument);
});
