/** Effects whose requests go through a queue, which starts them in the context of other calls. */

import assert from "node:assert/strict";
import { AsyncResource } from "node:async_hooks";
import { EventEmitter, once } from "node:events";
import { Agent as HttpAgent } from "node:http";
import { describe, test } from "node:test";
import { LogLevel, WebClient } from "@slack/web-api";
import axios from "axios";
import Bottleneck from "bottleneck";
import PQueue from "p-queue";
import { Pool } from "undici";
import { runHandler } from "../src/integrations/testing/index.js";
import { broadcast, listChannels, type Send, startChat } from "./support/chat.js";
import { effect, step } from "./support/definitions.js";
import { outcome } from "./support/occurrences.js";
import { startSidecar } from "./support/sidecar.js";

type Chat = Awaited<ReturnType<typeof startChat>>;

function enqueue(send: Send, concurrency = 2): Send {
  const queue = new PQueue({ concurrency });
  return (channel) => queue.add(() => send(channel));
}

function viaSlack(slackApiUrl: string, options: object = {}, Client = WebClient): Send {
  const slack = new Client("none", { slackApiUrl, logLevel: LogLevel.ERROR, ...options });
  return (channel) => slack.chat.postMessage({ channel, text: "hi" });
}

const viaAxios =
  (url: string, options: object = {}): Send =>
  (body) =>
    axios.post(url, body, { proxy: false, ...options });
const NO_RETRIES = { retryConfig: { retries: 0 }, rejectRateLimitedCalls: true };

const QUEUES: Record<string, (chat: Chat) => Send> = {
  "p-queue of one": ({ send }) => enqueue(send, 1),
  "p-queue with fetch": ({ send }) => enqueue(send),
  "p-queue with axios": ({ url }) => enqueue(viaAxios(url)),
  Bottleneck: ({ send }) => new Bottleneck({ maxConcurrent: 2 }).wrap(send),
  "Slack's SDK": ({ url }) => viaSlack(url, { maxRequestConcurrency: 2, ...NO_RETRIES }),
  "Slack's SDK 7, which uses axios": ({ url }) =>
    viaSlack(url, { maxRequestConcurrency: 2, ...NO_RETRIES }, require("slack-7").WebClient),
  "a pool of node:http": ({ url }) => viaAxios(url, { httpAgent: new HttpAgent({ keepAlive: true, maxSockets: 2 }) }),
  "a pool of undici": ({ url }) => {
    const pool = new Pool(url, { connections: 2 });
    return (body) => pool.request({ path: "/", method: "POST", body, throwOnError: true });
  },
};
const channels = listChannels(8);
const swallow =
  (send: Send): Send =>
  (channel) =>
    send(channel).catch(() => {});

function assertSafe({ delivered }: Chat, sent: string[], label = ""): void {
  assert.deepEqual(delivered, [...new Set(delivered)], `a message was sent twice ${label}`);
  assert.deepEqual(
    sent.filter((each) => !delivered.includes(each)),
    [],
    `a lost message counts as sent ${label}`,
  );
}

for (const [name, build] of Object.entries(QUEUES)) {
  describe(name, () => {
    test("delivered messages succeed", async (t) => {
      const chat = await startChat(t);
      const { state, attempts } = await broadcast(build(chat), channels);
      assert.deepEqual([state, attempts, chat.delivered.sort()], ["succeeded", 1, channels]);
    });

    for (const fault of [429, "reset", "drop"] as const) {
      for (const how of fault === 429 ? ["thrown"] : ["thrown", "swallowed"]) {
        test(`a ${how} ${fault} neither repeats nor loses a message`, async (t) => {
          for (const victim of channels) {
            const chat = await startChat(t, { [victim]: fault });
            const { state, sent } = await broadcast(how === "thrown" ? build(chat) : swallow(build(chat)), channels);
            assertSafe(chat, sent, victim);
            if (fault !== 429 || sent.length < channels.length) assert.equal(state, "held", victim);
          }
        });
      }
    }
  });
}

for (const fault of [429, "drop"] as const) {
  test(`a swallowed ${fault} is in doubt, and leaves the rest of the queue alone`, async (t) => {
    for (const index of [0, 3]) {
      const chat = await startChat(t, { [`c10${index}`]: fault });
      const { state, sent } = await broadcast(swallow(enqueue(chat.send, 1)), channels);
      assert.deepEqual([state, sent], ["held", channels.toSpliced(index, 1)]);
    }
  });
}

