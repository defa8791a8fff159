/** Which waits of a run are extended, and which are not. All times are virtual. */

import "./handlers/virtual-time.js";
import assert from "node:assert/strict";
import { describe, test } from "node:test";
import Anthropic from "@anthropic-ai/sdk";
import { generateText, simulateReadableStream, stepCountIs, streamText, ToolLoopAgent, tool } from "ai";
import OpenAI from "openai";
import { z } from "zod";
import { now } from "../src/base/clock.js";
import { type Handler, Indefinite, Permanent, type Run } from "../src/index.js";
import { durable } from "../src/integrations/ai/index.js";
import { effect, step } from "./support/definitions.js";
import { BASE_URL, chat, currentAttempt, hang, limit, pause, times, World } from "./support/slow-work.js";

const LIMITED = { limit: "model" };
const UNANSWERED = new Indefinite("no answer", { reason: "CLIENT_TIMEOUT" });
const fanOut = (count: number, task: (item: number) => unknown) => Promise.all(times(count, task));
const fail = (seconds: number, error = new Error("down")) => pause(seconds).then(() => Promise.reject(error));
const ending = (world: World) => [...world.outcomes, ...world.seconds];
const neededCents = (world: World) => Number(world.failures[0]?.needed?.usdMicros) / 10_000;
const slow = step("slow", (seconds: number) => pause(seconds, currentAttempt().cancellation));
const publish = effect("publish", (_item: number) => {}, { approval: true });

/** Returns the name of the error with which a wait ends, and its seconds. */
async function measure(waiting: Promise<unknown>): Promise<string> {
  const startedAt = now();
  const name = await waiting.then(
    () => "admitted",
    (error) => error.name,
  );
  return `${name} ${Math.round((now() - startedAt) / 1_000)}`;
}

/** Keeps the limit full for an hour, as other runs would. */
function crowd(world: World): void {
  void times(1_500, () => world.limit.take(3_600_000).catch(() => {}));
}

describe("a limit", () => {
  test("admits a slow fan-out, and shows one wait for each call", async () => {
    const world = new World({ perMinute: 24 });
    const ask = step("ask", (item) => world.ask(item, LIMITED));
    (await world.serve(() => Promise.allSettled(times(50, ask)))).assertPaidOnce(50);
    assert.deepEqual([...world.waits.values()], Array(48).fill("limit model"));
  });

  test("of one a minute admits calls in a row", async () => {
    const world = new World({ perMinute: 1, callSeconds: 1 });
    await world.serve(async () => {
      for (const item of "abc") await world.ask(item, LIMITED);
    });
    world.assertPaidOnce(3);
  });

  test("of a metered fetch counts only model requests", async () => {
    const world = new World({ perMinute: 1, callSeconds: 1 });
    const send = world.fetch({ ...LIMITED, fetch: async () => new Response() });
    await world.serve(async () => {
      await send(`${BASE_URL}/files`, { method: "POST" });
      await world.ask("file", LIMITED);
      await send(`${BASE_URL}/files/f`, { method: "DELETE" });
    });
    assert.deepEqual(ending(world), ["succeeded", 1]);
  });

  test("defers a run that only waits", async () => {
    const world = new World({ perMinute: 24 });
    await world.serve(() => {
      crowd(world);
      return fanOut(
        5,
        step("ask", (item) => world.ask(item, LIMITED)),
      );
    });
    assert.deepEqual([...ending(world), world.chargedCents], ["deferred", 60, 0]);
  });

  test("keeps a step that has paid for its first call", async () => {
    const world = new World({ perMinute: 24 });
    const research = step("research", async () => {
      await world.ask("first");
      void times(100, () => world.limit.take(3_600_000));
      await world.ask("second", LIMITED);
    });
    (await world.serve(() => research())).assertPaidOnce(2);
  });

  for (const [what, options, timeoutSeconds, heldSeconds, expected] of [
    ["an explicit wait", { wait: "60s" }, 3_600, 0, 60],
    ["a wait of 0", { wait: 0 }, 3_600, 0, 0],
    ["a long hold", {}, 3_600, 600, 0],
    ["half of the run's time", {}, 180, 0, 90],
  ] as const) {
    test(`gives up after ${what}`, async () => {
      const world = new World({ perMinute: 24, timeoutSeconds });
      let result = "";
      await world.serve(async () => {
        world.limit.heldUntil = now() + heldSeconds * 1_000;
        crowd(world);
        [result] = await Promise.all([measure(limit(options)), slow(170)]);
      });
      assert.equal(result, `LimitReached ${expected}`);
    });
  }

  test("around replayed effects causes no hold", async () => {
    const world = new World({ perMinute: 2, callSeconds: 1 });
    const send = effect("send", (item: number) => world.ask(item));
    await world.serve(async (run) => {
      const items = run.attempt === 1 ? [1, 2, 3] : [0, 1, 2, 3];
      await Promise.all(items.map((item) => limit().then(() => send(item))));
      if (run.attempt === 1) throw new Error("once more");
    }, 2);
    world.assertPaidOnce(4, ["retrying", "succeeded"]);
  });

  for (const [what, fallsBack, cents] of [
    ["frees the reservation around its wait", false, 0],
    ["leaves the cost of a fallback unconfirmed", true, 10],
  ] as const) {
    test(what, async () => {
      const world = new World();
      world.limit.heldUntil = now() + 3_600_000;
      await world.serve(async (run) => {
        await using _ = await run.reserve({ usd: 0.1 });
        await limit().catch((error) => (fallsBack ? world.call("other") : Promise.reject(error)));
      });
      assert.equal(world.chargedCents, cents);
    });
  }
});

