/** The real SDKs with a metered `fetch`, against a real sidecar and a model server that keeps its own bill. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { get } from "node:http";
import { after, before, beforeEach, test } from "node:test";
import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { generateText, type LanguageModel, streamText } from "ai";
import OpenAI, { AzureOpenAI } from "openai";
import { WebSocket } from "undici";
import { BudgetService, BudgetUnit, BudgetWindow } from "../src/base/generated/tenure/v1/budget_pb.js";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { LimitService } from "../src/base/generated/tenure/v1/limit_pb.js";
import { Agent, InvalidArgument, type JobOptions, meteredFetch, OverBudget, patient, type Run } from "../src/index.js";
import type { Account } from "../src/jobs/account.js";
import { currentRun } from "../src/jobs/current.js";
import { holdLimit } from "../src/jobs/limits.js";
import { currentMeteredRun } from "../src/models/current.js";
import { limitName } from "../src/models/metering/backoff.js";
import type { MeteredFetchOptions } from "../src/models/metering/fetch.js";
import { modelOf } from "../src/models/providers/outages.js";
import { rejectionIn } from "../src/models/providers/rejections.js";
import { createConnection } from "../src/session/connection/connection.js";
import type { Connection } from "../src/session/connection/types.js";
import { PATIENT } from "./support/connections.js";
import { step } from "./support/definitions.js";
import { type Extra, type Fault, type ModelServer, PRICE, startModelServer } from "./support/models.js";
import { eventually, freePort, type Sidecar, startSidecar } from "./support/sidecar.js";

type Work = (run: Run) => unknown;
const MODEL = "claude-sonnet-4-5";
const WAITS = { retryInitial: "10m", retryMax: "10m" } as const;
const quiet = { info() {}, warn() {}, error() {} };
const warnings: string[] = [];
const handlers = new Map<string, Work>();
let sidecar: Sidecar;
let server: ModelServer;
let operator: Connection;
let agent: Agent;
let serving: Promise<void>;

before(async () => {
  [sidecar, server] = await Promise.all([startSidecar(), startModelServer()]);
  operator = createConnection("operator", { ...PATIENT, address: sidecar.operatorAddress }, quiet);
  const logger = { ...quiet, warn: (text: string) => warnings.push(text) };
  agent = new Agent("spender", { ...PATIENT, address: sidecar.operatorAddress, slots: 8, logger });
  agent.job("paid-*", (run) => handlers.get(run.job)?.(run));
  serving = agent.run({ handleSignals: false });
});

after(async () => {
  await Promise.all([agent.close(), serving, operator.close()]);
  await Promise.all([sidecar.stop(), server.close()]);
});

beforeEach(() => {
  Object.assign(server.bill, { micros: 0, tokens: 0, requests: 0 });
  server.faults.length = warnings.length = 0;
  server.extra = {};
});

/** Returns one way to ask for a text for each SDK, API and mode. */
function callers(
  options: MeteredFetchOptions = {},
  { maxRetries = 0, model = MODEL, url = server.url, more = {} } = {},
) {
  const fetch = meteredFetch(options);
  const apiKey = "none";
  const baseURL = `${url}/v1`;
  const openai = new OpenAI({ fetch, apiKey, baseURL, maxRetries });
  const anthropic = new Anthropic({ fetch, apiKey, baseURL: url, maxRetries });
  const request = { model, max_tokens: 200, messages: [{ role: "user" as const, content: "hi" }], ...more };
  const input = { model, max_output_tokens: 200, input: "hi", ...more };
  const common = { prompt: "hi", maxOutputTokens: 200, maxRetries };
  const generate = (model: LanguageModel) => async () => (await generateText({ model, ...common })).text;
  const stream = (model: LanguageModel) => async () => streamText({ model, ...common, onError() {} }).text;
  const aiOpenai = createOpenAI({ fetch, apiKey, baseURL });
  const aiAnthropic = createAnthropic({ fetch, apiKey, baseURL });
  async function join<T>(events: Promise<AsyncIterable<T>>, textOf: (event: T) => unknown): Promise<string> {
    let text = "";
    for await (const event of await events) text += textOf(event) || "";
    return text;
  }
  const all = {
    chat: async () => (await openai.chat.completions.create(request)).choices[0]?.message.content,
    // A chunk without a choice would show as "?".
    chatStream: () =>
      join(openai.chat.completions.create({ ...request, stream: true }), ({ choices: [choice] }) =>
        choice ? choice.delta.content : "?",
      ),
    responses: async () => (await openai.responses.create(input)).output_text,
    responsesStream: () =>
      join(openai.responses.create({ ...input, stream: true }), (event) => "delta" in event && event.delta),
    messages: async () => ((await anthropic.messages.create(request)).content[0] as { text: string }).text,
    messagesStream: () => anthropic.messages.stream(request).finalText(),
    aiChat: generate(aiOpenai.chat(model)),
    aiChatStream: stream(aiOpenai.chat(model)),
    aiResponses: generate(aiOpenai(model)),
    aiResponsesStream: stream(aiOpenai(model)),
    aiMessages: generate(aiAnthropic(model)),
    aiMessagesStream: stream(aiAnthropic(model)),
  };
  return { all, openai, openChat: () => openai.chat.completions.create({ ...request, stream: true }) };
}

