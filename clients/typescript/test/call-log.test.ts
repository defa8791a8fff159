/** What people see of a run's calls, read from a real sidecar. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, type TestContext, test } from "node:test";
import { generateText, streamText } from "ai";
import OpenAI from "openai";
import { ApprovalService } from "../src/base/generated/tenure/v1/approval_pb.js";
import { type Call, CallKind, CallState, Decision, JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { LimitService } from "../src/base/generated/tenure/v1/limit_pb.js";
import { StoryService } from "../src/base/generated/tenure/v1/story_pb.js";
import { type Handler, logFields, meteredFetch, NotNow, Permanent } from "../src/index.js";
import { durable } from "../src/integrations/ai/index.js";
import { currentRun } from "../src/jobs/current.js";
import type { ReportedRun } from "../src/jobs/reporting/call-log.js";
import { CallLog } from "../src/jobs/reporting/call-log.js";
import { connect } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { PRICE, startModelServer } from "./support/models.js";
import { start, startMailServer } from "./support/occurrences.js";
import { startShop, supportAgent } from "./support/shop.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

/** Returns one line for each call, such as "  step draft failed!". The mark means fatal. */
function outline(calls: Call[] = []): string[] {
  return calls.map(({ depth, kind, name, state, fatal }) =>
    `${"  ".repeat(depth)}${CallKind[kind]} ${name} ${CallState[state]}${fatal ? "!" : ""}`.toLowerCase(),
  );
}

async function watch(t: TestContext, handler: Handler) {
  const job = await start(t, sidecar, handler);
  const operator = connect(t, sidecar.operatorAddress).connection;
  const occurrence = async () =>
    (await operator.unary(JobService.method.explainOccurrence, { job: job.name })).occurrences[0];
  /** Returns the calls of each attempt. */
  async function attempts(): Promise<Call[][]> {
    const { dueWallMs, sequence } = (await occurrence()) ?? {};
    const { story } = await operator.unary(StoryService.method.getStory, { job: job.name, dueWallMs, sequence });
    return story?.periods.filter((each) => each.attempt).map((each) => each.calls) ?? [];
  }
  return { ...job, operator, occurrence, attempts, finished: () => job.ended().then(attempts) };
}