describe("an effect that has only waited", () => {
  const cancelSoon = (): AbortSignal => {
    const cancel = new AbortController();
    setTimeout(() => cancel.abort(), 1_000);
    return cancel.signal;
  };
  const cases: [string, string, (world: World, run: Run) => Promise<unknown>][] = [
    ["for a limit", "deferred", () => limit()],
    ["for an explicit time", "deferred", () => limit({ wait: "5s" })],
    ["in a step", "deferred", () => step("inner", () => limit())()],
    ["in a metered request", "deferred", (world) => world.ask("", LIMITED)],
    ["and wraps the error", "deferred", () => limit().catch((cause) => fail(0, new Error("unsent", { cause })))],
    ["for a budget", "failed", (_, run) => run.reserve({ usd: 5 })],
    ["until it was cancelled", "retrying", () => limit({ signal: cancelSoon() })],
    [
      "for an unreachable sidecar",
      "stopped",
      (world) => {
        world.outage = UNANSWERED;
        return limit();
      },
    ],
  ];
  for (const [what, outcome, wait] of cases) {
    test(`${what} is not in doubt`, async () => {
      const world = new World({ perMinute: 24, capCents: 100 });
      await world.serve((run) => {
        crowd(world);
        return effect("send", () => wait(world, run), { oneWrite: true })();
      });
      assert.deepEqual([world.outcomes, world.doubts], [[outcome], 0]);
    });
  }

  test("does not excuse another that its signal has cut off", async () => {
    const world = new World({ perMinute: 24 });
    await world.serve(() => {
      crowd(world);
      const signal = cancelSoon();
      const send = (item: number) => (item ? world.call(item, signal).finally(() => pause(1)) : limit({ signal }));
      return fanOut(
        2,
        effect("send", async (item: number) => void (await send(item)), { oneWrite: true }),
      );
    });
    assert.deepEqual(world.outcomes, ["held"]);
  });
});

