/** The real SDKs with a metered `fetch`, against a real sidecar and a model server that keeps its own bill. */

import assert from "node:assert/strict";
import { after, before, beforeEach, test } from "node:test";
import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { generateText, type LanguageModel, streamText } from "ai";
import OpenAI from "openai";
import { createConnection } from "../src/connection/connection.js";
import type { Connection } from "../src/connection/types.js";
import type { MeteredFetchOptions } from "../src/costs/fetch.js";
import { BudgetService, BudgetUnit, BudgetWindow } from "../src/generated/tenure/v1/budget_pb.js";
import { JobService } from "../src/generated/tenure/v1/job_pb.js";
import { LimitService } from "../src/generated/tenure/v1/limit_pb.js";
import { Agent, InvalidArgument, type JobOptions, meteredFetch, OverBudget, patient, type Run } from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { type Fault, type ModelServer, PRICE, startModelServer } from "./support/models.js";
import { eventually, freePort, type Sidecar, startSidecar } from "./support/sidecar.js";

type Work = (run: Run) => unknown;
const MODEL = "claude-sonnet-4-5";
const quiet = { info() {}, warn() {}, error() {} };
const handlers = new Map<string, Work>();
let sidecar: Sidecar;
let server: ModelServer;
let operator: Connection;
let agent: Agent;
let serving: Promise<void>;

before(async () => {
  [sidecar, server] = await Promise.all([startSidecar(), startModelServer()]);
  operator = createConnection("operator", { ...PATIENT, address: sidecar.operatorAddress }, quiet);
  agent = new Agent("spender", { ...PATIENT, address: sidecar.operatorAddress, slots: 8, logger: quiet });
  agent.job("paid-*", (run) => handlers.get(run.job)?.(run));
  serving = agent.run({ handleSignals: false });
});

after(async () => {
  await Promise.all([agent.close(), serving, operator.close()]);
  await Promise.all([sidecar.stop(), server.close()]);
});

beforeEach(() => {
  Object.assign(server.bill, { micros: 0, tokens: 0, requests: 0 });
  server.faults.length = 0;
});

/** Returns one way to ask for a text for each SDK, API and mode. */
function callers(options: MeteredFetchOptions = {}, { maxRetries = 0, model = MODEL, url = server.url } = {}) {
  const [fetch, apiKey, baseURL] = [meteredFetch(options), "none", `${url}/v1`];
  const openai = new OpenAI({ fetch, apiKey, baseURL, maxRetries });
  const anthropic = new Anthropic({ fetch, apiKey, baseURL: url, maxRetries });
  const request = { model, max_tokens: 200, messages: [{ role: "user" as const, content: "hi" }] };
  const input = { model, max_output_tokens: 200, input: "hi" };
  const common = { prompt: "hi", maxOutputTokens: 200, maxRetries };
  const generate = (model: LanguageModel) => async () => (await generateText({ model, ...common })).text;
  const stream = (model: LanguageModel) => async () => streamText({ model, ...common, onError() {} }).text;
  const [aiOpenai, aiAnthropic] = [
    createOpenAI({ fetch, apiKey, baseURL }),
    createAnthropic({ fetch, apiKey, baseURL }),
  ];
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
  return { all, openChat: () => openai.chat.completions.create({ ...request, stream: true }) };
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

/** Runs `work` as a new job, and returns the occurrence once the cluster has the report of its first run. */
async function runJob(work: Work, options: Partial<JobOptions> = {}) {
  const name = `paid-${handlers.size}`;
  let started = false;
  handlers.set(name, (run) => {
    started = true;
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
  });
}

test("rejected requests and refused connections cost nothing", async () => {
  const [{ all }, url] = [callers({}, { maxRetries: 1 }), `http://127.0.0.1:${await freePort()}`];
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

test("resets, server errors, and cut or abandoned streams count their reservation as in doubt", async () => {
  await setBudget("doubts", 1);
  const { all, openChat } = callers();
  const leave = async () => {
    for await (const _ of await openChat()) break;
  };
  const cases: [Fault, () => Promise<unknown>][] = [
    ["reset", all.chat],
    ["reset", all.aiMessages],
    [{ status: 500, error: {} }, all.messages],
    ["cut", all.chatStream],
    ["cut", all.responsesStream],
    ["cut", all.messagesStream],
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

test("a model without a price is not called under a cap in dollars, and otherwise counts its tokens", async () => {
  const { chat } = callers({}, { model: "home-made" }).all;
  const capped = await runJob(chat, { maxCost: 1 });
  assert.equal(capped.state, "failed");
  assert.match(capped.error, /price of model "home-made" is unknown/);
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
  const [fetch, init] = [meteredFetch(), { method: "POST", body: JSON.stringify({ model: MODEL, max_tokens: 200 }) }];
  const { cost } = await succeed(async () => {
    await (await fetch(new Request(`${server.url}/v1/messages`, init))).json();
    await assert.rejects(fetch(`${server.url}/v1beta/models/gemini-2.5-pro:generateContent`, init), InvalidArgument);
  });
  assert.deepEqual([cost.tokens, server.bill.requests], [server.bill.tokens, 1]);
});

test("a reservation waits for another one to end, unless its signal aborts", async () => {
  const work = async (run: Run) => {
    const [first, cancel] = [await run.reserve({ usd: 0.6 }), new AbortController()];
    const [given, patientOne] = [run.reserve({ usd: 0.6, signal: cancel.signal }), run.reserve({ usd: 0.6 })];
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
