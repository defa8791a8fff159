/** Results beyond the size limit: the runs that fail at once, and those that can still succeed. */

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { BudgetService, BudgetUnit, BudgetWindow } from "../src/base/generated/tenure/v1/budget_pb.js";
import { NotNow, OverBudget, Retry, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { connect } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { JOB, serveJob, settle, start, startMailServer } from "./support/occurrences.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

const EXPLAINED = /render.*1000002 bytes.*typescript\.md#large-results/;
const large = (letter = "a") => letter.repeat(1_000_000);
const approved = effect("send", (text: unknown) => text, { approval: true });
const fail = () => Promise.reject(new Error("a later failure"));
const defer = () => Promise.reject(new NotNow({ after: 10 }));

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

for (const [name, then] of Object.entries({ failure: fail, deferral: defer, approval: () => approved("hi") })) {
  test(`a replay without an effect's result is final: ${name}`, async (t) => {
    for (const hasKey of [false, true]) {
      const mail = await startMailServer(t);
      const work = ({ item }: { item: string }) => mail.send(item).then(() => large());
      const render = effect("render", work, hasKey ? { key: "item" } : {});
      const job = serveJob(t, sidecar, `${name}-${hasKey}`, () => render({ item: "7" }).then(then));
      await job.agent.applyJob(job.name, JOB);
      await job.agent.triggerJob(job.name);
      const { state, attempt, error } = await job.ended();
      assert.deepEqual([state, attempt, mail.accepted], ["failed", 2, ["7"]]);
      assert.match(error, EXPLAINED);
    }
  });
}

test("the double gives up on a nested effect", async () => {
  const render = effect("render", large);
  const outer = step("outer", () => render().then(fail));
  const ended = await runHandler(() => outer(), { attempts: 5 });
  assert.deepEqual([ended.state, ended.attempts], ["failed", 2]);
});

const drop = effect("drop", () => {});
const RECOVERIES: Record<string, (run: Run, cause: unknown) => unknown> = {
  retry: () => Promise.reject(new Retry()),
  "other error": (_, cause) => Promise.reject(new Error("no copy", { cause })),
  step: () => step("download", fail)().catch(() => {}),
  checkpoint: (run) => run.checkpoint("skip it"),
  effect: () => drop(),
};
for (const [name, recover] of Object.entries(RECOVERIES)) {
  test(`a handler that can recover is retried: ${name}`, async () => {
    const render = effect("render", (_: { item: number }) => large());
    async function handler(run: Run) {
      await render({ item: 7 }).then(fail, async (error) => {
        if (run.attempt === 3) return drop();
        await recover(run, error);
        throw error;
      });
    }
    assert.equal((await runHandler(handler, { attempts: 3 })).state, "succeeded");
  });
}

test("the failure hides no doubt", async (t) => {
  for (const options of [{}, { inDoubt: "repeat" as const }, { inDoubt: () => undefined }]) {
    const mail = await startMailServer(t, { ann: ["reset"] });
    const render = effect("render", large);
    const send = effect("send", mail.send, options);
    const job = await start(t, sidecar, () => render().then(() => send("ann").catch(defer)));
    assert.ok((await job.ended()).held);
    await settle(t, sidecar, job.name, "retry");
    const { state, error } = await job.ended();
    assert.deepEqual([state, mail.accepted], ["failed", ["ann"]]);
    assert.match(error, EXPLAINED);
  }
});

/** Returns a step whose nth result consists of the nth letter, or else of the last. */
function changing(letters: string) {
  let calls = 0;
  return step("render", () => large(letters.slice(0, ++calls).at(-1)));
}

test("a step that settles is approved", async () => {
  for (const letters of ["a", "ab", "abc"]) {
    const render = changing(letters);
    const ended = await runHandler(async () => approved((await render())[0]), { attempts: 3 });
    assert.deepEqual([ended.state, ended.result], ["succeeded", letters.at(-1)]);
  }
});

test("a step that keeps changing is named", async () => {
  const work = (_: { to: string; text: unknown }) => {};
  for (const send of [approved, effect("plain", work), effect("keyed", work, { key: "to" })]) {
    const render = changing("abcd");
    const ended = await runHandler(async () => send({ to: "ann", text: (await render())[0] }).then(fail), {
      attempts: 3,
    });
    assert.match(ended.error, EXPLAINED);
  }
});

test("a budget stop needs the repeated step", async (t) => {
  const spec = { owner: "ann", caps: [{ unit: BudgetUnit.TOKENS, window: BudgetWindow.DAY, amount: 2_000n }] };
  const { connection } = connect(t, sidecar.operatorAddress);
  await connection.unary(BudgetService.method.setBudget, { name: "lab", spec, actor: "ann", reason: "test" });
  const needs: unknown[] = [];
  const render = step("render", (run: Run) => {
    run.spend({ tokens: 600 });
    return large();
  });
  async function handler(run: Run) {
    await render(run);
    try {
      await run.reserve({ tokens: 3_000 });
    } catch (error) {
      needs.push(error instanceof OverBudget ? error.facts.needed_tokens : error);
    }
    if (run.attempt === 1) await fail();
  }
  await (await start(t, sidecar, handler, { budget: "lab", estimatedTokens: 100 })).ended();
  assert.deepEqual(needs, ["3000", "3600"]);
});