describe("a budget", () => {
  test("admits 500 ten-minute calls, which poll like one", async () => {
    const world = new World({ callSeconds: 600, capCents: 2_000, timeoutSeconds: 6_000 });
    (await world.serve((run) => fanOut(500, (item) => world.reserveAndCall(run, item)))).assertPaidOnce(500);
    assert.ok(world.budgetRequests < 5_000, String(world.budgetRequests));
  });

  for (const hasPaid of [false, true]) {
    test(`that other runs fill ${hasPaid ? "keeps a step that has paid" : "gives up after 30 seconds"}`, async () => {
      const world = new World({ capCents: 100 });
      let result = "";
      const research = async (run: Run) => {
        if (hasPaid) await world.ask("first");
        world.reservedUntil = now() + 200_000;
        await measure(run.reserve({ usd: 5, wait: 0 })); // The answer withdraws the spare allowance.
        result = await measure(run.reserve({ usd: 0.1 }).then(({ free }) => free()));
      };
      await world.serve((run) => step("research", () => research(run))());
      assert.match(result, hasPaid ? /^admitted 20[01]$/ : /^OverBudget 30$/);
    });
  }

  test("admits tasks that start one by one", async () => {
    const world = new World({ capCents: 20 });
    await world.serve(async (run) => {
      const tasks = [];
      for (const item of "abcde") tasks.push(measure(world.reserveAndCall(run, item)), await pause(1));
      await Promise.all(tasks);
    });
    world.assertPaidOnce(5);
  });

  test("admits requests that start beside a manual reservation", async () => {
    const world = new World({ capCents: 40 });
    const ask = step("ask", (item) => world.ask(item));
    (await world.serve((run) => Promise.all([world.reserveAndCall(run, "a"), ...times(9, ask)]))).assertPaidOnce(10);
  });

  test("falls back at once with a wait of 0, while others stay queued", async () => {
    const world = new World({ capCents: 20 });
    let result = "";
    await world.serve(async (run) => {
      const hurried = pause(40).then(() => measure(run.reserve({ usd: 0.1, wait: 0 })));
      [result] = await Promise.all([hurried, fanOut(5, (item) => world.ask(item))]);
    });
    world.assertPaidOnce(5);
    assert.equal(result, "OverBudget 0");
  });

  test("keeps the deadline of nested reservations, and needs both", async () => {
    const world = new World({ capCents: 35 });
    await world.serve((run) =>
      fanOut(3, async (item) => {
        await using _ = await run.reserve({ usd: 0.1 });
        await pause(1);
        await world.reserveAndCall(run, item);
      }),
    );
    assert.deepEqual([world.seconds, neededCents(world)], [[31], 20]);
  });

  test("keeps the deadline of a call inside a stream", async () => {
    const world = new World({ capCents: 15 });
    await world.serve(async () => {
      for await (const _ of (await world.request("outer", {}, true)).body ?? []) await world.ask("inner");
    });
    assert.deepEqual([world.seconds, neededCents(world)], [[30], 20]);
  });

  for (const [what, capCents, wait] of [
    ["reservations", 200, "30s"],
    ["unstored answers", 11, undefined],
  ] as const) {
    test(`does not demand the ${what} of siblings`, async () => {
      const world = new World({ callSeconds: 45, capCents });
      await world.serve(() =>
        fanOut(
          50,
          step("ask", (item) => world.ask(item, { wait }).then(() => pause(5))),
        ),
      );
      assert.equal(neededCents(world), 10);
    });
  }

  test("does not wait for a reservation around an approval", async () => {
    const world = new World({ capCents: 15 });
    await world.serve((run) =>
      fanOut(2, async (item) => {
        const reservation = await run.reserve({ usd: 0.1 });
        await publish(item).finally(reservation.free);
      }),
    );
    assert.deepEqual(ending(world), ["asked", 30]);
  });
});

for (const [queue, settings] of Object.entries({ limit: { perMinute: 2 }, budget: { capCents: 30 } })) {
  describe(`an extended wait for a ${queue}`, () => {
    for (const [what, stop] of Object.entries({
      "a shutdown": (world: World) => world.replica.stop(),
      "a kill": () => currentAttempt().abort("killed"),
      "a lost session": () => currentAttempt().lose(),
    })) {
      test(`ends at once at ${what}`, async () => {
        const world = new World(settings);
        let results: string[] = [];
        let sent = 0;
        await world.serve(async (run) => {
          const tasks = times(9, (item) => measure(limit().then(() => world.reserveAndCall(run, item))));
          await pause(80);
          sent = world.received.length;
          stop(world);
          results = await Promise.all(tasks);
        });
        assert.match(results[8] ?? "", /^(LimitReached|OverBudget|RunEnded) 80$/);
        assert.equal(world.received.length, sent);
      });
    }

    for (const kind of ["steps", "effects"]) {
      test(`lets no run succeed without the ${kind} that a shutdown has stopped`, async () => {
        const world = new World(settings);
        const work = (item: number) => world.ask(item, LIMITED);
        const ask = kind === "steps" ? step("ask", work) : effect("ask", work, { oneWrite: true });
        await world.serve((run) => {
          if (run.attempt === 1) setTimeout(() => world.replica.stop(), 80_000);
          return Promise.allSettled(times(9, ask)).then(() => {});
        }, 2);
        assert.deepEqual([world.outcomes, new Set(world.received).size], [["stopped", "succeeded"], 9]);
      });
    }

    test("survives a sidecar that does not answer", async () => {
      const world = new World(settings);
      await world.serve(() => {
        setTimeout(() => (world.outage = UNANSWERED), 55_000);
        setTimeout(() => (world.outage = undefined), 75_000);
        return fanOut(9, (item) => world.ask(item, LIMITED));
      });
      world.assertPaidOnce(9);
    });
  });
}

