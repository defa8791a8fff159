/** A strict agent repeats an effect only on its author's word. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { after, before, describe, type TestContext, test } from "node:test";
import { generateText, ToolLoopAgent } from "ai";
import { DedupService, RecordState } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { silent } from "../src/base/log.js";
import {
  Agent,
  type EffectOptions,
  effect,
  type Handler,
  type IdempotentOptions,
  NotDone,
  NotNow,
  step,
} from "../src/index.js";
import { durable } from "../src/integrations/ai/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { type Answer, JOB, serveJob, settle, start, startMailServer } from "./support/occurrences.js";
import { startShop, supportAgent } from "./support/shop.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

/** Runs a handler of a strict agent in memory. */
async function runStrictly(handler: Handler) {
  let warnings = "";
  const warn = (line: string): void => {
    warnings += line;
  };
  await using agent = new Agent("tests", { strict: true });
  const result = await runHandler(agent.job("job", handler), { attempts: 3, logger: { ...silent, warn } });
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
      const { state, warnings } = await runStrictly(() => mail());
      assert.deepEqual([state, work.mock.callCount()], [expected, tries]);
      assert.equal(warnings.includes("oneWrite: true"), expected === "held" && answer === 429);
    });
  }

  test("a caught rejection needs oneWrite too", async (t) => {
    for (const oneWrite of [false, true]) {
      const { post } = await startMailServer(t, { a: [403] });
      const mail = effect("mail", post, { oneWrite });
      assert.equal((await runStrictly(() => mail("a").catch(() => {}))).state, oneWrite ? "succeeded" : "held");
    }
  });

  test("an observed success outweighs oneWrite", async (t) => {
    const { send, accepted } = await startMailServer(t, { b: [429] });
    const both = effect("both", () => send("a").then(() => send("b")), { oneWrite: true });
    assert.deepEqual([(await runStrictly(both)).state, accepted], ["held", ["a"]]);
  });

  test("NotDone needs no oneWrite, also in a deferral", async () => {
    const errors = [new NotDone(), new NotNow({ cause: new NotDone() })];
    const { state, attempts } = await runStrictly(effect("mail", () => errors.length && Promise.reject(errors.pop())));
    assert.deepEqual([state, attempts], ["succeeded", 3]);
  });

  test("a retry after a lost reply is in doubt, unless it is safe", async (t) => {
    const retry = async (first: Answer, headers = {}) => {
      const { url } = await startMailServer(t, { a: [first] });
      const post = () => fetch(url, { method: "POST", body: "a", headers }).then(({ ok }) => assert(ok));
      return runStrictly(effect("mail", () => post().catch(post), { oneWrite: true }));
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
    const { state, warnings } = await runStrictly(effect("both", () => Promise.resolve(insert()).then(pay)));
    assert.deepEqual([state, insert.mock.callCount()], ["held", 1]);
    assert.match(warnings, /make each write an effect, and this function a step/);

    const insertOnce = effect("insert", () => insert());
    const advised = await runStrictly(step("both", () => insertOnce().then(pay)));
    assert.deepEqual([advised.state, insert.mock.callCount()], ["succeeded", 2]);
  });
});

describe("a tool", () => {
  for (const [kind, name] of Object.entries({ plain: "email", generator: "note", MCP: "ticket" })) {
    test(`the model receives a 429 only with oneWrite: ${kind}`, async (t) => {
      const shop = await startShop(t, [[name], [name]], { [name]: [429, 429] });
      const settings = await supportAgent(shop.url);
      const generate = durable(generateText, { oneWrite: ["another"] });
      const held = await runStrictly(() => generate({ ...settings, prompt: "Go." }));
      assert.deepEqual([held.state, shop.done], ["held", []]);
      assert.match(held.warnings, new RegExp(`oneWrite: \\[\\W+${name}\\W+to durable`));

      const agent = new (durable(ToolLoopAgent, { oneWrite: [name] }))(settings);
      const { state } = await runStrictly(async () => (await agent.generate({ prompt: "Go." })).text);
      assert.deepEqual([state, shop.done], ["succeeded", [name]]);
    });
  }

  test("oneWrite must be a list of names", () => {
    for (const oneWrite of [true, "email", [{}], null]) {
      assert.throws(() => durable(generateText, { oneWrite } as never), /an array of the names of tools/);
    }
  });
});

