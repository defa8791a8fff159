import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import {
  customProvider,
  generateObject,
  generateText,
  type ModelMessage,
  Output,
  stepCountIs,
  streamText,
  ToolLoopAgent,
  tool,
  wrapLanguageModel,
} from "ai";
import { z } from "zod";
import { data, effect, meteredFetch, NotDone, NotNow, RecordUnknown, type Run, step } from "../src/index.js";
import { type DurableOptions, durable } from "../src/integrations/ai/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { SETTLED } from "../src/models/loops/tools.js";
import { settle, start } from "./support/occurrences.js";
import { runAgain, runScript, using } from "./support/scripts.js";
import { ACTIONS, ANSWER, callShop, startShop, supportAgent, Words } from "./support/shop.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

type Settings = Parameters<typeof generateText>[0];
type Form = (settings: object, options?: DurableOptions) => Promise<string>;

const prompt = "Refund my order.";
const call = (settings: object) => ({ prompt, onError() {}, ...settings }) as unknown as Settings;
const agent = (settings: object, options?: DurableOptions) =>
  new (durable(ToolLoopAgent, options))(settings as { model: string });

/** Reads a stream as a careless handler does, which notices no error. */
async function read({ textStream }: { textStream: AsyncIterable<string> }): Promise<string> {
  let text = "";
  try {
    for await (const each of textStream) text += each;
  } catch {}
  return text.replaceAll("One moment.", "");
}

const FORMS: Record<string, Form> = {
  generateText: async (settings, options) => (await durable(generateText, options)(call(settings))).text,
  streamText: (settings, options) => read(durable(streamText, options)(call(settings))),
  "agent.generate": async (...args) => (await agent(...args).generate({ prompt })).text,
  "agent.stream": async (settings, options) =>
    (await agent({ ...settings, onError() {} }, options).stream({ prompt })).text,
};
const { generateText: generate, streamText: streamed } = FORMS as Record<"generateText" | "streamText", Form>;

async function setUp(t: TestContext, ...args: [Parameters<typeof startShop>[1]?, Parameters<typeof startShop>[2]?]) {
  const shop = await startShop(t, ...args);
  return { shop, settings: await supportAgent(shop.url) };
}

/** Runs `work` in two attempts, and returns both results. */
async function twice<T>(work: (run: Run) => Promise<T>): Promise<T[]> {
  const results: T[] = [];
  async function handler(run: Run): Promise<void> {
    if (results.push(await work(run)) === 1) throw new Error("once more");
  }
  const { state, error } = await runHandler(handler, { attempts: 2 });
  assert.deepEqual([state, error], ["succeeded", ""]);
  return results;
}

const system = (text: string) => ({ system: text, instructions: text });

const only = (execute: (input: Words, options: never) => unknown) => ({
  act: tool({ inputSchema: Words, execute: execute as () => Promise<unknown> }),
});

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

