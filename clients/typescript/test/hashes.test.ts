import assert from "node:assert/strict";
import { test } from "node:test";
import { BLAKE2b, blake2b } from "@noble/hashes/blake2";
import { RecentHashes } from "../src/base/codec/hashes.js";
import { step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";

test("a text's hash does not depend on the texts before it", () => {
  let seed = 1;
  const below = (limit: number): number => {
    seed = (seed * 48_271) % 2_147_483_647;
    return seed % limit;
  };
  const recent = new RecentHashes();
  const texts = Array.from({ length: 10 }, () => "a".repeat(9_000));
  for (let round = 0; round < 300; round++) {
    const old = texts[below(texts.length)] ?? "";
    // Half of the edits are at the border of a chunk.
    const at = below(2) ? below(old.length + 1) : 4_096 * (1 + below(3)) + below(3) - 1;
    const edits = [
      old,
      old + `${round}`.repeat(below(3_000)),
      old.slice(0, at),
      `${old.slice(0, at)}!${old.slice(at + 1)}`,
    ];
    const text = edits[below(edits.length)] ?? "";
    texts[below(texts.length)] = text;
    const expected = blake2b(text, { dkLen: 32, personalization: "tenure-payload-1" });
    assert.deepEqual(recent.hash(text), Buffer.from(expected), `round ${round}`);
  }
});

test("a step hashes only the end of a conversation", async (t) => {
  const count = step("count", (conversation: string[]) => conversation.length);
  const ended = await runHandler(async () => {
    const conversation = Array.from({ length: 50 }, (_, at) => `${at}`.padEnd(2_000));
    await count(conversation);
    const update = t.mock.method(BLAKE2b.prototype, "update");
    await count([...conversation, "Thanks"]);
    return update.mock.calls.reduce((sum, call) => sum + call.arguments[0].length, 0);
  });
  const hashed = Number(ended.result);
  assert.ok(hashed > 0 && hashed < 10_000, `${hashed} characters were hashed`);
});
