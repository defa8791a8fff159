/** The real SDKs with a `fetch` that records, and a model without a price. */

import assert from "node:assert/strict";
import { afterEach, beforeEach, test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { streamText } from "ai";
import OpenAI from "openai";
import { effect, meteredFetch, type Run, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { identify } from "../src/models/metering/recording/identity.js";
import { type Fault, type ModelServer, startModelServer } from "./support/models.js";

const model = "local";
const recording = meteredFetch({ record: true });
const mail = effect("mail", ({ text }: { to: string; text: unknown }) => text, { key: "to" });
let server: ModelServer;
let openai: OpenAI;

beforeEach(async () => {
  server = await startModelServer();
  openai = new OpenAI(options());
});
afterEach(() => server.close());

const options = () => ({ fetch: recording, apiKey: "none", baseURL: `${server.url}/v1`, maxRetries: 0 });
const request = (content = "hi") => ({ model, max_tokens: 200, messages: [{ role: "user" as const, content }] });
const chat = async (text?: string) => (await openai.chat.completions.create(request(text))).choices[0]?.message.content;
const chatStream = (text?: string) => openai.chat.completions.stream(request(text)).finalContent();
const messagesStream = () =>
  new Anthropic({ ...options(), baseURL: server.url }).messages.stream(request()).finalText();
const aiStream = async () => streamText({ model: createOpenAI(options())(model), prompt: "hi" }).text;

/** Does some work in two attempts. */
async function twice<T>(work: (run: Run) => Promise<T>) {
  const results: T[] = [];
  const handler = async (run: Run) => {
    results.push(await work(run));
    if (run.attempt === 1) throw new Error("a later failure");
  };
  const warnings: string[] = [];
  const logger = { info() {}, error() {}, warn: (text: string) => warnings.push(text) };
  const ended = await runHandler(handler, { attempts: 2, logger });
  return { results, hasNotice: warnings.some((each) => each.includes("its prompt has changed")), ...ended };
}

for (const ask of [chat, chatStream, messagesStream, aiStream]) {
  test(`${ask.name}: identical requests replay at no cost`, async () => {
    const { results, spent } = await twice(async () => [await ask(), ...(await Promise.all([ask(), ask()]))]);
    assert.deepEqual(results.flat(), Array(6).fill("héllo"));
    assert.deepEqual([server.bill.requests, spent.tokens], [3, 0]);
  });
}

for (const fault of ["reset", "cut", { status: 500, error: {} }, { status: 200, error: {} }] satisfies Fault[]) {
  test(`a retry takes the place of ${JSON.stringify(fault)}`, async () => {
    server.faults.push(fault);
    const { results } = await twice(async () =>
      mail({ to: "ann", text: await chatStream().catch(() => chatStream()) }),
    );
    assert.deepEqual([results, server.bill.requests], [["héllo", "héllo"], 2]);
  });
}

test("a stream is live, and is not stored if it is closed early", async () => {
  server.faults.push("stall", "stall");
  const { state } = await twice(async () => {
    for await (const _ of await openai.chat.completions.create({ ...request(), stream: true })) break;
  });
  assert.deepEqual([state, server.bill.requests], ["succeeded", 2]);
});

test("a request inside a step is not recorded", async () => {
  const ask = step("ask", async () => {
    await chat();
    throw new Error("a bad answer");
  });
  await twice(() => ask());
  assert.equal(server.bill.requests, 2);
});

for (const ask of [chat, chatStream]) {
  for (const expected of ["succeeded", "held"]) {
    test(`${ask.name}: an effect replays only with the inputs of reached requests (${expected})`, async () => {
      const { state } = await twice(async ({ attempt }) => {
        for (const to of ["ann", "bob"]) {
          await ask(expected === "held" ? `${to} ${attempt}` : to);
          await mail({ to, text: expected === "held" ? attempt : 1 });
        }
      });
      assert.equal(state, expected);
    });
  }
}

test("the model is not told of a hold", async () => {
  const { state } = await twice(async ({ attempt }) => {
    await chat(`attempt ${attempt}`);
    await mail({ to: "ann", text: attempt }).catch((error) => chat(String(error)));
  });
  assert.deepEqual([state, server.bill.requests], ["held", 2]);
});

test("concurrent streams end in their recorded order", async () => {
  const streams: ReadableStreamDefaultController[] = [];
  const endLast = () => {
    const last = streams.pop();
    last?.enqueue(Buffer.from("data: [DONE]\n\n"));
    last?.close();
  };
  const start = (stream: ReadableStreamDefaultController) => streams.push(stream) === 3 && endLast();
  const send = meteredFetch({ record: true, fetch: async () => new Response(new ReadableStream({ start })) });
  let order = "";
  const ask = async (input: string) => {
    const body = JSON.stringify({ model, input, stream: true });
    await (await send(`${server.url}/responses`, { method: "POST", body })).text();
    order += input;
    endLast();
  };
  await twice(() => Promise.all([..."abc"].map(ask)));
  assert.equal(order, "cbacba");
});

for (const first of ["completed", "in_progress", "failed"]) {
  test(`a background response is asked again only if it has failed (${first})`, async () => {
    const { results } = await twice(async ({ attempt }) => {
      server.extra = first === "failed" && attempt === 1 ? { response: { status: first } } : {};
      const { id } = await openai.responses.create({ model, input: "hi", background: true });
      if (first !== "in_progress" || attempt > 1) server.finish();
      return (await openai.responses.retrieve(id)).status;
    });
    assert.deepEqual([results, server.bill.requests], [[first, "completed"], first === "failed" ? 2 : 1]);
  });
}

test("a moved date gets its own answer", async () => {
  const { results } = await twice(async ({ attempt }) => askAt(`2041-03-0${attempt} at 09:30`));
  assert.equal(new Set(results).size, 2);
});

test("today's date in the system prompt counts only between requests", async (t) => {
  t.mock.timers.enable({ apis: ["Date"] });
  const ask = async (day: number, input: string) =>
    (await openai.responses.create({ model, input, instructions: `It is 2030-01-0${day}` })).id;
  const { results } = await twice(async ({ attempt }) => {
    t.mock.timers.setTime(Date.UTC(2030, 0, attempt, 12));
    const ids = [await ask(attempt, "today")];
    for (const day of attempt === 1 ? [1, 2] : [2, 1]) ids[day] = await ask(day, "report");
    return ids;
  });
  assert.deepEqual([results[1], server.bill.requests], [results[0], 3]);
});

const askAt = async (time: unknown, background = false) =>
  (await openai.responses.create({ model, input: "hi", instructions: `At ${time}`, background })).id;

for (const later of [["09:00", "14:30"], ["14:30"], ["9:00 PM"], ["14:30", "9:00 PM", "09:00"]]) {
  test(`an appointment gets only its own answer (${later})`, async () => {
    const first = ["09:00", "14:30"];
    const { results, hasNotice } = await twice(({ attempt }) =>
      Promise.all((attempt === 1 ? first : later).map((time) => askAt(time))),
    );
    const answered = results[1]?.map((id) => results[0]?.indexOf(id));
    assert.deepEqual([answered, hasNotice], [later.map((time) => first.indexOf(time)), false]);
  });
}

test("a shorter list of reminders is held", async () => {
  const { state } = await twice(async ({ attempt }) => {
    const to = attempt === 1 ? "09:00" : "14:30";
    await mail({ to, text: await askAt(to) });
  });
  assert.deepEqual([state, server.bill.requests], ["held", 2]);
});

for (const background of [false, true]) {
  test(`the current time continues with a notice (background: ${background})`, async (t) => {
    t.mock.timers.enable({ apis: ["Date"], now: Date.now() });
    const { results, hasNotice } = await twice(() => {
      t.mock.timers.tick(7_777_000);
      const local = new Date().toLocaleTimeString("en-US", { timeZone: "Asia/Kathmandu" });
      return askAt(`09:00 we open. It is ${local}, or ${Date.now()}`, background);
    });
    assert.deepEqual([results[1], hasNotice], [results[0], true]);
  });
}

test("a pending response does not continue for another time", async () => {
  const { results } = await twice(({ attempt }) => askAt(attempt === 1 ? "09:00" : "14:30", true));
  assert.equal(new Set(results).size, 2);
});

test("generated IDs do not count, but IDs in data do", () => {
  const digest = (body: object, digit: string) => identify("", JSON.stringify(body).replaceAll("#", digit)).digest;
  const isSame = (body: object) => digest(body, "1") === digest(body, "2");
  assert.ok(isSame({ metadata: "#", messages: [{ tool_calls: [{ id: "#", function: {} }] }] }));
  assert.ok(!isSame({ input: [{ type: "item_reference", id: "#" }] }));
  assert.ok(!isSame({ messages: [{ content: [{ name: "refund", input: { id: "#", name: "ann" } }] }] }));
});