async function setBudget(name: string, usd: number): Promise<void> {
  const caps = [{ unit: BudgetUnit.USD_MICROS, window: BudgetWindow.MONTH, amount: BigInt(Math.round(usd * 1e6)) }];
  await operator.unary(BudgetService.method.setBudget, { name, spec: { caps }, actor: "test", reason: "test" });
}

async function useOf(name: string) {
  const { budgets } = await operator.unary(BudgetService.method.listBudgets, {});
  const use = budgets.find((each) => each.name === name)?.uses[0];
  assert.ok(use);
  return { spent: Number(use.spent), inDoubt: Number(use.inDoubt), reserved: Number(use.reserved) };
}

/** Keeps the faults of one job from pausing the next, because all share the agent and the model. */
function endBackoffs(): void {
  const connection = currentRun.getStore()?.context.connection ?? assert.fail();
  for (const path of ["chat/completions", "responses", "messages"]) {
    modelOf(connection, limitName(`${server.url}/v1/${path}`, MODEL)).noteAnswer("");
  }
}

/** Runs `work` as a new job, and returns the occurrence once the cluster has the report of its first run. */
async function runJob(work: Work, options: Partial<JobOptions> = {}) {
  const name = `paid-${handlers.size}`;
  let started = false;
  handlers.set(name, (run) => {
    started = true;
    endBackoffs();
    return work(run);
  });
  const definition = {
    owner: "tests",
    runbookUrl: "https://example.org/paid",
    attemptsMax: 1,
    estimatedCost: 0.000001,
  };
  await agent.applyJob(name, { ...definition, ...options });
  await agent.triggerJob(name);
  await eventually(() => started);
  return eventually(async () => {
    for await (const occurrence of agent.occurrences(name)) if (occurrence.state !== "running") return occurrence;
    return undefined;
  });
}

async function succeed(work: Work, options?: Partial<JobOptions>) {
  const occurrence = await runJob(work, options);
  assert.equal(occurrence.state, "succeeded", occurrence.error);
  return occurrence;
}

const costWarnings = () =>
  warnings.filter((text) => /price|cannot count|unconfirmed|background|to this process/.test(text));
const billed = () => server.bill.micros / 1e6;

const throttled = (headers: Record<string, string>): Fault => ({
  status: 429,
  error: { type: "rate_limit_error", message: "slow down" },
  headers,
});

for (const [name, options] of Object.entries({ listed: {}, given: { price: PRICE } })) {
  test(`every SDK's cost equals the bill at the ${name} price, also with streams and caching`, async () => {
    await setBudget(name, 1);
    const { cost } = await succeed(
      async (run) => {
        for (const [way, call] of Object.entries(callers(options).all)) {
          assert.equal(await call(), "héllo", way);
          assert.deepEqual(run.spent, { usd: server.bill.micros / 1e6, tokens: server.bill.tokens }, way);
        }
      },
      { budget: name },
    );
    assert.equal(cost.tokens, server.bill.tokens);
    assert.deepEqual(await useOf(name), { spent: server.bill.micros, inDoubt: 0, reserved: 0 });
    assert.deepEqual(costWarnings(), []);
  });
}

test("rejected requests and refused connections cost nothing", async () => {
  const { all } = callers({}, { maxRetries: 1 });
  const url = `http://127.0.0.1:${await freePort()}`;
  const { cost } = await succeed(async () => {
    for (const call of [all.chat, all.messagesStream, all.aiResponses]) {
      server.faults.push(throttled({ "retry-after-ms": "1" }));
      assert.equal(await call(), "héllo");
    }
    await assert.rejects(callers({}, { url }).all.chat());
  });
  assert.equal(server.bill.requests, 6);
  assert.deepEqual(cost, { usd: server.bill.micros / 1e6, tokens: server.bill.tokens });
});