describe("call reports", { concurrency: 4 }, () => {
  test("passwords in positions, URLs and pairs are masked", async (t) => {
    const login = step("login", (_url: string, _headers: string[][], _password: string) =>
      Promise.reject(new Permanent()),
    );
    const job = await watch(t, () => login("pg://app:s3cret@db", [["Authorization", "s3cret"]], "s3cret"));
    const [[call] = []] = await job.finished();
    const masked = '["pg://app:***@db",[["Authorization","***"]],"***"]';
    assert.deepEqual([call?.detail, call?.arguments], [masked, masked]);
  });

  test("a retry shows reused calls without cost", async (t) => {
    const send = effect("send", (await startMailServer(t)).send);
    const fields: object[] = [];
    const job = await watch(t, async function handler(run) {
      await step("research", async () => {
        await step("draft", () => run.spend({ usd: 0.25, tokens: 7 }))();
        run.spend({ tokens: 3 });
      })();
      await send("ann");
      fields.push(logFields());
      if (run.attempt === 1) throw new Error("later");
    });
    const [first = [], second = []] = await job.finished();
    const lines = ["  step draft done", "effect send done", "handler handler failed!", "step research done"];
    assert.deepEqual(outline(first).sort(), lines);
    assert.deepEqual(outline(second), ["step research reused", "effect send reused"]);
    const costs = [...first, ...second].flatMap(({ name, cost }) => (cost ? [`${name} ${cost.tokens}`] : []));
    assert.deepEqual(costs, ["research 3", "draft 7"]);
    const { dueWallMs, sequence } = (await job.occurrence()) ?? {};
    const occurrence = `${new Date(Number(dueWallMs)).toISOString()}#${sequence}`;
    assert.deepEqual(fields[1], { tenure_job: job.name, tenure_occurrence: occurrence, tenure_attempt: 2 });
    assert.deepEqual(logFields(), {});
  });

  test("the innermost cause is fatal, and caught errors show", async (t) => {
    const find = step("find", function lookUp(input: { user: string; password: string }) {
      throw input.user === "ann" ? Object.create(null) : new RangeError(input.user);
    });
    const outer = step("outer", async () => await find({ user: "bob", password: "hunter2" }));
    const job = await watch(t, async function myHandler() {
      await find({ user: "ann", password: "hunter2" }).catch(() => {});
      await outer().catch((cause) => Promise.reject(new Permanent("no user", { cause })));
    });
    const [calls = []] = await job.finished();
    assert.deepEqual(outline(calls), ["step find failed", "step outer failed", "  step find failed!"]);
    const { error, arguments: shown, traceback } = calls[2] as Call;
    assert.deepEqual([error, JSON.parse(shown)], ["RangeError: bob", { user: "bob", password: "***" }]);
    assert.match(traceback, /Permanent: no user.*Caused by: RangeError: bob.*lookUp.*myHandler/s);
    assert.doesNotMatch(traceback, /build\/src|node:internal/);
  });

  for (const others of [[], [new RangeError("no user")]]) {
    test(`a rejection beside ${others.length} errors is blamed only alone`, async (t) => {
      const send = effect("send", () => {}, { approval: true });
      const job = await watch(t, () => send().catch((error) => Promise.reject(new AggregateError([error, ...others]))));
      const approvalId = await eventually(async () => (await job.occurrence())?.approvalId);
      const decision = { approvalId, decision: Decision.REJECT, actor: "ann", reason: "no" };
      await job.operator.unary(ApprovalService.method.decideApproval, decision);
      await job.finished();
      assert.equal((await job.occurrence())?.rejected, others.length === 0);
    });
  }

  test("a deferral and a doubt name their calls", async (t) => {
    const send = effect("send", (await startMailServer(t, { ann: ["reset"] })).send);
    const job = await watch(t, async (run) => {
      await step("poll", () => (run.attempt === 1 ? Promise.reject(new NotNow({ after: "10ms" })) : 1))();
      await send("ann");
    });
    const [first, second] = await job.finished();
    assert.deepEqual(outline(first), ["step poll deferred!"]);
    assert.deepEqual([second?.[1]?.fatal, second?.[1]?.arguments], [true, '"ann"']);
  });

  test("a hung call runs, and then is unfinished", async (t) => {
    const stuck = new AbortController();
    t.after(() => stuck.abort());
    const hang = step("hang", (_url: string) => once(stuck.signal, "abort"));
    const job = await watch(t, () => hang("https://slow.example"));
    const shows = (line: string) =>
      eventually(async () => (await job.attempts())[0]?.find((each) => outline([each])[0] === line));
    await shows("step hang running");
    const request = { runId: (await job.occurrence())?.runId, actor: "ann", reason: "enough" };
    await job.operator.unary(JobService.method.interruptRun, request);
    const call = await shows("step hang unfinished!");
    assert.equal(call.arguments, '"https://slow.example"');
  });

  test("a metered request is a call, and so is a real wait for its limit", async (t) => {
    const models = await startModelServer();
    t.after(() => models.close());
    const limit = { name: "models", bounds: { requestsPerMinute: 1_000n }, actor: "ann", reason: "test" };
    await connect(t, sidecar.operatorAddress).connection.unary(LimitService.method.setLimit, limit);
    models.faults.push({ status: 429, error: {}, headers: { "retry-after": "2" } });
    const fetch = meteredFetch({ price: PRICE, limit: "models" });
    const openai = new OpenAI({ baseURL: `${models.url}/v1`, apiKey: "none", maxRetries: 0, fetch });
    const ask = () => openai.chat.completions.create({ model: "m", messages: [] });
    const job = await watch(t, () => step("ask", () => ask().catch(ask))());
    const [calls = []] = await job.finished();
    const lines = outline(calls);
    assert.deepEqual(lines.slice(0, 2), ["step ask done", "  model m failed"]);
    assert.deepEqual(lines.slice(-2), ["  model m done", "    wait limit models done"]);
    assert.match(calls[1]?.error ?? "", /^HTTP 429/);
    const costs = calls.flatMap(({ name, cost }) =>
      cost ? [[name, Number(cost.usdMicros), Number(cost.tokens)]] : [],
    );
    assert.deepEqual(costs, [["m", models.bill.micros, models.bill.tokens]]);
  });

  for (const [form, call] of Object.entries({ generateText, streamText })) {
    test(`${form} shows turns with tokens, and each tool once`, async (t) => {
      const settings = { ...(await supportAgent((await startShop(t)).url)), prompt: "Refund my order." };
      const job = await watch(t, async () => (await durable(call as typeof generateText)(settings)).text);
      const [calls = []] = await job.finished();
      const turns = calls.filter((each) => each.kind === CallKind.MODEL);
      assert.ok(turns.length > 1 && turns.every((each) => each.cost?.tokens && each.detail.startsWith("turn ")));
      const tools = calls.filter((each) => each.kind !== CallKind.MODEL).map((each) => each.name);
      assert.ok(tools.length && tools.every((name) => name in settings.tools), String(tools));
      assert.ok(calls.every((each) => each.depth === 0 && each.state === CallState.DONE));
    });
  }
});

test("unsent calls are bounded", () => {
  const numbers: number[][] = [];
  const call = async (_: string, { calls }: { calls: Call[] }) => numbers.push(calls.map((each) => each.number));
  const log = new CallLog({ message: {}, session: { call } } as unknown as ReportedRun, currentRun);
  for (let count = 0; count < 20_000; count++) log.start({ kind: CallKind.STEP, name: "n".repeat(100) }).end();
  log.sendLast(true);
  assert.equal(numbers.flat().at(-1), 20_000);
  assert.ok(numbers.length <= 4 && numbers.every((each) => each.length <= 1_000));
});
