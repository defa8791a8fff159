/** Handlers that poll a provider with the real SDKs, on a real socket. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { resolve } from "node:path";
import { after, before, beforeEach, describe, test } from "node:test";
import Anthropic from "@anthropic-ai/sdk";
import OpenAI from "openai";
import { isPendingPoll } from "../src/durable/polls.js";
import { type Handler, meteredFetch, NotNow, patient, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { effect, step } from "./support/definitions.js";
import { KEEP_CONNECTIONS } from "./support/http.js";

type Fault = number | "hang" | "reset" | "cut off";
const USAGE = { prompt_tokens: 1, completion_tokens: 1 };
/** The answers to the next requests. Later ones succeed. */
let faults: Fault[];
let received: string[];
let url: string;

const server = createServer(KEEP_CONNECTIONS, (request, response) => {
  received.push(`${request.method} ${request.url}`);
  request.resume();
  const fault = faults.shift() ?? 200;
  if (fault === "hang") return;
  if (fault === "reset") return void request.socket.destroy();
  response.writeHead(fault === "cut off" ? 200 : fault, { "content-type": "application/json" });
  if (fault === "cut off") response.write("{", () => request.socket.end());
  else response.end(JSON.stringify({ id: "b1", status: "in_progress", choices: [], usage: USAGE }));
});

before(async () => {
  await once(server.listen(0, "127.0.0.1"), "listening");
  url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
});
after(() => server.close().closeAllConnections());
beforeEach(() => {
  faults = [];
  received = [];
});

function options(more = {}) {
  return { apiKey: "none", fetch: meteredFetch({ price: { input: 1, output: 1 }, ...more }), maxRetries: 0 };
}
const openai = (more = {}) => new OpenAI({ ...options(more), baseURL: `${url}/v1` });
const poll = (id = "b1") => openai().batches.retrieve(id);
const buy = () => openai().batches.create({ input_file_id: "f", endpoint: "/v1/embeddings", completion_window: "24h" });
const ask = () => openai().chat.completions.create({ model: "m", max_tokens: 5, messages: [] });
const stateAfter = async (handler: Handler, attempts = 1) => (await runHandler(patient(handler), { attempts })).state;

describe("patient", () => {
  for (const [what, read] of Object.entries({
    "OpenAI's batch": (timeout) => openai().batches.retrieve("b1", { timeout }),
    "OpenAI's stored response": (timeout) => openai().responses.retrieve("r1", {}, { timeout }),
    "Anthropic's batch": (timeout) =>
      new Anthropic({ ...options(), baseURL: url, timeout }).messages.batches.retrieve("b1"),
  } satisfies Record<string, (timeout: number) => unknown>)) {
    for (const fault of [502, 504, "hang", "reset", "cut off", 404] as const) {
      test(`${fault === 404 ? "fails" : "defers"} after ${fault} for ${what}`, async () => {
        faults = [fault];
        const state = await stateAfter(() => read(fault === "hang" ? 100 : 20_000));
        assert.equal(state, fault === 404 ? "retrying" : "deferred");
      });
    }
  }

  for (const [what, first, answers, state] of [
    ["a purchase in an effect", () => effect("buy", buy)(), [200], "deferred"],
    ["a purchase outside an effect", buy, [200], "retrying"],
    ["a model request", ask, [200], "retrying"],
    ["a recorded cost", (run: Run) => run.spend({ usd: 0.01 }), [], "retrying"],
    ["an open reservation", (run: Run) => run.reserve({ usd: 0.01 }), [], "retrying"],
  ] as const) {
    test(`ends as ${state} if a poll fails after ${what}`, async () => {
      faults = [...answers, 502];
      const handler = async (run: Run) => {
        await first(run);
        await poll();
      };
      assert.equal(await stateAfter(handler), state);
    });
  }

  test("does not wait out an image request, even after a failed poll", async () => {
    faults = [502, 502];
    assert.equal(await stateAfter(() => poll().catch(() => openai().images.generate({ prompt: "a" }))), "retrying");
  });

  test("excuses no other timeout after a poll's retry is answered", async () => {
    faults = [502];
    const handler = async () => {
      await poll().catch(() => poll());
      throw new DOMException("another client's request", "TimeoutError");
    };
    assert.equal(await stateAfter(handler), "retrying");
  });

  for (const [place, read] of Object.entries({ handler: () => poll(), step: step("poll", () => poll()) })) {
    test(`collects in a ${place} the batch that an earlier attempt has paid for`, async () => {
      const handler = async (run: Run) => {
        await effect("buy", () => buy().then(() => run.spend({ usd: 0.5 })))();
        if (run.attempt === 1) throw new NotNow();
        await read();
      };
      const states = [];
      for (const attempts of [3, 4]) {
        faults = [200, 502, "reset"];
        received = [];
        states.push(await stateAfter(handler, attempts));
      }
      assert.deepEqual(states, ["deferred", "succeeded"]);
      assert.deepEqual(received, ["POST /v1/batches", ...Array(3).fill("GET /v1/batches/b1")]);
    });
  }
});

test("a handler can cancel its background response after its timeout", async () => {
  const handler = async (run: Run) => {
    await once(run.signal, "abort");
    await openai({ limit: "model" }).responses.cancel("r1");
  };
  await runHandler(handler, { timeout: "300ms" });
  assert.deepEqual(received, ["POST /v1/responses/r1/cancel"]);
});

describe("the warning about a poll in a step", () => {
  test("follows the table that both clients share", () => {
    const cases = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance/polls.json"), "utf8"));
    const warns = ([name, result]: [string, unknown]) => isPendingPoll(name, result, ["b1"]);
    assert.deepEqual([...cases.warns, ...cases.silent].filter(warns), cases.warns);
  });

  test("does not walk a result that is not pending", () => {
    const large = new Proxy({}, { ownKeys: () => assert.fail("the result was walked") });
    assert.equal(isPendingPoll("draft", large), false);
  });

  const isDone = step("isDone", () => false);
  const purchase = step("buy", buy);
  const trigger = step("trigger", () => {});
  const pollInStep = step("poll", poll);
  const buyOnce = effect("buyOnce", () => "pending");
  for (const [what, count, work] of [
    ["a step that returns the polled batch", 1, () => pollInStep("b1")],
    ["a step that is named like a poll", 1, () => pollInStep()],
    ["a step that returns a new batch", 0, () => purchase()],
    ["a step that returns nothing", 0, () => trigger()],
    ["an effect after a step", 0, () => isDone().then(() => buyOnce())],
    ["a metered poll after a step", 0, () => isDone().then(() => poll())],
  ] as const) {
    test(`is logged ${count} times for ${what}`, async () => {
      const lines: string[] = [];
      const logger = { info() {}, warn: (line: string) => void lines.push(line), error() {} };
      const handler = async () => {
        await work();
        throw new NotNow();
      };
      const { state } = await runHandler(handler, { logger, attempts: 3, job: `job-${what.replaceAll(" ", "-")}` });
      assert.equal(state, "deferred");
      assert.equal(lines.filter((each) => each.includes("poll with a plain function")).length, count);
    });
  }
});