test("resets, server errors, and cut or abandoned streams are unconfirmed, with their causes", async () => {
  await setBudget("doubts", 1);
  // Each call has a model of its own, because one model would back off.
  let number = 0;
  const next = () => callers({ price: PRICE }, { model: `doubt-${number++}` });
  const { openChat } = next();
  const leave = async () => {
    for await (const _ of await openChat()) break;
  };
  const cases: [Fault, () => Promise<unknown>][] = [
    ["reset", next().all.chat],
    ["reset", next().all.aiMessages],
    [{ status: 502, error: {} }, next().all.messages],
    ["cut", next().all.chatStream],
    ["cut", next().all.responsesStream],
    ["cut", next().all.messagesStream],
    ["stall", leave],
    ["stall", async () => (await openChat()).controller.abort()],
  ];
  let counted = 0;
  await succeed(
    async (run) => {
      for (const [fault, call] of cases) {
        server.faults.push(fault);
        await call().catch(() => {});
        await eventually(() => run.spent.usd > counted + (200 * PRICE.output) / 1e6);
        counted = run.spent.usd;
      }
      server.faults.push("stall");
      await openChat(); // never read, so it is still open when the run ends
    },
    { budget: "doubts" },
  );
  const { spent, inDoubt } = await useOf("doubts");
  assert.ok(spent > counted * 1e6 + 200 * PRICE.output && spent > server.bill.micros);
  assert.equal(inDoubt, spent);
  const { budgets } = await operator.unary(BudgetService.method.listBudgets, {});
  const causes = budgets.find((each) => each.name === "doubts")?.uses[0]?.causes.map((each) => each.text);
  assert.deepEqual(causes, [
    "5 calls lost the connection",
    "2 calls ended without being settled",
    "1 call got HTTP 502",
    "1 call reported no usage",
  ]);
});

test("a provider's own 500 is free, and defers a patient run", async () => {
  await setBudget("down", 1);
  for (const [name, call] of Object.entries(callers().all)) {
    server.faults.push({ status: 500, error: { type: "api_error", message: "down" } });
    const { state } = await runJob(patient(call), { budget: "down", ...WAITS });
    assert.equal(state, "retrying", name);
  }
  assert.equal((await useOf("down")).spent, 0);
});

test("failed attempts that only replay cost nothing", async () => {
  await setBudget("replays", 1);
  let job = "";
  const work = async (run: Run) => {
    job = run.job;
    await step("ask", () => "unmetered")();
    throw new Error("a tool has failed");
  };
  await runJob(work, { budget: "replays", attemptsMax: 2, estimatedCost: 0.1 });
  await eventually(async () => {
    for await (const { state } of agent.occurrences(job)) return state === "failed";
    return false;
  });
  assert.equal((await useOf("replays")).spent, 100_000);
});

test("a server that rejects the request for usage gets the caller's own request", async () => {
  server.faults.push({ status: 400, error: { message: "unknown field stream_options" } });
  await succeed(async () => assert.equal(await callers().all.chatStream(), "héllo"));
  assert.equal(server.bill.requests, 2);
});

test("an exhausted budget stops the run through every SDK, without a request, a retry or a failure", async () => {
  const stop = async ([way, call]: [string, () => Promise<unknown>]) => {
    await setBudget(way.toLowerCase(), 0.001);
    // With this many retries, an SDK that retried would not end.
    const { state, error } = await runJob(call, { budget: way.toLowerCase() });
    assert.ok(["pending", "retrying"].includes(state), `${way} is ${state}: ${error}`);
  };
  await Promise.all(Object.entries(callers({}, { maxRetries: 1_000 }).all).map(stop));
  assert.equal(server.bill.requests, 0);
});

test("a handler can catch OverBudget, and finish with less", async () => {
  const { all } = callers();
  const work = async () => {
    for (const call of [all.chat, all.chatStream, all.messages, all.aiChat]) await assert.rejects(call, OverBudget);
  };
  await succeed(work, { maxCost: 0.001 });
});

test("concurrent runs stay under a shared cap", async () => {
  await setBudget("shared", 0.1);
  const calls = Object.values(callers({ wait: 0 }).all).slice(0, 5);
  const started = new Set<unknown>();
  const spend = (call: () => Promise<unknown>) => async () => {
    started.add(call);
    await eventually(() => started.size === calls.length);
    const loop = async () => {
      for (;;) await call();
    };
    await Promise.all([assert.rejects(loop, OverBudget), assert.rejects(loop, OverBudget)]);
  };
  await Promise.all(calls.map((call) => succeed(spend(call), { budget: "shared" })));
  assert.ok(server.bill.micros > 0 && server.bill.micros <= 100_000, String(server.bill.micros));
  assert.deepEqual(await useOf("shared"), { spent: server.bill.micros, inDoubt: 0, reserved: 0 });
});

