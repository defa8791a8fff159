/** An agent in a process of its own. Its arguments are an address and JSON with a job, a handler's name and a URL. */

import { Agent, effect, type Handler, meteredFetch, type Run, step } from "../../src/index.js";
import { durable } from "../../src/integrations/ai/index.js";
import { reportStopWindow } from "./stop-window.js";

// A `finishTimeout` of 15 s hands over without a wait. null selects the default.
const { job, handler, url, shop, ttl = "60s", finishTimeout = "15s" } = JSON.parse(String(process.argv[3]));

async function post(name: string, run: Run): Promise<string> {
  const response = await fetch(url, { method: "POST", body: name, signal: run.signal });
  if (!response.ok) throw new Error(`status ${response.status}`);
  return response.text();
}

const send = effect("send", post, { key: (name) => name, oneWrite: true });
/** Seems to take 40 s. */
const sendSlowly = effect("sendSlowly", (name: string, run: Run) => {
  const now = performance.now.bind(performance);
  performance.now = () => now() + 40_000;
  return post(name, run);
});
const repeat = effect("repeat", post, { inDoubt: "repeat" });
const read = step("read", post);
const pair = effect("pair", async (run: Run) => [await send("a", run), await read("b", run), await send("c", run)]);
const loadList = step("loadList", async () => (await fetch(url)).text());
const connect = step("connect", () => () => {});
const append = step("append", (list: number[]) => void list.push(1));

async function sendAll(run: Run, names = "abc"): Promise<string> {
  const receipts = [];
  for (const name of names) receipts.push(await send(name, run));
  return receipts.join();
}

/** Lets the test delay each model request. */
function announced(run: Run): typeof fetch {
  return (input, init) => post("model", run).then(() => fetch(input, init));
}

/** The SDKs are loaded late, because most tests need none. */
async function settings(run: Run) {
  const { supportAgent } = await import("./shop.js");
  return { ...(await supportAgent(shop, announced(run))), prompt: "Refund my order.", abortSignal: run.signal };
}

const handlers: Record<string, Handler> = {
  effects: (run) => sendAll(run),
  slow: async (run) => [await sendSlowly("a", run), await send("b", run), await sendSlowly("c", run)],
  repeats: (run) => repeat("a", run),
  nested: (run) => pair(run).then(() => send("d", run)),
  parallel: (run) => Promise.all([sendAll(run, "ab"), read("c", run).then(() => send("d", run))]),
  fallback: (run) => send("a", run).catch(() => send("b", run)),
  unstored: (run) => connect().then(() => sendAll(run)),
  mutating: (run) => append([]).then(() => sendAll(run)),
  async catching(run) {
    for (const name of "abc".slice(Number(run.lastCheckpoint ?? 0))) {
      await send(name, run).catch(() => {});
      await run.checkpoint("abc".indexOf(name) + 1).catch(() => {});
    }
  },
  async onlySteps(run) {
    for (const name of "abc") await read(name, run);
  },
  async list(run) {
    for (const item of await (await fetch(url)).text()) await sendAll(run, item + item.toUpperCase());
    for (const name of ["next", "last"]) await read(name, run);
  },
  async storedList(run) {
    for (const item of await loadList()) await sendAll(run, item + item.toUpperCase());
  },
  async branch(run) {
    await send(await (await fetch(url)).text(), run);
    await read("next", run);
  },
  generated: async (run) => (await durable((await import("ai")).generateText)(await settings(run))).text,
  streamed: async (run) => durable((await import("ai")).streamText)({ ...(await settings(run)), onError() {} }).text,
  async recorded(run) {
    const { OpenAI } = await import("openai");
    const recording = meteredFetch({ fetch: announced(run), record: true, price: { input: 1, output: 1 } });
    const { completions } = new OpenAI({ baseURL: shop, apiKey: "none", fetch: recording }).chat;
    for (const content of "ab") {
      const stream = await completions.create({ model: "m", messages: [{ role: "user", content }], stream: true });
      for await (const _ of stream) await send(content, run);
    }
  },
};

const logger = { info: console.log, warn: console.log, error: console.log };
const agent = new Agent("deployed", { address: process.argv[2], slots: 2, ttl, timeout: "60s", logger });
agent.job(job, handlers[handler] as Handler);
void agent.run({ finishTimeout });
reportStopWindow(console.log);