test("a new run.once fails the attempt, even if it is caught", async (t) => {
  const work = t.mock.fn();
  const { state, error, inDoubt } = await runStrictly((run) => run.once("mail", 1, work).catch(() => {}));
  assert.deepEqual([state === "succeeded", inDoubt, work.mock.callCount()], [false, [], 0]);
  assert.match(error, /Wrap the function in effect\("mail", fn\)/);
});

describe("with a sidecar", () => {
  let sidecar: Sidecar;
  before(async () => {
    sidecar = await startSidecar();
  });
  after(() => sidecar.stop());

  function createAgent(t: TestContext, strict = true): Agent {
    const agent = new Agent("tests", { address: sidecar.address, ...PATIENT, logger: silent, strict });
    t.after(() => agent.close());
    return agent;
  }

  async function listRecords(t: TestContext, state: RecordState) {
    const { connection } = connect(t, sidecar.operatorAddress);
    return (await connection.unary(DedupService.method.listRecords, { state })).records;
  }

  test("a lenient replica's run.once still replays", async (t) => {
    const work = t.mock.fn(() => "sent");
    const lenient = await start(t, sidecar, (run) => run.once("mail", 1, work).then(assert.fail), { attemptsMax: 1 });
    await lenient.ended();
    await lenient.agent.close();
    const { agent, name } = serveJob(
      t,
      sidecar,
      lenient.name,
      (run) => run.once("mail", 1, work),
      {},
      { strict: true },
    );
    assert.deepEqual([await agent.waitForResult(await agent.retryJob(name)), work.mock.callCount()], ["sent", 1]);
  });

  test("the record of a long error keeps the remedy, and one answer continues", async (t) => {
    const { send, accepted } = await startMailServer(t, { a: [429] });
    const mail = effect("mail", () => send("a").catch(() => assert.fail("x".repeat(9_000))));
    const { agent, name, ended } = serveJob(t, sidecar, "long", mail, {}, { strict: true });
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
      const { agent, name, ended } = serveJob(t, sidecar, `around-${approvesLast}`, handler, {}, { strict: true });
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

  const CASES: [string, Answer, Omit<IdempotentOptions<[]>, "key">, string, boolean?][] = [
    ["a lost reply is in doubt", "reset", { oneWrite: true }, "RecordUnknown"],
    ["a 429 is in doubt", 429, {}, "RecordUnknown"],
    ["oneWrite frees the key after a 429", 429, { oneWrite: true }, "sent a"],
    ["onOwnerLoss wins", "reset", { onOwnerLoss: "retry" }, "sent a"],
    ["otherErrors wins", 429, { otherErrors: "notDone" }, "sent a"],
    ["classify wins", 502, { classify: () => "notDone" }, "sent a"],
    ["classify can leave it to the strict rules", 429, { classify: () => undefined }, "RecordUnknown"],
    ["isFinal wins", 403, { isFinal: () => true }, "RecordFailed"],
    ["the default frees the key without strict", "reset", {}, "sent a", false],
    [
      "oneWrite works without strict",
      429,
      { onOwnerLoss: "unknown", otherErrors: "inDoubt", oneWrite: true },
      "sent a",
      false,
    ],
  ];
  for (const [name, answer, options, expected, strict] of CASES) {
    test(`idempotent: ${name}`, async (t) => {
      const { send } = await startMailServer(t, { a: [answer] });
      const mail = createAgent(t, strict).idempotent(() => send("a"), { ...options, key: () => name });
      await assert.rejects(mail());
      assert.equal(await mail().catch((error) => error.name), expected);
    });
  }

  test("idempotent: a crash leaves the key in doubt", async (t) => {
    const key = randomUUID();
    const program = `
      const { Agent } = require(${JSON.stringify(require.resolve("../src/index.js"))});
      const agent = new Agent("tests", { address: "${sidecar.address}", strict: true, ttl: "5s", timeout: "60s" });
      agent.idempotent(() => process.kill(process.pid, "SIGKILL"), { key: () => "${key}" })();`;
    assert.deepEqual(await once(spawn(process.execPath, ["-e", program]), "exit"), [null, "SIGKILL"]);
    const again = createAgent(t).idempotent(() => "twice", { key: () => key, wait: "60s" });
    await assert.rejects(again(), { name: "RecordUnknown" });
  });
});