for (const [name, form] of Object.entries(FORMS)) {
  describe(name, { concurrency: true }, () => {
    test("a later attempt replays turns and tools", async (t) => {
      const { shop, settings } = await setUp(t);
      assert.deepEqual(await twice(() => form(settings)), [ANSWER, ANSWER]);
      assert.deepEqual([shop.paid.length, shop.done.sort()], [5, [...ACTIONS, "lookup"].sort()]);
    });

    test("a replay without a tool's oversized result is final", async (t) => {
      const { settings } = await setUp(t, [["act"]]);
      const tools = only(() => "x".repeat(1_000_000));
      const handler = () => form({ ...settings, tools }).then(() => Promise.reject(new Error("once more")));
      const { state, attempts, error } = await runHandler(handler, { attempts: 5 });
      assert.deepEqual([state, attempts], ["failed", 2]);
      assert.match(error, /effect act.* bytes.*#large-results/);
    });

    test("outside a run, nothing is recorded", async (t) => {
      const { shop, settings } = await setUp(t, [["email", "note", "ticket"]]);
      assert.deepEqual([await form(settings), await form(settings)], [ANSWER, ANSWER]);
      // Some versions of the SDK list parallel tools in the order of their ends.
      const told = shop.told.filter((each) => !each.includes("ticket")).sort();
      assert.deepEqual([shop.done.length, told], [6, ["email done", "note done"]]);
    });

    for (const name of ["email", "refund", "ticket", "note"]) {
      test(`a doubt in ${name} stops the loop`, async (t) => {
        const { shop, settings } = await setUp(t, [[name], [name]], { [name]: ["reset"] });
        assert.equal((await runHandler(() => form(settings), { attempts: 2 })).state, "held");
        assert.deepEqual([shop.paid, shop.done], [[0], [name]]);
      });
    }

    test("another prompt does not get a finished loop's turns", async (t) => {
      for (const limit of [1, 2]) {
        const { shop, settings } = await setUp(t, [["lookup"]]);
        await twice((run) => form({ ...settings, ...system(`Customer ${run.attempt}`), stopWhen: stepCountIs(limit) }));
        assert.equal(shop.paid.length, 2 * limit);
      }
    });

    test("a tool defers the run", async (t) => {
      const { shop, settings } = await setUp(t, [["act"]]);
      const handler = (run: Run) => {
        const act = () => (run.attempt > 1 ? callShop(shop.url, "act") : Promise.reject(new NotNow()));
        return form({ ...settings, tools: only(act) }, { oneWrite: ["act"] });
      };
      assert.equal((await runHandler(handler)).state, "deferred");
      assert.equal((await runHandler(handler, { attempts: 2 })).state, "succeeded");
      assert.deepEqual([shop.paid, shop.done, shop.told], [[0, 0, 1], ["act"], ["act done"]]);
    });

    test("one turn files all requests, and the model is told a rejection", async (t) => {
      const { shop, settings } = await setUp(t, [["act", "act"]]);
      const pay = effect("pay", (_: Words, _options: object) => callShop(shop.url, "pay"), { approval: true });
      let asked = 0;
      const ended = await runHandler(() => form({ ...settings, tools: only(pay) }), { approve: () => ++asked === 1 });
      assert.deepEqual([ended.state, ended.attempts, shop.paid, shop.done], ["succeeded", 2, [0, 1], ["pay"]]);
      assert.deepEqual(
        ended.approvalRequests.map(([, input]) => Object.keys(input as object)),
        [["words"], ["words"]],
      );
      assert.match(shop.told.toSorted().join(), /pay was not performed, because test rejected it/);
    });

    test("an exhausted budget stops the loop", async (t) => {
      const shop = await startShop(t, Array(8).fill(["lookup"]));
      const metered = meteredFetch({ price: { input: 0, output: 10_000 } });
      const settings = { ...(await supportAgent(shop.url, metered)), maxOutputTokens: 5 };
      const job = await start(t, sidecar, () => form(settings), { maxCost: 0.12 });
      const { state, error } = await job.ended();
      assert.notEqual(state, "succeeded");
      assert.match(error, /max_cost|budget|cap/);
      assert.deepEqual(shop.paid, [0, 1]);
    });

    test("a kill stops a loop that ignores the signal", async (t) => {
      const { shop, settings } = await setUp(t, [["act"], ["email"]]);
      const started: Run[] = [];
      const job = await start(t, sidecar, (run) => {
        const wait = () => eventually(() => started.push(run) && currentRun.getStore()?.context.signal.aborted);
        return form({ ...settings, tools: { ...settings.tools, ...only(wait) } });
      });
      await eventually(() => started.length);
      await sidecar.cli("kill", job.name, "--reason", "a test");
      assert.deepEqual([(await job.ended()).state, shop.paid, shop.done], ["cancelled", [0], []]);
    });
  });
}

describe("turns", { concurrency: true }, () => {
  test("structured output keeps its type, and is replayed", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const output = Output.object({ schema: z.object({ done: z.boolean() }) });
    const results = await twice(async (): Promise<boolean[]> => {
      const whole = await durable(generateText)({
        ...settings,
        output,
        prompt: "a",
        prepareStep: ({ stepNumber }) => ({ temperature: stepNumber }),
      });
      const parts = durable(streamText)({ ...settings, output, messages: [{ role: "user", content: "b" }] });
      return [whole.output.done, (await parts.output).done];
    });
    assert.deepEqual([results.flat(), shop.paid.length], [[true, true, true, true], 4]);
  });

  test("a deploy can switch between whole and streamed turns", async (t) => {
    for (const forms of [
      [generate, streamed],
      [streamed, generate],
    ]) {
      const { shop, settings } = await setUp(t);
      assert.deepEqual(await twice(async (run) => forms[run.attempt - 1]?.(settings)), [ANSWER, ANSWER]);
      assert.equal(shop.paid.length, 5);
    }
  });

  test("text arrives live, and tool calls only once stored", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]], { "turn 0": ["crash"] });
    const types = [] as string[];
    const abort = new AbortController();
    await runHandler(async () => {
      for await (const part of durable(streamText)(call({ ...settings, abortSignal: abort.signal })).fullStream) {
        if (types.push(part.type) && part.type === "tool-input-delta") abort.abort();
      }
    });
    assert.deepEqual([types.includes("text-delta"), types.includes("tool-call"), shop.done], [true, false, []]);
  });

  test("a broken stream starts no tool, and fails the run", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]], { "turn 0": ["break"] });
    const ended = await runHandler(() => streamed({ ...settings, maxRetries: 0 }), { attempts: 2 });
    assert.deepEqual([ended.state, ended.attempts, shop.done], ["succeeded", 2, ["email"]]);
  });

  for (const form of [generate, streamed]) {
    test("a retry of the SDK or the handler continues at its turn", async (t) => {
      const { shop, settings } = await setUp(t, [["email"], ["note"]], { "turn 1": [500], "turn 2": [400] });
      const ended = await runHandler(async () => {
        await form(settings).catch(() => {});
        return form(settings);
      });
      assert.deepEqual([ended.state, shop.paid, shop.done], ["succeeded", [0, 1, 2], ["email", "note"]]);
    });
  }

  for (const faults of [[400], [500, 500, 500]]) {
    test(`a fallback after the statuses ${faults} is replayed`, async (t) => {
      const { shop, settings } = await setUp(t, [], { "turn 0": [...faults] });
      const alert = effect("alert", (name: string) => name);
      const [first, second] = await twice(() => generate(settings).catch((error) => alert(error.name)));
      assert.deepEqual([second, shop.paid], [first, []]);
    });
  }

  test("an error that the SDK has recovered from is not replayed", async (t) => {
    const { shop, settings } = await setUp(t, [["email", "note"]], { "turn 0": [500] });
    await twice((run) => generate({ ...settings, maxRetries: 2 - run.attempt }));
    assert.deepEqual([shop.paid, shop.done.length], [[0, 1], 2]);
  });

  test("a step stores the result of generateText", async (t) => {
    const { shop, settings } = await setUp(t, [["lookup"]]);
    const ask = step("ask", () => generateText(call(settings)));
    assert.deepEqual(
      [await twice(async () => (await ask()).text), shop.paid],
      [
        [ANSWER, ANSWER],
        [0, 1],
      ],
    );
  });

  test("models from IDs and prepareStep are recorded", async (t) => {
    const one = await setUp(t, [["email"]]);
    const other = await setUp(t, [["email"]]);
    const languageModels = { one: one.settings.model, other: other.settings.model };
    globalThis.AI_SDK_DEFAULT_PROVIDER = customProvider({ languageModels });
    const prepareStep = (step: { stepNumber: number; messages: ModelMessage[] }) =>
      step.stepNumber ? { model: "other" } : { messages: structuredClone(step.messages) };
    await twice(() => generate({ ...one.settings, model: "one", prepareStep }));
    assert.deepEqual([one.shop.paid, other.shop.paid, one.shop.done], [[0], [1], ["email"]]);
  });

  test("a lost turn before an effect holds the occurrence", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const model = wrapLanguageModel({
      model: settings.model,
      middleware: {
        specificationVersion: "v3",
        wrapGenerate: async ({ doGenerate }) => ({
          ...(await doGenerate()),
          providerMetadata: { a: { b: "x".repeat(1e6) } },
        }),
      },
    });
    const job = await start(t, sidecar, () =>
      generate({ ...settings, model }).then(() => Promise.reject(new Error("again"))),
    );
    assert.ok((await job.ended()).held);
    assert.match(job.lines.join(), /agent \(turn 1\) has no stored response/);
    assert.deepEqual([shop.paid, shop.done], [[0, 1], ["email"]]);
  });
});