test("a budget that is lowered during a run withdraws its allowance", async () => {
  await setBudget("lowered", 10);
  const { chat } = callers().all;
  const work = async () => {
    await chat();
    await setBudget("lowered", 0.002);
    // The allowance stays reserved until the client has confirmed the change.
    await eventually(async () => (await useOf("lowered")).reserved < 2_000);
    await assert.rejects(chat, OverBudget);
  };
  await succeed(work, { budget: "lowered", estimatedCost: 5 });
  assert.equal(server.bill.requests, 1);
});

/** Returns the millionths of a dollar that the next attempt needs, after a budget has rejected `work`. */
async function needOf(work: () => Promise<unknown>): Promise<number> {
  const error = await work().catch((error) => rejectionIn(error) ?? error);
  assert.ok(error instanceof OverBudget, String(error));
  return Number(error.facts.needed_usd_micros);
}

test("the failed tries of an SDK are not a need", async () => {
  const { chat } = callers({}, { maxRetries: 2 }).all;
  await setBudget("tiny", 0.000001);
  let reserved = 0;
  const measure = async () => {
    reserved = await needOf(chat);
  };
  await succeed(measure, { budget: "tiny" });
  await setBudget("outage", (2.5 * reserved) / 1e6);
  server.faults.push({ status: 502, error: { message: "down" }, headers: { "retry-after-ms": "1" } }, "reset");
  const ask = step("ask", () => chat());
  const needs: number[] = [];
  await runJob(async () => needs.push(await needOf(ask)), { budget: "outage" });
  assert.deepEqual([needs, server.bill.requests], [[reserved], 2]);
});

test("an error or a cut inside a successful response is not a need", async () => {
  const { chatStream, responsesStream, messagesStream } = callers().all;
  const inBand = { status: 200, error: { type: "overloaded_error", message: "Overloaded" } };
  let number = 0;
  for (const call of [chatStream, responsesStream, messagesStream]) {
    for (const fault of [inBand, "cut"] as const) {
      const budget = `in-band-${number++}`;
      await setBudget(budget, 0.000001);
      let reserved = 0;
      const work = async () => {
        reserved = await needOf(call);
        await setBudget(budget, (1.5 * reserved) / 1e6);
        server.faults.push(fault);
        await call().catch(() => {});
        assert.equal(await needOf(call), reserved);
      };
      await succeed(work, { budget });
    }
  }
  assert.equal(server.bill.requests, number);
});

test("an SDK's timeout is named as the cause", async () => {
  const never: typeof fetch = (_, init) =>
    new Promise((_, reject) => init?.signal?.addEventListener("abort", () => reject(init.signal?.reason)));
  const openai = new OpenAI({
    fetch: meteredFetch({ fetch: never }),
    apiKey: "none",
    baseURL: server.url,
    maxRetries: 0,
  });
  await setBudget("slow", 1);
  const ask = () => openai.chat.completions.create({ model: MODEL, messages: [] }, { timeout: 200 });
  await succeed(() => assert.rejects(ask, /timed out/), { budget: "slow", estimatedCost: 0.5 });
  const { budgets } = await operator.unary(BudgetService.method.listBudgets, {});
  assert.equal(budgets.find((each) => each.name === "slow")?.uses[0]?.causes[0]?.code, "timeout");
});

test("the cost in a gateway's header counts", async () => {
  const fetch: typeof globalThis.fetch = async (...request) => {
    const response = await globalThis.fetch(...request);
    return new Response(response.body, { headers: [...response.headers, ["x-litellm-response-cost", "0.2"]] });
  };
  assert.equal((await succeed(callers({ fetch }).all.chat)).cost.usd, 0.2);
});

test("only the last try of a failed step is a need", async () => {
  for (const [questions, need] of Object.entries({ aaa: 2e6, abc: 6e6, aab: 4e6 })) {
    await setBudget(questions, 5);
    const needs: number[] = [];
    const work = async (run: Run) => {
      const ask = step("ask", async (_question: string) => {
        (await run.reserve({ usd: 2 })).settle({ usd: 2 });
        throw new RangeError("a useless answer");
      });
      const tryEach = async () => {
        for (const question of questions) {
          await ask(question).catch((error) => error instanceof RangeError || Promise.reject(error));
        }
      };
      needs.push(await needOf(tryEach));
    };
    await runJob(work, { budget: questions });
    assert.deepEqual(needs, [need]);
  }
});

