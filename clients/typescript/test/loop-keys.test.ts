/** A loop continues after a deploy only if the new client derives the same keys. Never change a recorded value. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, tool } from "ai";
import { durable } from "../src/integrations/ai/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { Words } from "./support/shop.js";

const RECORDED = [
  {
    name: "without a key",
    options: {},
    keys: [
      "loop-6c576b521f0baf595e86445e855db3ce-0",
      "turn-3569577cdc4a6cb5e4c2fe5ea76146f0",
      "refund-251cc1c6b0a500035063ac3ed2cdc248-bffa28c354011236",
      "turn-b3a9b071a5a0a5b3cc94b1dcf4b155c9",
      "refund-a22859bb025679ee8dc8c13c2be0974c-f7949e8839f17056",
    ],
  },
  {
    name: "with a key",
    options: { name: "support", key: "ticket-7" },
    keys: [
      "loop-135eb218c8aad6508802450ab9beadfb-0",
      "turn-babbe51167f18d8a8a70507fd88fa513",
      "refund-7c5c3514fb9123912744c69308082323-d14d02fae5ece542",
      "turn-85db80e7c234a4d507416e71dbf9aafc",
      "refund-85135fa93a206dfd6fcb4fac70aaa1ec-7bc23986d2d1d859",
    ],
  },
];

async function respond(): Promise<Response> {
  const call = { id: "c", type: "function", function: { name: "refund", arguments: '{"words":"sorry"}' } };
  const message = { role: "assistant", tool_calls: [call] };
  return Response.json({ choices: [{ index: 0, message, finish_reason: "tool_calls" }] });
}

for (const { name, options, keys } of RECORDED) {
  test(`a loop ${name} has the keys of release 0.4.0`, async (t) => {
    const generate = durable(generateText, options);
    let stored: string[] = [];
    const { state, thrown } = await runHandler(async (run) => {
      const { session } = currentRun.getStore()?.context ?? assert.fail();
      const { mock } = t.mock.method(session, "call");
      await generate({
        model: createOpenAI({ baseURL: "http://model.test", apiKey: "none", fetch: respond }).chat("m"),
        system: "Help. It is 2030-01-02T03:04:05.",
        prompt: "Refund my order.",
        tools: { refund: tool({ inputSchema: Words, execute: async () => "done" }) },
        stopWhen: stepCountIs(2),
      });
      stored = mock.calls
        .filter((call) => /saveStep|beginRecord/.test(call.arguments[0]))
        .map((call) => (call.arguments[1] as { key: string }).key.replace(`${run.idempotencyKey}-`, ""));
    });
    assert.deepEqual([state, thrown], ["succeeded", undefined]);
    // That release does not read the steps with a loop's input and its end.
    assert.deepEqual(
      stored.filter((key) => !/^loop-\w+-0-(input|end)-/.test(key)),
      keys,
    );
  });
}
