/** The real SDKs with a metered `fetch`, whose provider sends errors with unusual statuses. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { generateText, streamText } from "ai";
import OpenAI from "openai";
import { meteredFetch, NotDone, type NotNow, Permanent, patient, Retry } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { providerErrors } from "../src/models/providers/deferrals.js";

type Reply = () => Response;
type Calls = ReturnType<typeof callsOf>;

const ASK = { model: "local", max_tokens: 5, messages: [{ role: "user" as const, content: "hi" }] };
const error = (code: unknown) => ({ error: { code, message: "Sorry" } });

function whole(body: object, status = 200, headers = {}): Reply {
  return () => Response.json(body, { status, headers });
}

function stream(...events: Record<string, unknown>[]): Reply {
  const lines = events.map((each) => `${each.type ? `event: ${each.type}\n` : ""}data: ${JSON.stringify(each)}\n\n`);
  return () => new Response(lines.join(""), { headers: { "content-type": "text/event-stream" } });
}

function choice(finish_reason: string, content = "{") {
  const message = { role: "assistant", content };
  return { choices: [{ index: 0, message, delta: message, finish_reason }] };
}

function failed(code: string): Reply {
  const response = { id: "r", object: "response", output: [], status: "in_progress" };
  const last = { type: "response.failed", response: { ...response, ...error(code), status: "failed" } };
  return stream({ type: "response.created", response }, last);
}

function callsOf(record: boolean, replies: (() => Response | Promise<Response>)[]) {
  const answer = async () => ((replies.length > 1 ? replies.shift() : replies[0]) as Reply)();
  const fetch = meteredFetch({ record, fetch: answer });
  const options = { fetch, apiKey: "none", baseURL: "http://model.invalid/v1", maxRetries: 0 };
  const { chat, responses } = new OpenAI(options);
  const ai = { model: createOpenAI(options).chat("local"), prompt: "hi", maxRetries: 0 };
  return {
    chat: async () => JSON.parse((await chat.completions.create(ASK)).choices[0]?.message.content ?? ""),
    stream: async () => JSON.parse((await chat.completions.stream(ASK).finalContent()) ?? ""),
    messages: () => new Anthropic(options).messages.stream(ASK).finalText(),
    responses: async () =>
      JSON.parse((await responses.stream({ model: "local", input: "hi" }).finalResponse()).output_text),
    ai: () => generateText(ai),
    aiStream: async () => JSON.parse(await streamText({ ...ai, onError() {} }).text),
  };
}

const GOOD = choice("stop", "{}");
const ignore = () => {};
const CUT = choice("insufficient_system_resource");
const TEMPORARY: Record<string, [keyof Calls, Reply]> = {
  "502 in a stream": ["stream", stream({ ...error(502), ...choice("error") })],
  "429 in the body": ["chat", whole(error(429))],
  "502 in the body": ["chat", whole(error(502))],
  "502 through the AI SDK": ["ai", whole(error(502))],
  "502 in a stream of the AI SDK": ["aiStream", stream(error(502))],
  timeout: ["messages", stream({ type: "error", error: { type: "timeout_error", message: "Late" } })],
  "in flight": ["chat", whole(error(402), 402, { "retry-after": "7" })],
  "failed response": ["responses", failed("server_error")],
  "throttled response": ["responses", failed("rate_limit_exceeded")],
  "cut answer": ["chat", whole(CUT)],
  "cut stream": ["stream", stream(CUT)],
};
const PERMANENT: typeof TEMPORARY = {
  "400 in a stream": ["stream", stream({ error: { code: 400, type: "server_error" } })],
  "402 in the body": ["chat", whole(error(402))],
  "unknown code": ["chat", whole(error("odd"))],
  "no credits": ["chat", whole(error(402), 402)],
  "no quota": ["chat", whole(error("insufficient_quota"), 402, { "retry-after": "7" })],
  "invalid prompt": ["responses", failed("invalid_prompt")],
  "bad answer": ["chat", whole(choice("stop"))],
};

for (const record of [false, true]) {
  const check = (name: string, state: string, replies: Reply[], work: (calls: Calls) => unknown, attempts = 1) =>
    test(`${name}: ${state} (record: ${record})`, async () => {
      const calls = callsOf(record, replies);
      const handler = patient(() => work(calls));
      const ended = await runHandler(handler, { attempts });
      assert.equal(ended.state, state, ended.error);
    });

  for (const [name, [api, reply]] of Object.entries({ ...TEMPORARY, ...PERMANENT })) {
    check(name, name in TEMPORARY ? "deferred" : "retrying", [reply], (calls) => calls[api]());
  }
  for (const code of [429, 500, 502]) {
    const reply = whole(error(code));
    for (const own of [new Error("no answer"), "no answer"]) {
      check(`any ${typeof own} after a ${code}`, "deferred", [reply], ({ chat }) =>
        chat().catch(() => Promise.reject(own)),
      );
    }
    check(`the wait after a ${code} is bounded`, "succeeded", [reply], ({ chat }) =>
      assert.rejects(
        patient(() => chat().catch(() => assert.fail("a bug"))),
        (deferral: NotNow) => providerErrors.isOutage(deferral),
      ),
    );
    check(`errors keep their own meaning after a ${code}`, "succeeded", [reply], async ({ chat }) => {
      await chat().catch(ignore);
      for (const cause of [new Permanent("no"), new Retry(), new NotDone(), { status: 404 }]) {
        for (const own of [cause, new Error("no answer", { cause }), new AggregateError([new Error(), cause])]) {
          await assert.rejects(
            patient(() => Promise.reject(own)),
            (thrown) => thrown === own,
          );
        }
      }
    });
  }
  for (const [name, state, second, text] of [
    ["a bug after a later answer", "retrying", GOOD, "no answer"],
    ["a quote after a later answer", "deferred", GOOD, JSON.stringify(error(502))],
    ["a rejection stands too", "retrying", error(400), "no answer"],
  ] as const) {
    check(name, state, [whole(error(502)), stream(second)], async (calls) => {
      await calls.chat().catch(calls.stream).catch(ignore);
      throw new Error(text);
    });
  }
  for (const [api, reply] of [
    ["stream", stream(GOOD)],
    ["chat", whole(GOOD)],
  ] as const) {
    test(`an answer to a concurrent ${api} leaves the error standing (record: ${record})`, async () => {
      let answer = ignore;
      let onSent = ignore;
      const sent = new Promise<void>((resolve) => {
        onSent = resolve;
      });
      const slow = () =>
        new Promise<Response>((resolve) => {
          answer = () => resolve(reply());
          onSent();
        });
      const calls = callsOf(record, [slow, whole(error(502))]);
      const handler = patient(async () => {
        await Promise.all([calls[api](), sent.then(calls.chat).catch(() => answer())]);
        throw new Error("no answer");
      });
      const ended = await runHandler(handler);
      assert.equal(ended.state, "deferred", ended.error);
    });
  }
  check("a fallback's bad answer", "retrying", [whole(CUT), stream(choice("stop"))], (calls) =>
    calls.chat().catch(calls.stream),
  );
  check("a cut answer is asked again", "succeeded", [whole(CUT), whole(choice("stop", "{}"))], ({ chat }) => chat(), 2);
  for (const reply of [whole(error(400)), whole({}, 303, { location: "/result" })]) {
    check(`a healthy model's ${reply().status} starts no pause`, "retrying", [reply], ({ chat }) =>
      chat().catch(chat).catch(chat).catch(chat),
    );
  }
}

for (const code of [400, "odd"]) {
  test(`the permanent error ${code} shows its masked reason`, async () => {
    const { chat } = callsOf(false, [whole({ error: { code, message: "Bad URL /a?api_key=hunter2" } })]);
    const { result } = await runHandler(() => chat().catch(String));
    assert.match(String(result), new RegExp(`${code}: Bad URL`));
    assert.doesNotMatch(String(result), /hunter2/);
  });
}

const USAGE = { usage: { prompt_tokens: 10, completion_tokens: 5 } };
const HALF_ANSWERS: typeof TEMPORARY = {
  "an error in the body": ["chat", whole({ ...GOOD, ...error("odd"), ...USAGE })],
  "a failed choice": ["chat", whole({ ...choice("error", "{}"), ...USAGE })],
  "a failed choice of the AI SDK": ["ai", whole({ ...choice("error", "{}"), ...USAGE })],
  "a failed stream": ["stream", stream(choice("", "{}"), choice("error", ""), { choices: [], ...USAGE })],
};

for (const record of [false, true]) {
  for (const [name, [api, reply]] of Object.entries(HALF_ANSWERS)) {
    test(`${name} throws, counts and is not recorded (record: ${record})`, async () => {
      const calls = callsOf(record, [reply]);
      const { state, spent } = await runHandler(() => calls[api](), { attempts: 2 });
      assert.deepEqual([state === "succeeded", spent.tokens], [false, 15]);
    });
  }
}