test("a model without a price is not called under a cap in dollars, and otherwise counts its tokens", async () => {
  const { chat } = callers({}, { model: "home-made" }).all;
  const capped = await runJob(chat, { maxCost: 1 });
  assert.equal(capped.state, "failed");
  assert.match(capped.error, /price of model "home-made" is unknown.*meteredFetch\(\{ models:/);
  assert.equal(server.bill.requests, 0);
  assert.equal((await succeed(chat)).cost.tokens, server.bill.tokens);
});

test("a request outside a run is sent only if that is allowed", async () => {
  await assert.rejects(callers().all.messages, InvalidArgument);
  assert.equal(server.bill.requests, 0);
  assert.equal(await callers({ outsideRun: "allow" }).all.chat(), "héllo");
});

test("a 429 defers a patient run, and holds the limit of the fetch or the one named after the provider", async () => {
  const cases = [
    ["own", callers({ limit: "own" }).all.chat, ["openai"]],
    ["anthropic", callers().all.messages, ["openai", "anthropic"]],
    ["model", callers().all.aiChatStream, ["openai", "model"]],
  ] as const;
  for (const name of ["own", "openai", "anthropic", "model"]) {
    const bounds = { requestsPerMinute: 1_000n, runsAtOnce: 10n };
    await operator.unary(LimitService.method.setLimit, { name, bounds, actor: "test", reason: "test" });
  }
  const expected = [];
  for (const [name, call, limits] of cases) {
    server.faults.push(throttled({ "retry-after": "600" }));
    const { state, error } = await runJob(patient(call), { limits });
    assert.ok(["pending", "retrying"].includes(state), `${name} is ${state}: ${error}`);
    expected.push(name);
    const held = (await operator.unary(LimitService.method.listLimits, {})).limits.filter((each) => each.heldForMs);
    assert.deepEqual(held.map((each) => each.name).sort(), expected.toSorted());
  }
  // A request that the limit does not admit is not sent, costs nothing and defers its run.
  const { state, cost } = await runJob(callers({ limit: "own" }).all.messages);
  assert.ok(["pending", "retrying"].includes(state), state);
  assert.deepEqual([cost.tokens, server.bill.requests], [0, 3]);
});

test("patient waits for an overload inside a stream, and not for a billing error", async () => {
  const { all } = callers();
  await succeed(async () => {
    server.faults.push({ status: 200, error: { type: "overloaded_error", message: "Overloaded" } });
    await assert.rejects(patient(all.messagesStream), { name: "NotNow" });
    for (const call of [all.chat, all.messages, all.aiChat, all.aiChatStream]) {
      server.faults.push({ status: 429, error: { code: "insufficient_quota", message: "check your plan" } });
      await assert.rejects(patient(call), (error: Error) => error.name !== "NotNow");
    }
  });
});

test("manual reservations are settled, freed or in doubt, and totals are reported during the run", async () => {
  await setBudget("manual", 1);
  const work = async (run: Run) => {
    (await run.reserve({ usd: 0.5 })).settle({ usd: 0.1 });
    const freed = await run.reserve({ usd: 0.5 });
    freed.free();
    assert.throws(() => freed.settle({ usd: 0 }), InvalidArgument);
    {
      await using _ = await run.reserve({ usd: 0.2 });
    }
    await assert.rejects(run.reserve({ usd: 0.8 }), OverBudget);
    for (const bad of [{}, { usd: -1 }, { usd: "1" }, { tokens: 0.5 }, { dollars: 1 }, 3]) {
      assert.throws(() => run.spend(bad as never), InvalidArgument);
    }
    run.spend({ usd: 2 });
    await eventually(async () => (await useOf("manual")).spent === 2_300_000);
  };
  await succeed(work, { budget: "manual" });
  assert.deepEqual(await useOf("manual"), { spent: 2_300_000, inDoubt: 200_000, reserved: 0 });
});

test("a Request object is metered, and a model API in another format is not called uncounted", async () => {
  const fetch = meteredFetch();
  const init = { method: "POST", body: JSON.stringify({ model: MODEL, max_tokens: 200 }) };
  const { cost } = await succeed(async () => {
    await (await fetch(new Request(`${server.url}/v1/messages`, init))).json();
    await assert.rejects(fetch(`${server.url}/v1beta/models/gemini-2.5-pro:generateContent`, init), InvalidArgument);
  });
  assert.deepEqual([cost.tokens, server.bill.requests], [server.bill.tokens, 1]);
});

test("a reservation waits for another one to end, unless its signal aborts", async () => {
  const work = async (run: Run) => {
    const first = await run.reserve({ usd: 0.6 });
    const cancel = new AbortController();
    const given = run.reserve({ usd: 0.6, signal: cancel.signal });
    const patientOne = run.reserve({ usd: 0.6 });
    cancel.abort(new Error("gave up"));
    await assert.rejects(given, /gave up/);
    first.settle({ usd: 0.1 });
    (await patientOne).settle({ usd: 0.2 });
  };
  assert.equal((await succeed(work, { maxCost: 1 })).cost.usd, 0.3);
});

test("a lost run settles its real cost in place of its allowance", async () => {
  await setBudget("lost", 1);
  const work = async (run: Run) => {
    run.spend({ usd: 0.1 });
    await operator.unary(JobService.method.interruptRun, { runId: run.id, actor: "test", reason: "test" });
    await eventually(async () => (await useOf("lost")).inDoubt > 0);
  };
  await runJob(work, { budget: "lost", estimatedCost: 0.5, interruptGrace: 100 });
  await eventually(async () => (await useOf("lost")).spent === 100_000);
  assert.equal((await useOf("lost")).inDoubt, 0);
});

/** The model tokens of a chat or a response cost $0.001563. */
const ROUTED: Extra = { micros: 20_000, usage: { cost: 0.021563 } };
const IMAGE_TOOL = { tools: [{ type: "image_generation", model: "gpt-image-2" }] };
const image_gen = {
  input_tokens: 30,
  input_tokens_details: { image_tokens: 10, text_tokens: 20 },
  output_tokens: 7_024,
};
const DRAWN: Extra = {
  micros: 20 * 5 + 10 * 8 + 7_024 * 30,
  response: { tool_usage: { image_gen, web_search: { num_requests: 0 } } },
};

test("a reported charge counts in every format, unless the usage costs more", async () => {
  const upstream = (cost: number) => ({ cost_details: { upstream_inference_cost: cost } });
  const reports = [
    { cost: 0.5 },
    { cost: 0.5, is_byok: false, ...upstream(0.5) },
    { cost: 0.125, is_byok: true, ...upstream(0.375) },
    { cost: { request_cost: 0.005, total_cost: 0.5 } },
    { cost_in_usd_ticks: 5e9, num_sources_used: 3 },
    { cost: 0.5, output_tokens_details: { reasoning_tokens: "many" } },
  ];
  const work = async (run: Run) => {
    for (const options of [{}, { price: PRICE }]) {
      for (const [way, call] of Object.entries(callers(options).all).slice(0, 6)) {
        for (const usage of reports) {
          const before = run.spent.usd;
          server.extra = { usage };
          await call();
          assert.equal((run.spent.usd - before).toFixed(6), "0.500000", `${way} ${JSON.stringify(usage)}`);
        }
      }
    }
  };
  await succeed(work, { maxCost: 100 });
  assert.deepEqual(costWarnings(), []);
  server.extra = { usage: { cost: 0.000001 } };
  server.bill.micros = 0;
  assert.equal((await succeed(callers().all.chat)).cost.usd, billed());
});

test("a cap of $1 holds with the image tool and with a router's web plugin", async () => {
  const small = { assumedInputTokens: 0 };
  const cases: [Extra, () => Promise<unknown>][] = [
    [DRAWN, callers(small, { more: IMAGE_TOOL }).all.responses],
    [DRAWN, callers({ ...small, price: PRICE }, { more: IMAGE_TOOL }).all.responsesStream],
    [ROUTED, callers({}, { model: `anthropic/${MODEL}:online` }).all.chatStream],
  ];
  for (const [extra, call] of cases) {
    server.extra = extra;
    server.bill.micros = 0;
    const loop = async () => {
      for (let calls = 0; calls < 100; calls++) await call();
    };
    const { cost } = await succeed(() => assert.rejects(loop, OverBudget), { maxCost: 1 });
    assert.equal(cost.usd, billed());
    assert.ok(billed() > 0.75 && billed() <= 1, String(billed()));
  }
  assert.deepEqual(costWarnings(), []);
});

test("searches and inference in the United States cost what they are billed", async () => {
  const { all } = callers({}, { more: { tools: [{ type: "web_search" }, { type: "function", name: "f" }] } });
  const cases: [Extra, () => Promise<unknown>][] = [
    [{ micros: 30_000, response: { tool_usage: { web_search: { num_requests: 3 } } } }, all.responses],
    [{ micros: 10_000, usage: { server_tool_use: { web_search_requests: 1, web_fetch_requests: 2 } } }, all.messages],
    [{ micros: 158, usage: { inference_geo: "us" } }, all.messagesStream],
    [{ usage: { inference_geo: "global", service_tier: "standard" } }, all.messages],
    [{ usage: { queue_time: 0.1, prompt_cache_miss_tokens: 20, future_requests: 0 } }, callers().all.chat],
  ];
  const work = async (run: Run) => {
    for (const [extra, call] of cases) {
      server.extra = extra;
      await call();
      assert.equal(run.spent.usd, billed());
    }
  };
  await succeed(work, { maxCost: 10 });
  assert.deepEqual(costWarnings(), []);
});

test("whatever has no price warns once by name, and only under a cap in dollars", async () => {
  const tool = (type: string, more = {}) => ({ more: { tools: [{ type, ...more }] } });
  const output = (type: string) => ({ response: { output: [{ type }] } });
  const cases: [string, "chat" | "responses" | "messagesStream", Parameters<typeof callers>[1], Extra?][] = [
    ["code_interpreter", "responses", tool("code_interpreter")],
    ["shell", "responses", tool("shell", { environment: { type: "container_auto" } })],
    ["code_execution", "messagesStream", tool("code_execution_20250825")],
    ["computer_farm", "responses", tool("computer_farm")],
    ["stored_tool", "responses", {}, output("stored_tool_call")],
    ["tool web_search", "chat", tool("web_search")],
    ["web_search_preview", "responses", tool("web_search_preview")],
    ["search of model", "chat", { model: "gpt-4o-search-preview" }],
    ["plugin web", "chat", { more: { plugins: [{ id: "web" }] } }],
    ['service_tier "priority"', "chat", { more: { service_tier: "priority" } }],
    ["web_search_options", "chat", { more: { web_search_options: {} } }],
    [":online", "chat", { model: `anthropic/${MODEL}:online` }],
    ["file_search", "responses", {}, output("file_search_call")],
    ["image_generation", "responses", {}, output("image_generation_call")],
    ["painter-9", "responses", tool("image_generation", { model: "painter-9" }), DRAWN],
    ["video_gen.seconds", "responses", {}, { response: { tool_usage: { video_gen: { seconds: 4 } } } }],
    ["phone_calls", "messagesStream", {}, { usage: { server_tool_use: { phone_calls: 1 } } }],
    ['service_tier "turbo"', "chat", {}, { response: { service_tier: "turbo" } }],
    ['inference_geo "eu"', "messagesStream", {}, { usage: { inference_geo: "eu" } }],
  ];
  const work = (times: number) => async () => {
    for (const [name, way, request, extra = {}] of cases) {
      const call = callers({}, request).all[way];
      server.extra = extra;
      warnings.length = 0;
      await call().then(call);
      const named = costWarnings().map((text) => text.includes(name));
      assert.deepEqual(named, Array(times).fill(true), `${name}: ${warnings}`);
    }
  };
  await succeed(work(0));
  await succeed(work(1), { maxCost: 100 });
});

test("a WebSocket to a model warns under a cap in dollars", async () => {
  callers();
  const connect = async () => {
    // The package `ws`, which OpenAI's SDK uses, connects like this.
    const headers = { connection: "Upgrade", upgrade: "websocket" };
    await once(get(`${server.url}/v1/responses`, { headers }), "error");
    for (const path of ["/v1/realtime?key=secret", "/v1/realtime", "/news"]) {
      await once(new WebSocket(server.url.replace("http", "ws") + path), "error");
    }
  };
  await succeed(connect);
  assert.deepEqual(costWarnings(), []);
  await succeed(connect, { maxCost: 1 });
  const named = costWarnings().map((text) => /WebSocket to (\S+)/.exec(text)?.[1]);
  assert.deepEqual(named, ["/responses", "/realtime"]);
  await once(new WebSocket(`${server.url.replace("http", "ws")}/v1/live`), "error"); // outside a run
  await succeed(callers().all.chat, { maxCost: 1 });
  assert.match(costWarnings()[2] ?? "", /WebSocket to \/live/);
});

const BACKGROUND = { model: MODEL, input: "hi", max_output_tokens: 200, background: true };

test("a background response counts once, when it is fetched, cancelled or streamed to its end", async () => {
  await setBudget("background", 10);
  server.extra = DRAWN;
  const { responses } = callers().openai;
  const other = callers().openai.responses;
  const request = { ...BACKGROUND, ...(IMAGE_TOOL as object) };
  const drain = async (events: Promise<AsyncIterable<OpenAI.Responses.ResponseStreamEvent>>) => {
    let id = "";
    for await (const event of await events) if ("response" in event) id = event.response.id;
    return id;
  };
  const start = async () => (await responses.create(request)).id;
  const ways = {
    async polled() {
      const id = await start();
      assert.equal((await responses.retrieve(id)).status, "in_progress");
      server.finish();
      return (await Promise.all([other.retrieve(id), other.retrieve(id)]))[0].id;
    },
    cancelled: async () => (await responses.cancel(await start())).id,
    streamed: () => drain(responses.create({ ...request, stream: true })),
    async resumed() {
      server.faults.push("cut");
      const id = await ways.streamed();
      return drain(responses.retrieve(id, { stream: true, starting_after: 2 }));
    },
    foreground: async () => (await responses.create({ ...request, background: false })).id,
  };
  const work = async (run: Run) => {
    for (const [way, call] of Object.entries(ways)) {
      const id = await call();
      assert.equal(run.spent.usd, billed(), way);
      server.finish();
      await responses.retrieve(id);
      assert.equal(run.spent.usd, billed(), way);
    }
  };
  await succeed(work, { budget: "background" });
  assert.deepEqual(await useOf("background"), { spent: server.bill.micros, inDoubt: 0, reserved: 0 });
  assert.deepEqual(costWarnings(), []);
});

test("a background response that outlives its run is unconfirmed, and counts in the run that fetches it", async () => {
  await setBudget("left", 1);
  const { responses } = callers().openai;
  let id = "";
  let account: Account | undefined;
  const start = async () => {
    account = currentMeteredRun()?.account;
    id = (await responses.create(BACKGROUND)).id;
  };
  await succeed(start, { budget: "left" });
  const { spent, inDoubt } = await useOf("left");
  assert.ok(spent > server.bill.micros && inDoubt === spent);
  assert.deepEqual(
    account?.finish().inDoubt?.causes.map(({ code }) => code),
    ["background"],
  );
  assert.match(costWarnings().join(), /did not fetch the final usage.*unconfirmed/);
  server.finish();
  const fetchIt = async () => void (await responses.retrieve(id));
  await callers({ outsideRun: "allow" }).openai.responses.retrieve(id);
  assert.equal((await succeed(fetchIt)).cost.usd, billed());
  assert.equal((await succeed(fetchIt)).cost.usd, 0);
  assert.equal(costWarnings().length, 1);
});

test("a background response of another process counts once, with a warning", async () => {
  const { id } = await new OpenAI({ apiKey: "none", baseURL: `${server.url}/v1` }).responses.create(BACKGROUND);
  server.finish();
  const { responses } = callers().openai;
  const { cost } = await succeed(
    async () => void (await Promise.all([id, id].map((each) => responses.retrieve(each)))),
  );
  assert.equal(cost.usd, billed());
  assert.match(warnings.join(), /unknown to this process, so its cost counts now/);
});

test("a background response that another run fetches counts in the run that waits for it", async () => {
  const { responses } = callers().openai;
  const { cost } = await succeed(async () => {
    const { id } = await responses.create(BACKGROUND);
    server.finish();
    assert.equal((await succeed(async () => void (await responses.retrieve(id)))).cost.usd, 0);
  });
  assert.deepEqual([cost.usd, costWarnings()], [billed(), []]);
});

test("a deployment or a router is priced as the model that it is mapped to", async () => {
  const models = { "prod-chat": MODEL, "openrouter/auto": MODEL };
  assert.throws(
    () => meteredFetch({ models: { chat: "gtp-4o" } }),
    /maps "chat" to "gtp-4o", which is not in the price/,
  );
  const access = { apiKey: "none", apiVersion: "1", endpoint: server.url, deployment: "prod-chat" };
  const azure = new AzureOpenAI({ ...access, fetch: meteredFetch({ models }) });
  const work = async () => {
    await azure.chat.completions.create({ model: "", messages: [] });
    await callers({ models, provider: "azure" }, { model: "prod-chat" }).all.responsesStream();
    await assert.rejects(callers({ models }, { model: "constructor" }).all.chat, /"constructor" is unknown/);
    server.extra = ROUTED;
    await callers({ models, provider: "openrouter" }, { model: "openrouter/auto" }).all.chat();
  };
  assert.equal((await succeed(work, { maxCost: 1 })).cost.usd, billed());
});

// This comes last, because its holds would show in the other tests' lists of limits.
test("after three unconfirmed failures, runs wait without sending", async () => {
  for (const fault of ["reset", { status: 504, error: { message: "late" } }] satisfies Fault[]) {
    const model = `down-${handlers.size}`;
    const { all } = callers({ price: PRICE }, { model });
    server.bill.requests = 0;
    for (const call of [all.chat, all.aiChat, all.aiChatStream]) {
      server.faults.push(fault);
      assert.equal((await runJob(patient(call), WAITS)).state, "retrying");
    }
    const name = limitName(`${server.url}/v1/chat/completions`, model);
    await eventually(async () => {
      const { limits } = await operator.unary(LimitService.method.listLimits, {});
      return limits.some((each) => each.name === name);
    });
    await holdLimit(operator, name, 3_600_000); // The first pause may end before a slow test does.
    for (const call of [all.chat, all.aiChat, all.aiChatStream, patient(all.chatStream)]) {
      const { state, error } = await runJob(call, WAITS);
      assert.equal(state, "retrying");
      assert.match(error ?? "", /has not answered recent requests/);
    }
    assert.equal(server.bill.requests, 3);
  }
});