describe("an approval", () => {
  test("waits for slow siblings, and is asked for in one round", async () => {
    const world = await new World().serve(() => fanOut(4, (item) => slow(item * 200).then(() => publish(item))), 3);
    assert.deepEqual([world.outcomes, [...world.waits.values()]], [["asked", "succeeded"], ["steps"]]);
  });

  for (const [timeoutSeconds, expected] of [
    [3_600, 605],
    [180, 90],
  ]) {
    test(`gives up a hung step after ${expected} of ${timeoutSeconds} seconds`, async () => {
      const world = await new World({ timeoutSeconds }).serve(() => Promise.all([slow(9_999), publish(0)]));
      assert.deepEqual(ending(world), ["asked", expected]);
    });
  }

  test("does not wait for steps behind its semaphore", async () => {
    const world = await new World().serve(() => {
      let permit: Promise<unknown> = Promise.resolve();
      const handle = step("handle", (item: number) => (permit = permit.then(() => slow(60).then(() => publish(item)))));
      return fanOut(3, handle);
    });
    assert.deepEqual(ending(world), ["asked", 75]);
  });

  test("does not delay a shutdown", async () => {
    const world = new World();
    await world.serve(() => Promise.all([slow(9_999), publish(0), pause(40).then(() => world.replica.stop())]));
    assert.deepEqual(ending(world), ["asked", 40]);
  });
});

describe("a failure", () => {
  test("still waits for a step of any length, and shows that", async () => {
    const world = await new World().serve(() => Promise.all([slow(900), fail(1)]));
    assert.deepEqual([...ending(world), ...world.waits.values()], ["retrying", 900, "steps"]);
  });

  test("charges plain requests their cost, and starts no more work", async () => {
    const world = new World({ perMinute: 2 });
    const late = effect("late", () => world.call("late"));
    await world.serve(() =>
      Promise.all([fanOut(9, (item) => world.ask(item, LIMITED)), pause(20).then(late), fail(7)]),
    );
    world.assertPaidOnce(2, ["retrying"]);
  });

  test("gives up a hung request after half of the run's time", async () => {
    const world = new World({ callSeconds: 9_999, timeoutSeconds: 180 });
    await world.serve(() => Promise.all([world.ask(""), fail(2)]));
    assert.deepEqual(ending(world), ["retrying", 91]);
  });

  test("that is permanent extends no wait", async () => {
    const world = new World({ capCents: 30 });
    await world.serve(() =>
      Promise.all([
        fanOut(
          9,
          step("ask", (item) => world.ask(item)),
        ),
        fail(1, new Permanent()),
      ]),
    );
    world.assertPaidOnce(3, ["failed"]);
  });
});

describe("a success", () => {
  const hung = step("hung", hang);
  const upload = effect("upload", () => pause(60));
  const race = (loser: Promise<unknown>) => Promise.race([loser, slow(1)]);
  const gather = async () => await fanOut(3, hung);
  const task = async (): Promise<void> => {
    await slow(60);
    await upload();
  };
  const cases: [string, number, Handler][] = [
    ["the loser of a race", 11, () => race(hung())],
    ["the loser of Promise.any", 11, async () => Promise.any([hung(), slow(1)])],
    ["a losing task", 11, async () => await race(task())],
    ["a loser with a callback", 11, async () => race(hung().then(String))],
    ["a loser with steps inside", 11, () => race(step("outer", () => fanOut(2, hung))())],
    ["the loser of a race inside a step", 11, () => step("outer", () => race(hung()))()],
    ["the losers of parallel races", 11, () => fanOut(3, async () => await race(hung()))],
    ["a fan-out that has lost to a timer", 11, () => Promise.race([gather(), pause(1)])],
    ["a losing effect", 60, () => race(upload())],
    ["an effect inside a loser", 70, () => race(step("outer", () => upload().then(hang))())],
    ["a step that was never awaited", 60, () => void slow(60)],
    ["a forgotten callback", 120, () => void slow(60).then(upload)],
    [
      "a forgotten task",
      120,
      async () => {
        void task();
        await race(slow(2));
      },
    ],
    [
      "a loser that a forgotten callback also waits for",
      120,
      async () => {
        const loser = slow(60);
        void loser.then(upload);
        await race(loser);
      },
    ],
    ["the sibling of a caught error", 120, () => Promise.all([task(), fail(1)]).catch(() => {})],
  ];
  for (const [what, seconds, handler] of cases) {
    test(`is reported after ${seconds} seconds beside ${what}`, async () => {
      assert.deepEqual(ending(await new World().serve(handler)), ["succeeded", seconds]);
    });
  }

  test("beside a loser is reported before a short timeout", async () => {
    assert.deepEqual(ending(await new World({ timeoutSeconds: 8 }).serve(() => race(hung()))), ["succeeded", 6]);
  });
});

