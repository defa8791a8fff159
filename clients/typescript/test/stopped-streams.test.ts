/** A stream without its final usage counts at least the output that has arrived. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { meteredFetch } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";

const EVENTS = 300;
const text = "word ".repeat(100);
const sse = (...events: object[]) => events.map((each) => `data: ${JSON.stringify(each)}\n\n`).join("");
const CHAT = sse({ choices: [{ delta: { role: "assistant", content: text } }] });

type Stop = (reader: ReadableStreamDefaultReader, source: ReadableStreamDefaultController) => unknown;

/** Reads 30,000 words, stops, and returns the dollars that the run has spent. */
async function spend(stop: Stop, { chunk = CHAT, record = false, fields = {} } = {}): Promise<number> {
  let source!: ReadableStreamDefaultController;
  const body = new ReadableStream({
    start(controller) {
      source = controller;
      for (let count = 0; count < EVENTS; count++) controller.enqueue(Buffer.from(chunk));
    },
  });
  const fetch = meteredFetch({ record, price: { input: 0, output: 100 }, fetch: async () => new Response(body) });
  const { spent } = await runHandler(async () => {
    const init = { method: "POST", body: JSON.stringify({ model: "local", stream: true, ...fields }) };
    const reader = (await fetch("http://model.invalid/v1/chat/completions", init)).body?.getReader();
    assert.ok(reader);
    for (let count = 0; count < EVENTS; count++) await reader.read();
    await stop(reader, source);
  });
  return spent.usd;
}

const cancel: Stop = (reader) => reader.cancel();
const STOPS: Record<string, Stop> = {
  cancel,
  leave() {},
  throw: () => assert.fail("a bug"),
  reset(reader, source) {
    source.error(new TypeError("terminated"));
    return reader.read();
  },
  cut(reader, source) {
    source.close();
    return reader.read();
  },
};
const FORMATS = {
  reasoning: sse({ choices: [{ delta: { reasoning_content: text } }] }),
  tool: sse({ choices: [{ delta: { tool_calls: [{ function: { arguments: text } }] } }] }),
  responses: sse({ type: "response.output_text.delta", delta: text }, { type: "response.output_text.done", text }),
  messages: sse({ type: "content_block_delta", delta: { type: "text_delta", text } }),
  "a tool of messages": sse({ type: "content_block_delta", delta: { partial_json: text } }),
};

function assertCounted(usd: number): void {
  assert.ok(usd >= 3 && usd < 3.2, String(usd));
}

for (const record of [false, true]) {
  for (const [name, stop] of Object.entries(STOPS)) {
    test(`a stream counts after "${name}" (record: ${record})`, async () =>
      assertCounted(await spend(stop, { record })));
  }
}

for (const [name, chunk] of Object.entries(FORMATS)) {
  test(`the output of ${name} counts`, async () => assertCounted(await spend(cancel, { chunk })));
}

test("the final usage replaces the estimate", async () => {
  const finish: Stop = (reader, source) => {
    source.enqueue(Buffer.from(sse({ choices: [], usage: { prompt_tokens: 1, completion_tokens: 20_000 } })));
    source.close();
    return reader.read();
  };
  assert.equal(await spend(finish), 2);
});

test("an estimate does not exceed a stated maximum", async () => {
  assert.equal(await spend(cancel, { fields: { max_tokens: 9_000 } }), 0.9);
});
