/**
 * If a handler's calls take up to ten minutes each, fit its budget, and finish within half its time, Tenure's own waits
 * never make it pay twice, fail or need a person. `SEEDS=500` tries more cases.
 */

import "./handlers/virtual-time.js";
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { test } from "node:test";
import type { Run } from "../src/index.js";
import { effect, step } from "./support/definitions.js";
import { limit, pause, times, World } from "./support/slow-work.js";

const SEEDS = Number(process.env.SEEDS ?? 11);

const SHAPES = {
  "limit inside a step": (world, run) => step("ask", (item) => limit().then(() => world.reserveAndCall(run, item))),
  "limit around a step": (world) => {
    const ask = step("ask", (item) => world.ask(item));
    return (item) => limit().then(() => ask(item));
  },
  "metered step": (world) => step("ask", (item) => world.ask(item, { limit: "model" })),
  "streaming step": (world) => step("ask", (item) => world.ask(item, { limit: "model" }, true)),
  "metered effect": (world) => effect("ask", (item) => world.ask(item, { limit: "model" })),
  "recorded request": (world) => (item) => world.ask(item, { limit: "model", record: true }),
  "recorded stream": (world) => (item) => world.ask(item, { limit: "model", record: true }, true),
} satisfies Record<string, (world: World, run: Run) => (item: number) => Promise<unknown>>;

function draw(seed: number) {
  const bytes = createHash("sha256").update(String(seed)).digest().values();
  const pick = <T>(...choices: T[]) => choices[Number(bytes.next().value) % choices.length] as T;
  const shapes = Object.keys(SHAPES) as (keyof typeof SHAPES)[];
  const width = pick(1, 2, 3, 7, 20, 50, 50, 120, 500);
  const callSeconds = pick(1, 12, 25, 45, 90, 300, 600);
  const perMinute = pick(undefined, Math.ceil(width / 12), Math.ceil(width / 2), width);
  // Even the last calls have a budget for this many at once.
  const atOnce = pick(undefined, Math.ceil(width / 50), Math.ceil(width / 4));
  const rounds = atOnce ? Math.ceil(width / atOnce) : 1;
  return {
    shape: shapes[seed % shapes.length] as keyof typeof SHAPES,
    width,
    callSeconds,
    perMinute,
    capCents: atOnce && 2 * width + 8 * atOnce,
    approval: pick("none", "beside", "after each"),
    failsAtSeconds: pick(undefined, undefined, 0, callSeconds / 2, 70),
    timeoutSeconds: 2 * (rounds * (callSeconds + 5) + 65 * Math.ceil(width / (perMinute ?? width)) + 100),
  };
}

for (const plan of times(SEEDS, draw)) {
  test(`each call is paid for once: ${JSON.stringify(plan)}`, async () => {
    const { shape, width, approval, failsAtSeconds } = plan;
    const world = new World(plan);
    const sent: number[] = [];
    const send = effect("send", (item: number) => void sent.push(item), { approval: true });
    let mustFail = failsAtSeconds !== undefined;
    const sibling = step("sibling", async () => {
      if (!mustFail) return;
      mustFail = false;
      await pause(failsAtSeconds ?? 0);
      throw new Error("a source is down");
    });

    await world.serve(async (run) => {
      const ask = SHAPES[shape](world, run);
      const tasks = times(width, async (item) => {
        await ask(item);
        if (approval === "after each") await send(item);
      });
      await Promise.all([...tasks, sibling(), approval === "beside" && send(0)]);
    }, 6);

    // Only the sibling's own failure may cost an attempt.
    const others = world.outcomes.slice(0, -1);
    const count = (outcome: string) => others.filter((each) => each === outcome).length;
    world.assertPaidOnce(width, [...others, "succeeded"]);
    assert.equal(count("asked") + count("retrying") + count("replayed"), others.length, String(others));
    assert.ok(count("retrying") <= (failsAtSeconds === undefined ? 0 : 1), String(others));
    assert.equal(count("asked"), approval === "none" ? 0 : 1);
    assert.deepEqual(sent.sort(), times({ none: 0, beside: 1 }[approval] ?? width, Number).sort());
  });
}