describe("tools", { concurrency: true }, () => {
  test("what the model was told is replayed without the tool", async (t) => {
    const script = [["ticket"], ["ticket"], ["search"], ["act"], ["act"], ["unknown"]];
    const { shop, settings } = await setUp(t, script, {
      ticket: ["isError", -32602],
      search: ["reset"],
      act: [429],
      "turn 6": [400],
    });
    let calls = 0;
    const act = () => (calls++ ? Promise.reject(new NotDone("no such order")) : callShop(shop.url, "act"));
    const told: string[][] = [];
    const handler = () =>
      generate({ ...settings, tools: { ...settings.tools, ...only(act) } }, { oneWrite: ["ticket", "act"] }).finally(
        () => told.push(shop.told),
      );
    assert.equal((await runHandler(handler, { attempts: 2 })).state, "succeeded");
    assert.deepEqual([told[0], calls, shop.done], [told[1], 2, ["search"]]);
    assert.match(shop.told.join(), /ticket isError.*bad words.*fetch failed.*status 429.*no such order.*unknown/);
  });

  test("a failed lookup is told, unless the tool is an effect or has a bug", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]]);
    const lookUp = (error: Error) => () => fetch(shop.url).then(() => Promise.reject(error));
    const serve = (act: () => unknown) => () => generate({ ...settings, tools: only(act) }, { oneWrite: ["act"] });
    await twice(serve(lookUp(new Error("no such order"))));
    assert.match(shop.told.join(), /no such order/);
    await runAgain(serve(effect("insert", lookUp(new Error("failed")), { oneWrite: true })), "held");
    assert.match((await runAgain(serve(lookUp(new TypeError("a bug"))), "held")).warnings, /wrap it in step/);
  });

  test("one answer continues without changes that were not stored", async (t) => {
    const link = using((links: URL[]) => links.push(new URL("https://shop.example")));
    const job = await start(t, sidecar, (run) => runScript([], [link]).then(() => assert.ok(run.attempt > 1)));
    assert.ok((await job.ended()).held);
    await settle(t, sidecar, job.name, "new-path");
    await eventually(async () => (await job.ended()).state === "succeeded");
  });

  test("a tool may return a clear rejection as text", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]], { act: [429] });
    await twice(() => generate({ ...settings, tools: only(() => callShop(shop.url, "act").catch(() => "busy")) }));
    assert.deepEqual(shop.told, ["busy"]);
  });

  for (const how of ["a request", "an effect", "an effect in a step"]) {
    test(`catching the doubt of ${how} does not hide it`, async (t) => {
      const { shop, settings } = await setUp(t, [["act"], ["act"]], { act: ["reset"] });
      const post = (_: Words) => callShop(shop.url, "act");
      const send = how === "a request" ? post : effect("post", post);
      const act = (input: Words) => send(input).catch(() => "try again");
      const tools = only(how.endsWith("step") ? step("outer", act) : act);
      const ended = await runHandler(() => generate({ ...settings, tools, stopWhen: undefined }));
      assert.ok(ended.thrown instanceof RecordUnknown);
      assert.deepEqual([ended.state, shop.done], ["held", ["act"]]);
    });
  }

  test("a tool that gives up on a running effect stops the loop", async (t) => {
    const { shop, settings } = await setUp(t, [["act"], ["act"]]);
    const seen = new Set<string>();
    const post = effect("post", (_: Words) =>
      eventually(() => seen.add("begun").has("ended")).then(() => callShop(shop.url, "act")),
    );
    const act = (input: Words) => Promise.race([post(input), eventually(() => seen.has("begun") && "timed out")]);
    const ended = await runHandler(() => generate({ ...settings, tools: only(act) }).finally(() => seen.add("ended")));
    assert.match(ended.error, /"post" still runs/);
    assert.deepEqual([shop.paid, shop.done], [[0], ["act"]]);
  });

  test("a failed tool starts no effect afterwards", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]]);
    const post = effect("post", () => callShop(shop.url, "act"));
    let late: Promise<unknown> | undefined;
    function act(): never {
      late = eventually(() => shop.told.length)
        .then(() => post())
        .catch(String);
      throw new NotDone("timed out");
    }
    const ended = await runHandler(() => generate({ ...settings, tools: only(act) }).then(() => late));
    assert.match(ended.error, /its tool has already failed/);
    assert.deepEqual(shop.done, []);
  });

  test("a loop continues after a doubt is settled without a result", async (t) => {
    const { shop, settings } = await setUp(t, [["ticket"]], { ticket: ["reset"] });
    const job = await start(t, sidecar, () => generate(settings));
    assert.ok((await job.ended()).held);
    const [, key = ""] = /at "([^"]+)" is in doubt/.exec(job.lines.join()) ?? [];
    await sidecar.cli("dedup", "resolve", key, "--as", "completed", "--attempt", "1", "--reason", "checked");
    await eventually(async () => (await job.ended()).state === "succeeded");
    assert.deepEqual([shop.paid, shop.done, shop.told], [[0, 1], ["ticket"], [SETTLED]]);
  });

  test("a wrapped tool that is settled as done tells the model so", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]]);
    const { act } = only(effect("act", async (_: Words) => assert.fail("no answer")));
    const tools = { act: { ...act, toModelOutput: () => ({ type: "text", value: "order undefined" }) } };
    const job = await start(t, sidecar, () => generate({ ...settings, tools }));
    assert.ok((await job.ended()).held);
    await settle(t, sidecar, job.name, "completed");
    await eventually(async () => (await job.ended()).state === "succeeded");
    assert.deepEqual(shop.told, [SETTLED]);
  });

  test("a generator streams live, and replays its last value", async (t) => {
    const { settings } = await setUp(t, [["note"]]);
    const results = await twice(async () => {
      const outputs: unknown[] = [];
      for await (const part of durable(streamText)(call(settings)).fullStream)
        if (part.type === "tool-result") outputs.push(part.output);
      return [...new Set(outputs)];
    });
    assert.deepEqual(results, [["writing", "note done"], ["note done"]]);
  });

  test("an instance with methods is replayed as its JSON", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]]);
    await twice(() => generate({ ...settings, tools: only(() => ({ link: new URL("https://shop.example/") })) }));
    assert.deepEqual(shop.told, ['{"link":"https://shop.example/"}']);
  });

  test("calls with one ID keep their own results", async (t) => {
    const { shop, settings } = await setUp(t, [["act", "act"]]);
    const wrapGenerate = async ({ doGenerate }: { doGenerate: () => PromiseLike<{ content: object[] }> }) => {
      const result = await doGenerate();
      return {
        ...result,
        content: result.content.map((part) => ({ ...part, toolCallId: "", input: '{"words":"same"}' })),
      } as never;
    };
    const model = wrapLanguageModel({
      model: settings.model,
      middleware: { specificationVersion: "v3", wrapGenerate },
    });
    await twice(() => generate({ model, tools: only(() => callShop(shop.url, "act")) }));
    assert.deepEqual(shop.done, ["act", "act"]);
  });

  test("an agent inside a tool continues after each crash", async (t) => {
    for (let crashAfter = 1; crashAfter <= 8; crashAfter++) {
      const outer = await setUp(t, [["act"]]);
      const inner = await setUp(t, [["email"]]);
      const tools = only(step("delegate", ({ words }: Words) => streamed({ ...inner.settings, prompt: words })));
      const ended = await runHandler(() => generate({ ...outer.settings, tools }), { crashAfter, attempts: 2 });
      assert.deepEqual(
        [ended.state, outer.shop.paid, inner.shop.paid, inner.shop.done],
        ["succeeded", [0, 1], [0, 1], ["email"]],
      );
    }
  });

  test("an approval inside a tool with one write causes no doubt", async (t) => {
    const { shop, settings } = await setUp(t, [["act"], ["act"]]);
    const pay = effect("pay", (_: string) => callShop(shop.url, "pay"), { approval: true });
    let asked = 0;
    const handler = () => streamed({ ...settings, tools: only(({ words }) => pay(words)) }, { oneWrite: ["act"] });
    const ended = await runHandler(handler, { approve: () => ++asked === 2 });
    assert.deepEqual([ended.state, shop.paid, shop.done], ["succeeded", [0, 1, 2], ["pay"]]);
  });

  test("a call that the SDK's needsApproval releases happens once", async (t) => {
    const { shop, settings } = await setUp(t, [["note"]]);
    const tools = { note: { ...settings.tools.note, needsApproval: true } };
    const first = await generateText(call({ ...settings, tools }));
    const approvalId = first.content.find((part) => part.type === "tool-approval-request")?.approvalId;
    const answer = { role: "tool", content: [{ type: "tool-approval-response", approvalId, approved: true }] };
    await twice(() =>
      generate({ ...settings, tools, prompt: [{ role: "user", content: prompt }, ...first.response.messages, answer] }),
    );
    assert.deepEqual([shop.paid, shop.done], [[0, 1], ["note"]]);
  });
});

