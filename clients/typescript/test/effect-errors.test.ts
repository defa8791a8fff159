/** An effect is repeated only on its author's word. */

import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import { generateText, ToolLoopAgent } from "ai";
import { DedupService, RecordState } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { silent } from "../src/base/log.js";
import { Agent, type EffectOptions, effect, type Handler, NotDone, NotNow, step } from "../src/index.js";
import { durable } from "../src/integrations/ai/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { type Answer, JOB, outcome, serveJob, settle, startMailServer } from "./support/occurrences.js";
import { startShop, supportAgent } from "./support/shop.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

/** Runs a handler in memory, and collects its warnings. */
async function play(handler: Handler) {
  let warnings = "";
  const warn = (line: string): void => {
    warnings += line;
  };
  const result = await runHandler(handler, { attempts: 3, logger: { ...silent, warn } });
  return { ...result, warnings };
}

describe("an effect", () => {
  const CASES: [string, Answer, EffectOptions<[], string>, string, number][] = [
    ["a 429 is in doubt", 429, {}, "held", 1],
    ["oneWrite retries a 429", 429, { oneWrite: true }, "succeeded", 2],
    ["oneWrite retries a 429 after an approval", 429, { oneWrite: true, approval: true }, "succeeded", 2],
    ["oneWrite retries a 429 in job scope", 429, { oneWrite: true, scope: "job", key: () => 1 }, "succeeded", 2],
    ["oneWrite excuses no 502", 502, { oneWrite: true }, "held", 1],
    ["oneWrite excuses no lost reply", "reset", { oneWrite: true }, "held", 1],
    ["repeat keeps its meaning", 429, { inDoubt: "repeat" }, "succeeded", 2],
    ["a lookup keeps its meaning", "reset", { inDoubt: () => "found" }, "succeeded", 1],
  ];
  for (const [name, answer, options, expected, tries] of CASES) {
    test(name, async (t) => {
      const { send } = await startMailServer(t, { a: [answer] });
      const work = t.mock.fn(() => send("a"));
      const mail = effect("mail", () => work(), options);
      const { state, warnings } = await play(() => mail());
      assert.deepEqual([state, work.mock.callCount()], [expected, tries]);
      assert.equal(warnings.includes("oneWrite: true"), expected === "held" && answer === 429);
    });
  }

  test("a caught rejection needs oneWrite too", async (t) => {
    for (const oneWrite of [false, true]) {
      const { post } = await startMailServer(t, { a: [403] });
      const mail = effect("mail", post, { oneWrite });
      assert.equal((await play(() => mail("a").catch(() => {}))).state, oneWrite ? "succeeded" : "held");
    }
  });

  test("an observed success outweighs oneWrite", async (t) => {
    const { send, accepted } = await startMailServer(t, { b: [429] });
    const both = effect("both", () => send("a").then(() => send("b")), { oneWrite: true });
    assert.deepEqual([(await play(both)).state, accepted], ["held", ["a"]]);
  });

  test("NotDone needs no oneWrite, also in a deferral", async () => {
    const errors = [new NotDone(), new NotNow({ cause: new NotDone() })];
    const { state, attempts } = await play(effect("mail", () => errors.length && Promise.reject(errors.pop())));
    assert.deepEqual([state, attempts], ["succeeded", 3]);
  });

  test("a retry after a lost reply is in doubt, unless it is safe", async (t) => {
    const retry = async (first: Answer, headers = {}) => {
      const { url } = await startMailServer(t, { a: [first] });
      const post = () => fetch(url, { method: "POST", body: "a", headers }).then(({ ok }) => assert(ok));
      return play(effect("mail", () => post().catch(post), { oneWrite: true }));
    };
    const { state, warnings } = await retry("reset");
    assert.equal(state, "held");
    assert.match(warnings, /Turn off retries/);
    assert.equal((await retry(429)).state, "succeeded");
    assert.equal((await retry("reset", { "Idempotency-Key": "k" })).state, "succeeded");
  });

  test("a nested approval repeats no unseen write", async (t) => {
    const insert = t.mock.fn();
    const pay = effect("pay", () => "paid", { approval: true });
    const { state, warnings } = await play(effect("both", () => Promise.resolve(insert()).then(pay)));
    assert.deepEqual([state, insert.mock.callCount()], ["held", 1]);
    assert.match(warnings, /make each write an effect, and this function a step/);

    const insertOnce = effect("insert", () => insert());
    const advised = await play(step("both", () => insertOnce().then(pay)));
    assert.deepEqual([advised.state, insert.mock.callCount()], ["succeeded", 2]);
  });
});

