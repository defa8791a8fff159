/** The SDKs' timers after a request has waited in a queue. tests/typescript also runs this with the newest SDKs. */

import "./support/skipped-time.js";
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, type TestContext, test } from "node:test";
import { gzipSync } from "node:zlib";
import Anthropic from "@anthropic-ai/sdk";
import OpenAI from "openai";
import { Agent, meteredFetch, type Run, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { KEEP_CONNECTIONS } from "./support/http.js";
import { eventually } from "./support/sidecar.js";
import { skip } from "./support/skipped-time.js";

const TIMEOUT_S = 70;
const QUEUE_S = 30;
const ANSWER_S = 50;
/** Longer than the millisecond that an SDK's timer for the body may have left. */
const LATENCY_MS = 20;
const JSON_TYPE = { "content-type": "application/json" };
const REQUEST = { model: "m", max_tokens: 1_000, messages: [{ role: "user" as const, content: "hi" }] };
const CHAT = { id: "paid", choices: [], usage: { prompt_tokens: 1, completion_tokens: 200 } };
const MESSAGE = { id: "paid", type: "message", content: [], usage: { input_tokens: 1, output_tokens: 200 } };

interface Client {
  baseURL: string;
  apiKey: string;
  fetch: typeof fetch;
  maxRetries: number;
}
interface Options {
  timeout: number;
  signal?: AbortSignal;
}
const SDKS = {
  OpenAI: {
    answer: CHAT,
    event: `data: ${JSON.stringify({ choices: [{ index: 0, delta: { content: "a" } }] })}\n\n`,
    ask: (client: Client, options: Options, stream: boolean) =>
      new OpenAI(client).chat.completions.create({ ...REQUEST, stream }, options),
  },
  Anthropic: {
    answer: MESSAGE,
    event: `event: message_start\ndata: ${JSON.stringify({ type: "message_start", message: MESSAGE })}\n\n`,
    ask: (client: Client, options: Options, stream: boolean) =>
      new Anthropic(client).messages.create({ ...REQUEST, stream }, options),
  },
};

/** Counts its requests, and emits "headers" once the client has those of a response. */
class Provider extends EventEmitter {
  requests = 0;

  /** Returns the options of an SDK's client. */
  async start(t: TestContext, respond: (response: ServerResponse) => unknown, record = false): Promise<Client> {
    const server = createServer(KEEP_CONNECTIONS, (request, response) => {
      this.requests++;
      request.resume();
      respond(response);
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    t.after(() => server.close().closeAllConnections());
    const send: typeof fetch = (input, init) =>
      fetch(input, init).finally(() => setImmediate(() => this.emit("headers")));
    const metered = meteredFetch({ price: { input: 0, output: 100 }, fetch: send, record });
    const baseURL = `http://127.0.0.1:${(server.address() as AddressInfo).port}/v1`;
    return { baseURL, apiKey: "none", fetch: metered, maxRetries: 1 };
  }

  /** Runs `ask` in a handler whose cap another reservation fills for `seconds`. */
  runQueued(ask: () => unknown, seconds = QUEUE_S) {
    const fillCap = step("fillCap", async (run: Run) => {
      const reservation = await run.reserve({ usd: 0.1 });
      const { waits } = currentRun.getStore()?.context ?? assert.fail();
      this.emit("full");
      await eventually(() => waits.hasQueued);
      skip(seconds);
      reservation.free();
    });
    const handler = async (run: Run) => (await Promise.all([once(this, "full").then(ask), fillCap(run)]))[0];
    const job = { owner: "tests", runbookUrl: "https://runbooks.test/ask", maxCost: 0.15 };
    return runHandler(new Agent("tests").job("ask", job, handler));
  }
}

for (const [name, { answer, event, ask }] of Object.entries(SDKS)) {
  const timeout = TIMEOUT_S * 1_000;

  describe(`a queued request of ${name}'s SDK`, () => {
    for (const [what, isGzip, isLate, record] of [
      ["gzip body", true, false, false],
      ["late body", false, true, false],
      ["late gzip body", true, true, false],
      ["recorded late body", false, true, true],
    ] as const) {
      test(`is paid for once with a ${what}`, async (t) => {
        const provider = new Provider();
        const respond = (response: ServerResponse): void => {
          if (provider.requests === 1) skip(ANSWER_S);
          response.writeHead(200, { ...JSON_TYPE, ...(isGzip && { "content-encoding": "gzip" }) });
          const end = () => response.end(isGzip ? gzipSync(JSON.stringify(answer)) : JSON.stringify(answer));
          if (!isLate) return void end();
          response.flushHeaders();
          provider.once("headers", () => setTimeout(end, LATENCY_MS));
        };
        const client = await provider.start(t, respond, record);
        const { result, spent } = await provider.runQueued(() => ask(client, { timeout }, false));
        assert.deepEqual([result, provider.requests, spent.usd], [answer, 1, 0.02]);
      });
    }

    for (const status of [200, 400]) {
      test(`times out if the body of a ${status} stalls`, async (t) => {
        const provider = new Provider();
        const client = await provider.start(t, (response) => {
          skip(ANSWER_S);
          response.writeHead(status, JSON_TYPE).write("{");
          provider.once("headers", () => skip(TIMEOUT_S - ANSWER_S + 1));
        });
        const { thrown } = await provider.runQueued(() => ask({ ...client, maxRetries: 0 }, { timeout }, false));
        assert.equal(thrown?.constructor.name, "APIConnectionTimeoutError");
      });
    }

    test("can be aborted during its body", async (t) => {
      const provider = new Provider();
      const cancel = new AbortController();
      provider.once("headers", () => cancel.abort());
      const client = await provider.start(t, (response) => response.writeHead(200, JSON_TYPE).write("{"));
      const { thrown } = await provider.runQueued(() => ask(client, { timeout, signal: cancel.signal }, false));
      assert.deepEqual([thrown?.constructor.name, provider.requests], ["APIUserAbortError", 1]);
    });

    test("still streams", async (t) => {
      const provider = new Provider();
      const headers = { "content-type": "text/event-stream" };
      const client = await provider.start(t, (response) => response.writeHead(200, headers).write(event));
      const { result } = await provider.runQueued(async () => {
        for await (const _ of (await ask(client, { timeout }, true)) as AsyncIterable<unknown>) return "first event";
        return "no event";
      });
      assert.equal(result, "first event");
    });
  });
}

test("a broken body causes no retry that OpenAI's SDK would not make by itself", async (t) => {
  const provider = new Provider();
  const client = await provider.start(t, (response) => {
    response.writeHead(200, JSON_TYPE).write("{");
    provider.once("headers", () => response.destroy());
  });
  const { state, spent } = await provider.runQueued(() => new OpenAI(client).chat.completions.create(REQUEST));
  assert.deepEqual([state, provider.requests, spent.usd], ["retrying", 1, 0.1]);
});

test("a download, and a request that has not queued, return before their bodies end", async (t) => {
  const provider = new Provider();
  const client = await provider.start(t, (response) => response.writeHead(200, JSON_TYPE).write("{"));
  const { result } = await runHandler(async () => {
    const openai = new OpenAI(client);
    const responses = [await openai.files.content("f"), await openai.chat.completions.create(REQUEST).asResponse()];
    for (const each of responses) await each.body?.cancel();
    return responses.map((each) => each.status);
  });
  assert.deepEqual(result, [200, 200]);
});
