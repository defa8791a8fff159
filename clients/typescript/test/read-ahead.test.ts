/** Counts the requests and bytes of a turn and of a replay, so that a regression fails without a clock. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { effect, type Handler, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { outcome } from "./support/occurrences.js";
import { runScript } from "./support/scripts.js";
import { startSidecar } from "./support/sidecar.js";

/** The requests of one attempt about steps and effects, and the bytes of the results in them. */
interface Traffic {
  requests: Record<string, number>;
  sent: number;
  received: number;
}

interface Message {
  result?: Uint8Array;
  record?: Message;
  page?: Message[];
}

type Work = (attempt: number, traffic: Traffic) => Promise<unknown>;

const KB = 1_000;
const range = (length: number) => Array.from({ length }, (_, index) => index);
/** With its quotes, the text has `bytes` bytes. */
const textOf = (item: number, bytes: number) => String(item).padEnd(bytes - 2);
const draft = step("draft", textOf);
const send = effect("send", textOf);

function countBytes({ result, record, page = [] }: Message): number {
  return [{ result }, record, ...page].reduce((sum, each) => sum + (each?.result?.length ?? 0), 0);
}

/** Runs `work` in two attempts, by default on the double, and returns the traffic of each. */
async function measure(work: Work, serve = inMemory): Promise<{ first: Traffic; replay: Traffic }> {
  const first: Traffic = { requests: {}, sent: 0, received: 0 };
  const replay = structuredClone(first);
  const state = await serve(async (run) => {
    const traffic = run.attempt === 1 ? first : replay;
    const { session } = currentRun.getStore()?.context ?? assert.fail();
    const call = session.call.bind(session) as (name: string, request: Message, options: unknown) => Promise<Message>;
    const counting: typeof call = async (name, request, options) => {
      const response = await call(name, request, options);
      if (!/(Step|Record)$/.test(name)) return response;
      traffic.requests[name] = (traffic.requests[name] ?? 0) + 1;
      traffic.sent += countBytes(request);
      traffic.received += countBytes(response);
      return response;
    };
    Object.assign(session, { call: counting });
    await work(run.attempt, traffic).finally(() => Object.assign(session, { call }));
    if (run.attempt === 1) throw new Error("once more");
  });
  assert.equal(state, "succeeded");
  return { first, replay };
}

async function inMemory(handler: Handler): Promise<string> {
  const { state, error } = await runHandler(handler, { attempts: 2 });
  return error || state;
}

async function takeTurn(item: number): Promise<void> {
  assert.equal(await draft(item, 2 * KB), textOf(item, 2 * KB));
  assert.equal(await send(item, 2 * KB), textOf(item, 2 * KB));
}

const inSequence = (count: number) => async () => {
  for (const item of range(count)) await takeTurn(item);
};

test("a replay reads each result once, in pages", async () => {
  const { replay } = await measure(inSequence(200));
  // One read looks for the journal.
  assert.deepEqual(replay, { requests: { getStep: 3, getRecord: 2 }, sent: 0, received: 800 * KB });
});

test("concurrent calls and their journal share pages", async () => {
  const { replay } = await measure(() => Promise.all(range(200).map(takeTurn)));
  assert.deepEqual(replay.requests, { getStep: 5, getRecord: 2 });
});

test("a loop's replay takes no read for each tool", async () => {
  const loop = (turns: number) => () => runScript({}, ...range(turns).map(() => [() => "done"]));
  assert.deepEqual((await measure(loop(8))).replay.requests, (await measure(loop(2))).replay.requests);
});

test("skipped results fill a bounded buffer, and paging resumes", async () => {
  const { replay } = await measure(async (attempt, traffic) => {
    if (attempt === 1) {
      for (const item of range(240)) await draft(item, 50 * KB);
      return;
    }
    for (const item of range(50)) await draft(item, 10); // Each new step is a miss.
    assert.ok(traffic.received < 9_000 * KB);
    traffic.requests = {};
    for (const item of range(240).slice(180)) assert.equal(await draft(item, 50 * KB), textOf(item, 50 * KB));
  });
  assert.deepEqual(Object.keys(replay.requests), ["getStep"]);
  assert.ok(Number(replay.requests.getStep) < 20);
});

test("a result that fills a response is sent once", async () => {
  const { replay } = await measure(async () => {
    for (const item of range(4)) await draft(item, item % 2 ? KB : 300 * KB);
  });
  assert.equal(replay.received, 602 * KB);
});

test("a sidecar answers a replay with pages", async (t) => {
  const sidecar = await startSidecar();
  try {
    const { first, replay } = await measure(inSequence(10), (handler) => outcome(t, sidecar, handler));
    // A new turn takes three writes and no read.
    const writes = { saveStep: 10, beginRecord: 10, completeRecord: 10 };
    assert.deepEqual(first, { requests: writes, sent: 40 * KB, received: 0 });
    assert.deepEqual(replay, { requests: { getStep: 2, getRecord: 1 }, sent: 0, received: 40 * KB });
  } finally {
    t.after(() => sidecar.stop()); // This follows the hook that closes the agent.
  }
});