describe("a tool", () => {
  for (const [kind, name] of Object.entries({ plain: "email", generator: "note", MCP: "ticket" })) {
    test(`the model receives a 429 only with oneWrite: ${kind}`, async (t) => {
      const shop = await startShop(t, [[name], [name]], { [name]: [429, 429] });
      const settings = await supportAgent(shop.url);
      const generate = durable(generateText, { oneWrite: ["another"] });
      const held = await play(() => generate({ ...settings, prompt: "Go." }));
      assert.deepEqual([held.state, shop.done], ["held", []]);
      assert.match(held.warnings, new RegExp(`oneWrite: \\[\\W+${name}\\W+to durable`));

      const agent = new (durable(ToolLoopAgent, { oneWrite: [name] }))(settings);
      const { state } = await play(async () => (await agent.generate({ prompt: "Go." })).text);
      assert.deepEqual([state, shop.done], ["succeeded", [name]]);
    });
  }

  test("oneWrite must be a list of names", () => {
    for (const oneWrite of [true, "email", [{}], null]) {
      assert.throws(() => durable(generateText, { oneWrite } as never), /an array of the names of tools/);
    }
  });
});

describe("with a sidecar", () => {
  let sidecar: Sidecar;
  before(async () => {
    sidecar = await startSidecar();
  });
  after(() => sidecar.stop());

  async function listRecords(t: TestContext, state: RecordState) {
    const { connection } = connect(t, sidecar.operatorAddress);
    return (await connection.unary(DedupService.method.listRecords, { state })).records;
  }

  test("an effect without options that inserts a row and gets a 429 is held", async (t) => {
    const database = await startMailServer(t);
    const { send } = await startMailServer(t, { receipt: [429], busy: [429] });
    const rows: string[] = [];
    const order = effect("order", async () => {
      rows.push("order"); // Tenure cannot observe this write, as it cannot observe SQL.
      await send("receipt");
    });
    const observed = effect("order", () => database.send("order").then(() => send("busy")));
    assert.deepEqual([await outcome(t, sidecar, order), rows], ["held", ["order"]]);
    assert.deepEqual([await outcome(t, sidecar, observed), database.accepted], ["held", ["order"]]);
  });

  test("the record of a long error keeps the remedy, and one answer continues", async (t) => {
    const { send, accepted } = await startMailServer(t, { a: [429] });
    const mail = effect("mail", () => send("a").catch(() => assert.fail("x".repeat(9_000))));
    const { agent, name, ended } = serveJob(t, sidecar, "long", mail);
    await agent.applyJob(name, JOB);
    await agent.triggerJob(name);
    assert((await ended()).held);
    const records = await listRecords(t, RecordState.UNKNOWN);
    assert.match(String(records.find(({ job }) => job === name)?.error), /pass { oneWrite: true }/);
    await settle(t, sidecar, name, "retry");
    await eventually(async () => (await ended()).state === "succeeded" || undefined);
    assert.deepEqual(accepted, ["a"]);
  });

  for (const approvesLast of [false, true]) {
    test(`an effect around two approvals is held only once: the last is approved ${approvesLast}`, async (t) => {
      const { send, accepted } = await startMailServer(t);
      const pay = effect("pay", send, { approval: true, oneWrite: true });
      const both = effect("both", () => pay("ann").then(() => pay("bob")));
      const handler = () => both().catch(() => {});
      const { agent, name, ended } = serveJob(t, sidecar, `around-${approvesLast}`, handler);
      await agent.applyJob(name, JOB);
      await agent.triggerJob(name);
      assert((await ended()).held);
      await settle(t, sidecar, name, "retry");
      await using operator = new Agent("operator", { address: sidecar.operatorAddress, ...PATIENT, logger: silent });
      for (const approve of [true, approvesLast]) {
        const request = await eventually(async () => (await operator.listApprovals(name))[0]);
        await operator.decideApproval(request, { approve, reason: "checked" });
      }
      assert.deepEqual([(await ended()).state, accepted], ["succeeded", approvesLast ? ["ann", "bob"] : ["ann"]]);
    });
  }
});
