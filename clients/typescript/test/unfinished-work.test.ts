import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { effect, NotNow, Permanent, Retry, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";

function* names() {
  yield* ["ann", "bob"];
}

async function* namesLater() {
  yield* names();
}

const LAZY: Record<string, () => unknown> = {
  "a generator": names,
  "an async generator": namesLater,
  "a generator beside data": () => ({ rows: [1, 2], sent: names() }),
};

for (const [kind, build] of Object.entries(LAZY)) {
  test(`a handler that returns ${kind} fails`, async () => {
    const ended = await runHandler(() => build());
    assert.equal(ended.state, "failed");
    assert.match(ended.error, /the handler returned a generator/);
  });

  test(`a step that returns ${kind} which nobody reads fails the run`, async () => {
    const prepare = step("prepare", () => build());
    const ended = await runHandler(async () => void (await prepare()));
    assert.equal(ended.state, "failed");
    assert.match(ended.error, /step "prepare" returned a generator/);
  });

  test(`an effect that returns ${kind} is in doubt`, async () => {
    const notify = effect("notify", () => build(), { oneWrite: true });
    assert.equal((await runHandler(async () => void (await notify()))).state, "held");
  });
}

test("a handler may read part of a step's stream", async () => {
  const ask = step("ask", () => namesLater());
  const ended = await runHandler(async () => {
    for await (const name of await ask()) return name;
    return "nobody";
  });
  assert.equal(ended.state, "succeeded");
});

test("promises in a result must be fulfilled once the run's calls have ended", async () => {
  const send = effect("send", async (_to: string) => void (await nextIteration()));
  const sent = await runHandler(() => [...names()].map(async (to) => await send(to)));
  assert.equal(sent.state, "succeeded");
  const pending = await runHandler(() => [new Promise(() => {})]);
  assert.match(pending.error, /returned a promise/);
});

const reason = "https://ann:hunter2@api.example/v1?api_key=hunter2";
for (const thrown of [new Error(reason), new Permanent(reason), new Retry({ reason }), new NotNow({ reason })]) {
  test(`the report masks credentials in ${thrown.name}`, async () => {
    const { error } = await runHandler(() => {
      throw thrown;
    });
    assert.match(error, /api\.example/);
    assert.doesNotMatch(error, /hunter2/);
  });
}
