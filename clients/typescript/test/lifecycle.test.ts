/** The table of handlers and outcomes that the real sidecar and Python's doubles run too. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { describe, test } from "node:test";
import {
  Agent,
  effect,
  type JobOptions,
  meteredFetch,
  NotDone,
  NotNow,
  Permanent,
  patient,
  Retry,
  type Run,
  step,
  Unavailable,
} from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";

interface Row {
  script: string;
  options?: Record<string, unknown>;
  state: string;
  reason?: string;
  held?: boolean;
  sent?: string[];
  tokens?: number;
  replays?: number;
}

const SHARED = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance/lifecycle.json"), "utf8"));
const THROWN: Record<string, () => Error> = {
  fail: () => new Error("no"),
  refuse: () => new Permanent("no"),
  defer: () => new NotNow({ after: 10 }),
  defer_untouched: () => new NotNow({ after: 10, nothingDone: true }),
  disconnect: () => new Unavailable("no response"),
  mimic_timeout: () => new Retry({ reason: "cancelled: timeout" }),
};

function translate(options: Row["options"] = {}): JobOptions {
  const pairs = Object.entries(options).map(([name, value]) => {
    if (name === "max_cost_micros") return ["maxCost", Number(value) / 1e6];
    if (name === "run_timeout") return ["runTimeout", `${value}s`];
    return [name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()), value];
  });
  return { owner: "team-a", runbookUrl: "https://wiki.example", ...Object.fromEntries(pairs) };
}

async function countUsage(name: string): Promise<void> {
  const fetch = async () => Response.json({ model: "small", usage: SHARED.usages[name] });
  const metered = meteredFetch({ fetch, price: { input: 1, output: 1 } });
  const body = JSON.stringify({ model: "small", max_tokens: 1, messages: [] });
  await (await metered("https://model.example/v1/chat/completions", { method: "POST", body })).text();
}

function createActions(sent: string[]): Record<string, (argument: string, run: Run) => unknown> {
  let hasRejected = false;
  const deliver = (to: string): void => {
    if (to === "visa" && !hasRejected) {
      hasRejected = true;
      throw new NotDone("declined");
    }
    sent.push(to);
  };
  const send = effect("send", deliver);
  const keyed = effect("keyed", deliver, { key: (to) => to });
  const ask = effect("ask", deliver, { approval: true });
  const respond = (name: string) => Response.json(SHARED.responses[name].body, SHARED.responses[name]);
  const post = effect("post", respond, { oneWrite: true });
  const isRejected = () => send("visa").catch((error) => error instanceof NotDone || Promise.reject(error));
  const timeOut = () => Promise.reject(new DOMException("slow", "TimeoutError"));
  const crash = step("crash", () => 0);
  const email = effect("email", timeOut);
  return {
    return: () => {},
    hang: () => once(currentRun.getStore()?.context.signal ?? assert.fail(), "abort"),
    look: (_, run) => run.valid,
    crash: () => crash(),
    doubt: () => email().catch(() => {}),
    send: (to) => send(to),
    keyed: (to) => keyed(to),
    ask: (to) => ask(to),
    post: (name) => post(name),
    fallback: async () => (await isRejected()) && send("amex"),
    batch: async () => {
      const isLeft = await isRejected();
      await send("amex");
      if (isLeft) throw new Error("one is left");
    },
    reserve: async (usd, run) => (await run.reserve({ usd: Number(usd) })).settle({ usd: Number(usd) }),
    usage: countUsage,
    model: patient((name: string) => {
      const { status, headers, body } = SHARED.responses[name];
      const url = "https://model.example/v1/responses";
      throw Object.assign(new Error(name), { url, status, headers, error: body.error });
    }),
  };
}

async function check(row: Row): Promise<void> {
  const sent: string[] = [];
  const actions = createActions(sent);
  const script = row.script.split(" ");
  const agent = new Agent("shop");
  const handler = agent.job("test", translate(row.options), async (run) => {
    const line = script[run.attempt - 1] ?? "refuse";
    for (const action of line.split("+")) {
      const [name = "", argument = ""] = action.split("=");
      const perform = actions[name];
      if (!perform) throw THROWN[name]?.() ?? new Permanent(`unknown action ${name}`);
      await perform(argument, run);
    }
    if (line.endsWith("hang")) run.throwIfEnded();
  });
  // `runHandler` takes its limit from the test, and calls an error that has used it up "retrying".
  const isUsedUp = row.reason === "attempts used up";
  const attempts = isUsedUp || row.replays ? script.length - (row.replays ?? 0) : 9;
  const ended = await runHandler(handler, { attempts, crashInStep: row.script.includes("crash") ? 1 : undefined });
  await agent.close();
  let state = row.state === "unknown" ? "failed" : row.state;
  if (row.held) state = "held";
  if (isUsedUp) state = "retrying";
  assert.deepEqual(
    [ended.state, ended.attempts, sent, ended.spent.tokens],
    [state, script.length, row.sent ?? [], row.tokens ?? 0],
  );
}

for (const [group, rows] of Object.entries<Row[]>(SHARED.cases)) {
  describe(group, { concurrency: true }, () => {
    // `runHandler` has no option that kills a run.
    for (const row of rows.filter(({ script }) => !script.includes("kill"))) {
      test([row.script, ...Object.values(row.options ?? {})].join(" "), () => check(row));
    }
  });
}
