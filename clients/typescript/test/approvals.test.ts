import assert from "node:assert/strict";
import { after, before, describe, type TestContext, test } from "node:test";
import { Agent, ApprovalRejected, InvalidArgument, NotFound, Permanent, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { settle, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
let operator: Agent;
before(async () => {
  sidecar = await startSidecar();
  operator = new Agent("operator", { address: sidecar.operatorAddress, ...PATIENT });
});
after(() => operator.close().then(sidecar.stop));

async function setUp(t: TestContext) {
  const mail = await startMailServer(t);
  return { mail, send: effect("send", mail.send), pay: effect("pay", mail.send, { approval: true }) };
}

const requestsOf = (job: string) =>
  eventually(async () => {
    const requests = await operator.listApprovals(job);
    return requests.length > 0 && requests;
  });

describe("on a sidecar", { concurrency: true }, () => {
  test("a verdict covers a credential that its request masks", async (t) => {
    const mail = await startMailServer(t);
    const pay = effect("pay", (_to: string, apiKey: string, _maxTokens: number, _more: object) => mail.send(apiKey), {
      key: (to) => to,
      approval: true,
    });
    const job = await start(t, sidecar, (run: Run) =>
      pay("ann", `key-${Math.min(run.attempt, 2)}`, 5, { password: "p" }),
    );
    for (let asked = 0; asked < 2; asked++) {
      const [request] = await requestsOf(job.name);
      assert.equal(request?.arguments, '["ann","***",5,{"password":"***"}]');
      await operator.decideApproval(request.id, { approve: true });
    }
    assert.deepEqual([(await job.ended()).state, mail.accepted], ["succeeded", ["key-2"]]);
  });

  test("an operator decides each call with its exact arguments", async (t) => {
    const mail = await startMailServer(t);
    type Refund = { to: string; cents: number; note?: string; at?: Date };
    const refund = effect("refund", ({ to }: Refund) => mail.send(to), { approval: async ({ cents }) => cents > 100 });
    const large = { to: "bob", cents: 500, note: "é".repeat(9_000), at: new Date(0) };
    let results: unknown[] = [];
    const handler = async () => {
      await refund({ to: "ann", cents: 5 });
      results = await Promise.all([refund(large), refund({ to: "cy", cents: 900 }).catch((error) => error)]);
    };
    const job = await start(t, sidecar, handler, { attemptsMax: 1 });
    const [bob, cy] = (await requestsOf(job.name)).sort((a, b) => a.arguments.localeCompare(b.arguments));
    assert.ok(bob && cy);
    assert.deepEqual(
      [bob.cause, bob.function, bob.arguments, mail.accepted],
      ["action", "refund", JSON.stringify(large), ["ann"]],
    );
    await assert.rejects(job.agent.decideApproval(bob, { approve: true }), { name: "PermissionDenied" });
    await assert.rejects(operator.decideApproval(bob, { approve: "false" as never }), InvalidArgument);
    await operator.decideApproval(bob, { approve: true });
    await operator.decideApproval(cy.id, { approve: false, actor: "dee", reason: "too much" });
    await assert.rejects(operator.decideApproval(cy, { approve: true }), NotFound);
    assert.deepEqual([(await job.ended()).state, mail.accepted], ["succeeded", ["ann", "bob"]]);
    assert.ok(results[1] instanceof ApprovalRejected);
    assert.equal(results[1].facts.explanation, "too much");
  });

  test("requests beyond the first page are listed", async (t) => {
    const { pay } = await setUp(t);
    const names = Array.from({ length: 501 }, (_, index) => `customer ${index}`);
    const job = await start(t, sidecar, () => Promise.all(names.map((name) => pay(name))));
    assert.equal(new Set((await requestsOf(job.name)).map((each) => each.id)).size, names.length);
  });

  test("a smaller amount asks again after a rejection", async (t) => {
    const { mail } = await setUp(t);
    const pay = effect("pay", mail.send, { key: () => "order", approval: (usd) => Number(usd) > 100 });
    const job = await start(t, sidecar, (run) => pay(run.attempt === 1 ? "240" : "95"));
    for (const usd of ['"240"', '"95"']) {
      const [request = assert.fail()] = await requestsOf(job.name);
      assert.equal(request.arguments, usd);
      await operator.decideApproval(request, { approve: false });
    }
    assert.deepEqual([(await job.ended()).state, mail.accepted], ["failed", []]);
  });

  test("an approval binds the data of this", async (t) => {
    const { mail, pay } = await setUp(t);
    const job = await start(t, sidecar, (run) =>
      pay.call({ usd: run.attempt === 1 ? 10 : 9000, apiKey: "hunter2" }, "ann"),
    );
    for (const usd of [10, 9000]) {
      const [request = assert.fail()] = await requestsOf(job.name);
      assert.deepEqual(
        [JSON.parse(request.arguments), mail.accepted],
        [{ this: { usd, apiKey: "***" }, arguments: "ann" }, []],
      );
      await operator.decideApproval(request, { approve: true });
    }
    assert.deepEqual([(await job.ended()).state, mail.accepted], ["succeeded", ["ann"]]);
  });

  test("an approved call that is skipped is held, and shows in the outcome", async (t) => {
    const { pay } = await setUp(t);
    const job = await start(t, sidecar, (run) => run.attempt === 1 && pay("ann"));
    for (const request of await requestsOf(job.name)) await operator.decideApproval(request, { approve: true });
    assert.ok((await job.ended()).held);
    await settle(t, sidecar, job.name, "new-path");
    assert.equal((await job.ended()).reason, "effects_not_done: 1");
  });

  test("waiting lets begun effects finish, and causes no doubt", async (t) => {
    const { mail, send } = await setUp(t);
    const seen = new Set<string>();
    const pay = effect("pay", mail.send, { approval: () => !!seen.add("asked") });
    const slow = effect("slow", async () => {
      await eventually(() => seen.add("begun").has("asked"));
      return send("slow");
    });
    const outer = effect(
      "outer",
      async () => [
        await send("first"),
        await eventually(() => seen.has("begun")),
        await pay("paid").catch(() => "skipped"),
      ],
      { oneWrite: true },
    );
    const job = await start(t, sidecar, () =>
      Promise.all([slow(), outer(), eventually(() => seen.has("asked")).then(() => send("late"))]),
    );
    const [request] = await requestsOf(job.name);
    assert.deepEqual(mail.accepted, ["first", "slow"]);
    await operator.decideApproval(request?.id ?? "", { approve: true });
    assert.deepEqual(
      [(await job.ended()).state, mail.accepted.sort()],
      ["succeeded", ["first", "late", "paid", "slow"]],
    );
  });
});

describe("in memory", { concurrency: true }, () => {
  for (const end of ["returns", "throws"]) {
    test(`a handler that catches everything and ${end} still waits`, async (t) => {
      const { mail, send, pay } = await setUp(t);
      const think = step("think", () => mail.send("step"));
      const ended = await runHandler(async (run: Run) => {
        if (run.lastCheckpoint) return "skipped";
        try {
          return await pay("ann");
        } catch {
          await Promise.allSettled([send("sorry"), think(), run.checkpoint("done")]);
          if (end === "throws") throw new Permanent("gave up");
          return "swallowed";
        }
      });
      assert.deepEqual([ended.result, ended.approvalRequests, mail.accepted], ["sent ann", [["pay", "ann"]], ["ann"]]);
    });
  }

  test("other arguments need a new approval, also with a key", async (t) => {
    const { mail } = await setUp(t);
    const pay = effect("pay", mail.send, { approval: true, key: () => "order" });
    const ended = await runHandler((run) => pay(run.attempt === 1 ? "10" : "99"));
    assert.deepEqual([ended.approvalRequests.map(([, input]) => input), mail.accepted], [["10", "99"], ["99"]]);
  });

  test("an object that keeps changing stops asking", async (t) => {
    const { pay } = await setUp(t);
    const ended = await runHandler((run) => pay.call({ at: run.attempt }, "ann"));
    assert.deepEqual([ended.state, ended.approvalRequests.length], ["failed", 3]);
  });

  test("a rejection outlasts the option", async (t) => {
    const { mail } = await setUp(t);
    const handler = (run: Run) => effect("pay", mail.send, { approval: run.attempt === 1 })("ann");
    const ended = await runHandler(handler, { approve: false });
    assert.deepEqual([ended.state, mail.accepted], ["failed", []]);
  });

  test("a done effect is replayed without a new request", async (t) => {
    const { mail } = await setUp(t);
    const pay = effect("pay", mail.send, { approval: true, key: () => "order", varies: "0" });
    const ended = await runHandler((run) => pay(run.attempt < 3 ? "10" : "99"), { crashAfter: 1, attempts: 2 });
    assert.deepEqual([ended.result, ended.approvalRequests.length, mail.accepted], ["sent 10", 1, ["10"]]);
  });

  test("an uncaught rejection fails the occurrence for good", async (t) => {
    const { mail, pay } = await setUp(t);
    const ended = await runHandler(
      effect("outer", () => pay("ann"), { oneWrite: true }),
      { approve: false, attempts: 3 },
    );
    assert.ok(ended.thrown instanceof ApprovalRejected);
    assert.deepEqual([ended.state, ended.attempts, mail.accepted], ["failed", 2, []]);
  });

  test("an enclosing effect that has acted is not repeated", async (t) => {
    const { mail, pay } = await setUp(t);
    for (const act of [() => mail.send("own"), (run: Run) => run.command(["true"])]) {
      const outer = effect("outer", (run: Run) => act(run).then(() => pay("ann")), { oneWrite: true });
      const { state, error } = await runHandler(outer, { attempts: 3 });
      assert.match(`${state}: ${error}`, /^held: .*"outer" has already acted/);
    }
    assert.deepEqual(mail.accepted, ["own"]);
  });

  test("a call that cannot be approved fails without acting", async (t) => {
    const { mail } = await setUp(t);
    const pay = (approval: unknown, input: unknown) => () =>
      effect("pay", (_: unknown) => mail.send("ann"), { approval: approval as true, key: () => "order" })(input);
    const mistakes = [
      [pay("yes", 1), /approval must be true, false or a function/],
      [pay(() => {}, 1), /must be true or false, not undefined/],
      [pay(true, new WeakMap()), /nothing says whether to compare/],
      [pay(true, "x".repeat(800_000)), /Pass a reference/],
    ] as const;
    for (const [handler, message] of mistakes) assert.match((await runHandler(handler)).error, message);
    assert.deepEqual(mail.accepted, []);
  });
});
