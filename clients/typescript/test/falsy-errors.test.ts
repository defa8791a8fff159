import assert from "node:assert/strict";
import { test } from "node:test";
import { streamText, wrapLanguageModel } from "ai";
import { effect, step } from "../src/index.js";
import { durable } from "../src/integrations/ai/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { startShop, supportAgent } from "./support/shop.js";

for (const thrown of [undefined, null, 0, "", false]) {
  const shown = JSON.stringify(thrown);
  async function fail(): Promise<never> {
    throw thrown;
  }

  test(`a handler, step or effect that throws ${shown} has failed`, async () => {
    const [read, pay] = [step("read", fail), effect("pay", fail)];
    assert.equal((await runHandler(fail)).state, "retrying");
    assert.equal((await runHandler(() => read())).state, "retrying");
    assert.equal((await runHandler(() => pay(), { attempts: 2 })).state, "held");
  });

  test(`a step that has thrown ${shown} throws in the next attempt too`, async () => {
    const read = step("read", fail);
    const pay = effect("pay", async () => {});
    const caught: unknown[] = [];
    async function handler(): Promise<void> {
      await read().catch((error) => caught.push(error));
      await pay();
      if (caught.length === 1) throw new Error("once more");
    }
    assert.equal((await runHandler(handler, { attempts: 2 })).state, "succeeded");
    assert.deepEqual(caught, [thrown, thrown]);
  });

  test(`a streaming model that throws ${shown} fails the run`, async (t) => {
    const settings = await supportAgent((await startShop(t)).url);
    const model = wrapLanguageModel({ model: settings.model, middleware: { wrapStream: fail } } as never);
    const handler = async () => durable(streamText)({ model, prompt: "Hello", onError() {} }).consumeStream();
    assert.equal((await runHandler(handler)).state, "retrying");
  });
}