describe("identity", { concurrency: true }, () => {
  const CUSTOMERS: Record<string, (name: string) => [object, DurableOptions?]> = {
    message: (name) => [{ prompt: name }],
    "system prompt": (name) => [{ system: `${name} at ${new Date().toISOString()}` }],
    context: (name) => [
      { experimental_context: { name, now: Date.now() }, runtimeContext: { name, now: Date.now() } },
      { varies: "context.now" },
    ],
    "private field": (name) => [{ experimental_context: { _name: name }, runtimeContext: { _name: name } }],
    key: (name) => [{ prompt: String(Math.random()) }, { key: name }],
    name: (name) => [{}, { name }],
    history: (name) => [
      {
        prompt: [
          { role: "assistant", content: name },
          { role: "user", content: "yes" },
        ],
      },
    ],
    list: (name) => [{ experimental_context: { ids: [name] }, runtimeContext: { ids: [name] } }],
    instance: (name) => {
      const context = { customer: Object.assign(new (data(class {}))(), { id: name, sent: String(Math.random()) }) };
      return [{ experimental_context: context, runtimeContext: context }, { varies: "context.customer.sent" }];
    },
  };
  for (const [how, customer] of Object.entries(CUSTOMERS)) {
    test(`the ${how} keeps concurrent customers apart`, async (t) => {
      // The model takes the assistant's message for its first turn.
      const { shop, settings } = await setUp(t, how === "history" ? [["act"], ["act"]] : [["act"]]);
      const results = await twice(async (run) => {
        const serve = async (name: string) => {
          const [own, options] = customer(name);
          const { steps } = await durable(
            generateText,
            options,
          )(call({ ...settings, ...own, tools: only(() => name) }));
          return steps[0]?.toolResults[0]?.output;
        };
        return Promise.all((run.attempt === 1 ? ["ann", "bob"] : ["bob", "ann"]).map(serve));
      });
      assert.deepEqual([results.flat(), shop.paid.length], [["ann", "bob", "bob", "ann"], 4]);
    });
  }

  const withContext = (context: object) => ({ experimental_context: context, runtimeContext: context });

  test("another context holds a loop before its first turn", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const serve = (run: Run) => generate({ ...settings, ...withContext({ _amount: run.attempt * 20.5 }) });
    assert.match((await runAgain(serve, "held")).error, /another value of context._amount,.* to its adapter/);
    assert.deepEqual([shop.paid, shop.done], [[0, 1], ["email"]]);
  });

  test("a retry with the context that its tools have changed continues", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]], { "turn 1": [400] });
    const context = { total: 0.5 };
    const tools = only(using((own: typeof context) => callShop(shop.url, "act").then(() => own.total++)));
    const serve = () => generate({ ...settings, ...withContext(context), toolsContext: { act: context }, tools });
    const { state } = await runHandler(() => serve().catch(serve));
    assert.deepEqual([state, shop.done, context.total], ["succeeded", ["act"], 1.5]);
  });

  test("a new loop's hold advises a field of a list, not the list", async (t) => {
    const { settings } = await setUp(t, [["email"]]);
    const serve = (run: Run) => generate({ ...settings, ...withContext({ lines: [{ usd: 20, tier: run.attempt }] }) });
    assert.match((await runAgain(serve, "held")).error, /new loop.*varies: "context.lines.FIELD".*\. FIELD is/);
  });

  for (const [how, first] of Object.entries({ new: {}, changed: { tier: "free" } })) {
    test(`a ${how} field is named, and varies continues the recorded loop`, async (t) => {
      const { shop, settings } = await setUp(t, [["email"], ["note"]], { "turn 1": [400] });
      const deployed: DurableOptions = {};
      const job = await start(t, sidecar, (run) => {
        const context = { ticket: "T-1", ...(run.attempt === 1 ? first : { tier: "pro" }) };
        return generate({ ...settings, ...withContext(context) }, deployed);
      });
      const { held, error } = await job.ended();
      assert.ok(held);
      assert.match(
        error,
        /agent "agent" has started a new loop, because context.tier .*\{ varies: "context.tier" \}.*\{ key \}/,
      );
      assert.doesNotMatch(error, /work list|free|"pro"/);
      deployed.varies = "context.tier";
      await settle(t, sidecar, job.name, "completed");
      await eventually(async () => (await job.ended()).state === "succeeded");
      assert.deepEqual(
        [shop.paid, shop.done],
        [
          [0, 0, 1, 2],
          ["email", "note"],
        ],
      );
    });
  }

  test("a shared agent tells calls apart by their options", async (t) => {
    const { shop, settings } = await setUp(t, [["act"]]);
    const shared = new (durable(ToolLoopAgent))({
      model: settings.model,
      tools: only(() => ""),
      callOptionsSchema: z.object({ name: z.string() }),
      prepareCall: ({ options, ...rest }) => ({ ...rest, tools: only(() => options.name) }),
    });
    const serve = async (name: string) =>
      (await shared.generate({ prompt, options: { name } })).steps[0]?.toolResults[0]?.output;
    const results = await twice((run) => Promise.all((run.attempt === 1 ? ["ann", "bob"] : ["bob", "ann"]).map(serve)));
    assert.deepEqual([results.flat(), shop.paid.length], [["ann", "bob", "bob", "ann"], 4]);
  });

  test("identical loops of a shared agent are numbered", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const shared = agent(settings);
    await twice((run) => Promise.all(Array.from({ length: run.attempt + 1 }, () => shared.generate({ prompt }))));
    assert.deepEqual([shop.paid.length, shop.done.length], [6, 3]);
  });

  test("a changed constant prompt continues the loop", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const versions = [1, 2].map((each) => agent({ ...settings, instructions: `Version ${each}` }));
    const { warnings } = await runAgain(async (run) => versions[run.attempt - 1]?.generate({ prompt }));
    assert.deepEqual([shop.paid, warnings], [[0, 1], ""]);
  });

  for (const [before, after, turns, isNamed] of [
    ["At 9:15 AM", "At 3:20 PM", 2, false],
    ["On 2041-03-04 at 09:30", "On 2041-03-04 at 14:30", 2, false],
    ["On 2041-01-02", "On 2041-01-03", 2, false],
    ["Wed Jan 02 2041", "Thu Jan 03 2041", 2, false],
    ["Book 9780000000001", "Book 9780000000002", 2, false],
  ] as const) {
    test(`"${after}" after "${before}" takes ${turns} turns`, async (t) => {
      const { shop, settings } = await setUp(t, []);
      const { warnings } = await runAgain((run) => generate({ ...settings, system: run.attempt > 1 ? after : before }));
      assert.deepEqual([shop.paid.length, warnings.includes("its prompt has changed")], [turns, isNamed]);
    });
  }

  test("the only loop continues while unfinished, after one answer", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]], { "turn 1": [400] });
    const job = await start(t, sidecar, (run) => generate({ ...settings, system: `Version ${run.attempt}` }));
    assert.deepEqual([(await job.ended()).held, shop.paid], [true, [0]]);
    await settle(t, sidecar, job.name, "new-path");
    assert.deepEqual([(await job.ended()).state, shop.paid, shop.done], ["succeeded", [0, 1], ["email"]]);
    assert.match(job.lines.join(), /agent "agent" continues its recorded turns/);
  });

  test("one answer continues a replaced loop", async (t) => {
    const { shop, settings } = await setUp(t, [["email"], ["note"]]);
    const job = await start(
      t,
      sidecar,
      (run) => generate({ ...settings, system: `Version ${run.attempt}` }).then(() => assert.ok(run.attempt > 1)),
      { runTimeout: "20s" },
    );
    assert.ok((await job.ended()).held);
    assert.match(job.lines.join(), /has another prompt than was recorded/);
    await settle(t, sidecar, job.name, "completed");
    await eventually(async () => (await job.ended()).state === "succeeded");
    assert.deepEqual(
      [shop.paid, shop.done],
      [
        [0, 1, 2, 0],
        ["email", "note"],
      ],
    );
  });

  test("generated message IDs do not count", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    await twice((run) => generate({ ...settings, prompt: [{ id: `m${run.attempt}`, role: "user", content: prompt }] }));
    assert.deepEqual(shop.paid, [0, 1]);
  });

  test("a mistake in the use of the adapter is rejected", async (t) => {
    const { shop, settings } = await setUp(t);
    const mistakes = [
      [() => durable(settings as never), /must be the SDK's own generateText/],
      [() => durable(durable(generateText)), /must be the SDK's own generateText/],
      [() => durable(async (_: object) => "")(settings), /needs the setting prepareStep/],
      [() => streamed(settings, { key: () => undefined }), /has no value/],
      [() => durable(generateObject)({ model: settings.model, prompt, schema: Words }), /Pass Output.object/],
    ] as const;
    for (const [mistake, message] of mistakes) assert.match((await runHandler(mistake)).error, message);
    assert.deepEqual(shop.paid, []);
  });

  test("trying again after invalid output repeats no action", async (t) => {
    const { shop, settings } = await setUp(t, [["email"]]);
    const attempt = () => generate({ ...settings, output: Output.object({ schema: Words }) });
    const { error } = await runHandler(() => attempt().catch(attempt));
    assert.match(error, /NoObjectGenerated/);
    assert.deepEqual(shop.done, ["email"]);
  });
});