test("a loss in the first batch is in doubt before any call has ended", async (t) => {
  const chat = await startChat(t, { c100: "hang", c101: "drop" });
  const timeout = new AbortController();
  const send = new Bottleneck({ maxConcurrent: 2 }).wrap(viaAxios(chat.url, { signal: timeout.signal }));
  const { sent } = await broadcast(
    (each) => send(each).catch(() => setImmediate(() => timeout.abort())),
    listChannels(2),
  );
  assert.deepEqual(sent, []);
});

for (const how of ["aborted", "abandoned"]) {
  test(`an ${how} request in a queue stays in doubt`, async (t) => {
    const chat = await startChat(t, { c103: "hang" });
    const send = enqueue((channel) => {
      const timeout = new AbortController();
      const hung = chat.hung(channel).then(() => how === "aborted" && timeout.abort());
      return Promise.race([viaAxios(chat.url, { signal: timeout.signal })(channel), hung]);
    }, 1);
    const { state, sent } = await broadcast(swallow(send), channels);
    assert.deepEqual([state, sent], ["held", channels.toSpliced(3, 1)]);
  });
}

test("an error that carries its rejection still retries", async (t) => {
  const chat = await startChat(t, { c104: 429 });
  const { state } = await broadcast(enqueue(viaAxios(chat.url), 1), channels);
  assert.deepEqual([state, chat.delivered.sort()], ["succeeded", channels]);
});

test("another's rejection does not repeat a delivered message", async (t) => {
  const chat = await startChat(t, { c100: 429 });
  const events = new EventEmitter();
  const contexts: Send[] = [];
  const begun = once(events, "begun");
  const rejected = once(events, "rejected");
  // Each call's request starts in the context of the other call.
  const post = effect(
    "post",
    async (channel: string) => {
      if (contexts.push(AsyncResource.bind(chat.send)) === 2) events.emit("begun");
      await (channel === "c100" ? begun : rejected);
      await contexts[channel === "c100" ? 1 : 0]?.(channel);
      throw new Error("the reply is unexpected");
    },
    { key: String },
  );
  const { inDoubt } = await runHandler(() =>
    Promise.allSettled([post("c100").finally(() => events.emit("rejected")), post("c101")]),
  );
  assert.deepEqual([chat.delivered, inDoubt.length], [["c101"], 2]);
});

test("failed background requests leave an effect without HTTP alone", async (t) => {
  const chat = await startChat(t, { c103: "drop" });
  const analytics = await startChat(t, { c101: "drop" });
  const background: (() => Promise<void>)[] = [];
  const leave = (work: () => Promise<void>) => () => background.push(AsyncResource.bind(work));
  const post = effect("post", () => chat.send("c100").then(leave(() => analytics.send("c101"))));
  const ask = step("ask", () => chat.send("c102").then(leave(() => chat.send("c103"))));
  const insert = effect("insert", () => Promise.all(background.map((each) => assert.rejects(each))));
  assert.equal((await runHandler(() => post().then(ask).then(insert))).state, "succeeded");
});

test("a queue outside the effect retries every rejection", async (t) => {
  const chat = await startChat(t, { c100: 429, c105: 429 });
  const post = effect("post", chat.send, { key: String, oneWrite: true });
  const handler = async () => {
    const calls = channels.map(enqueue(post));
    await Promise.allSettled(calls);
    await Promise.all(calls);
  };
  assert.deepEqual(
    [(await runHandler(handler, { attempts: 2 })).state, chat.delivered.sort()],
    ["succeeded", channels],
  );
});

describe("Slack's SDK with 150 channels", () => {
  const all = listChannels(150);

  for (const [name, faults] of Object.entries({
    undisturbed: undefined,
    "with its own retries": { c110: 429, c230: 429 } as const,
  })) {
    test(`succeeds ${name}`, async (t) => {
      const chat = await startChat(t, faults);
      const { state, attempts, warnings } = await broadcast(viaSlack(chat.url), all);
      assert.deepEqual([state, attempts, chat.delivered.sort()], ["succeeded", 1, all], warnings);
    });
  }

  test("a lost reply and a lost message are held", async (t) => {
    const chat = await startChat(t, { c220: "reset", c230: "drop" });
    const { state, sent } = await broadcast(swallow(viaSlack(chat.url, NO_RETRIES)), all);
    assert.equal(state, "held");
    assertSafe(chat, sent);
  });

  test("succeeds with a sidecar", async (t) => {
    const sidecar = await startSidecar();
    const chat = await startChat(t);
    const post = effect("post", viaSlack(chat.url), { key: String });
    const state = await outcome(t, sidecar, () => Promise.all(all.map((each) => post(each)))).finally(() =>
      t.after(() => sidecar.stop()),
    );
    assert.deepEqual([state, chat.delivered.sort()], ["succeeded", all]);
  });
});