describe("a ten-minute call", () => {
  test("is awaited by an effect with the same key", async () => {
    const world = new World({ callSeconds: 600 });
    const send = effect("send", () => world.ask("effect"), { key: () => "same" });
    await world.serve(() => fanOut(2, () => send()));
    world.assertPaidOnce(1);
  });

  const options = (world: World) => ({ apiKey: "none", baseURL: BASE_URL, fetch: world.fetch(), maxRetries: 0 });
  for (const [sdk, ask] of Object.entries({
    OpenAI: (world, item, signal) => new OpenAI(options(world)).chat.completions.create(chat(item), { signal }),
    Anthropic: (world, item, signal) => new Anthropic(options(world)).messages.create(chat(item), { signal }),
  } satisfies Record<string, (world: World, item: number, signal?: AbortSignal) => Promise<unknown>>)) {
    test(`has the whole timeout of ${sdk}'s SDK after its queue`, async () => {
      const world = new World({ callSeconds: 590, capCents: 15 });
      (await world.serve(() => fanOut(3, (item) => ask(world, item, undefined)))).assertPaidOnce(3);
    });

    for (const [what, seconds] of [
      ["timeout", 700],
      ["cancellation", 300],
      ["kill", 650],
    ] as const) {
      test(`of ${sdk}'s SDK still ends at its ${what}`, async () => {
        const world = new World({ callSeconds: 9_999, capCents: 15 });
        await world.serve(async (run) => {
          const cancel = new AbortController();
          if (what === "cancellation") setTimeout(() => cancel.abort(), seconds * 1_000);
          if (what === "kill") setTimeout(() => currentAttempt().abort("killed"), seconds * 1_000);
          const first = step("first", () => run.reserve({ usd: 0.1 }).then(({ free }) => pause(100).then(free)));
          await Promise.all([
            first(),
            pause(0.1).then<unknown>(() => ask(world, 0, what === "kill" ? run.signal : cancel.signal)),
          ]);
        });
        assert.deepEqual([world.seconds, world.received.length], [[seconds], 1]);
        assert.equal(
          world.warnings.some((each) => each.includes("after a long wait")),
          what !== "kill",
        );
      });
    }
  }
});

describe("the parallel tools of the AI SDK", () => {
  /** Calls all the tools in its first turn. */
  function modelCalling(names: string[]) {
    const answer = ({ prompt }: { prompt: unknown[] }) => {
      const content = (prompt.length > 1 ? [] : names).map((toolName, item) => ({
        type: "tool-call",
        toolCallId: `c${item}`,
        toolName,
        input: JSON.stringify({ item }),
      }));
      const finishReason = { unified: content.length ? "tool-calls" : "stop" };
      return { content, finishReason, usage: { inputTokens: {}, outputTokens: {} }, warnings: [] };
    };
    const doStream = async (request: { prompt: unknown[] }) => {
      const { content, ...rest } = answer(request);
      return { stream: simulateReadableStream({ chunks: [...content, { type: "finish", ...rest }] }) };
    };
    return { specificationVersion: "v3", provider: "p", modelId: "m", supportedUrls: {}, doGenerate: answer, doStream };
  }

  const prompt = "Research this.";
  for (const [form, generate] of Object.entries({
    generateText: (settings) => durable(generateText)({ ...settings, prompt }),
    streamText: (settings) => durable(streamText)({ ...settings, prompt, onError() {} }).text,
    ToolLoopAgent: (settings) => new (durable(ToolLoopAgent))(settings).generate({ prompt }),
  } satisfies Record<string, (settings: { model: string }) => unknown>)) {
    for (const sibling of ["fail", "publish"]) {
      test(`are paid for once in ${form}, beside the tool ${sibling}`, async () => {
        const world = new World({ perMinute: 6, capCents: 80 });
        const inputSchema = z.object({ item: z.number() });
        const ask = ({ item }: { item: number }) => world.ask(item, LIMITED);
        const tools = {
          read: tool({ inputSchema, execute: step("read", ask) }),
          write: tool({ inputSchema, execute: ask }),
          fail: tool({ inputSchema, execute: step("fail", (): Promise<void> => fail(1)) }),
          publish: tool({ inputSchema, execute: effect("publish", () => "done", { approval: true }) }),
        };
        const model = modelCalling([...times(20, (item) => (item % 2 ? "read" : "write")), sibling]);
        await world.serve(async () => void (await generate({ model, tools, stopWhen: stepCountIs(3) } as never)), 3);
        world.assertPaidOnce(20, sibling === "publish" ? ["asked", "succeeded"] : ["succeeded"]);
      });
    }
  }
});
