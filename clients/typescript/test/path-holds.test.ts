/** A run that has left an earlier attempt's path, or has merged two effects, needs one answer. */

import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { type Handler, NotDone, Permanent, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { connect } from "./support/connections.js";
import { effect, step } from "./support/definitions.js";
import { deploy } from "./support/deployments.js";
import { type Answer, JOB, serveJob, settle, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let jobs = 0;
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function openShop(t: TestContext, plan: Record<string, Answer[]> = {}) {
  const { accepted, post } = await startMailServer(t, plan);
  const define = (name: string, options: object = {}) => {
    const send = async (order: number) => {
      if (!(await post(`${name}${order}`)).ok) throw new NotDone("rejected");
    };
    return effect(name, send, { key: (order) => order, ...options });
  };
  return {
    accepted,
    define,
    ship: define("ship"),
    refund: define("refund"),
    charge: define("charge", { key: undefined }),
    approved: define("approved", { approval: true }),
  };
}

async function start(t: TestContext, handler: Handler, attemptsMax = 5) {
  const hurried: Handler = (run) => {
    Object.assign(currentRun.getStore()?.context.connection ?? assert.fail(), { quietMs: 100 });
    return handler(run);
  };
  const serving = serveJob(t, sidecar, `job-${++jobs}`, hurried);
  await serving.agent.applyJob(serving.name, { ...JOB, attemptsMax });
  await serving.agent.triggerJob(serving.name);
  const approve = async () => {
    const { id } = await eventually(async () => (await serving.agent.listApprovals(serving.name))[0]);
    await sidecar.cli("approval", "approve", id, "--reason", "test");
  };
  return { ...serving, approve };
}

const ignore = () => {};
function failFirst(run: Run): void {
  if (run.attempt === 1) throw new Error("a later failure");
}

type Body = (run: Run, shop: Awaited<ReturnType<typeof openShop>>) => Promise<unknown>;

/** The second attempt stores `enclose` without its effect, and the third replays it. */
function returnEarlyIn(
  enclose: (run: Run, work: () => Promise<unknown>) => Promise<unknown>,
): [Body, RegExp[], string] {
  const body: Body = async (run, { charge }) => {
    await enclose(run, async () => run.attempt === 1 && charge(7).then(() => failFirst(run)));
    if (run.attempt === 2) throw new Error("a later failure");
  };
  return [body, [/without reaching the earlier effect charge/], "charge7"];
}

/** Each case has its handler, the text of each hold, and the requests at the end. Order 9 is rejected once. */
const CASES: Record<string, [Body, RegExp[], string]> = {
  "another branch": [
    (run, { ship, refund }) => (run.attempt === 1 ? ship(7) : refund(7)).then(() => failFirst(run)),
    [/refund.* did not start.*likewise any condition/],
    "refund7 ship7",
  ],
  "another branch beside other items": [
    (run, { ship, refund }) =>
      Promise.all([(run.attempt === 1 ? ship : refund)(7), ship(8)]).then(() => failFirst(run)),
    [/refund.* did not start/],
    "refund7 ship7 ship8",
  ],
  "an early return": [
    async (run, { charge }) => run.attempt === 1 && charge(7).then(() => failFirst(run)),
    [/returned without reaching/],
    "charge7",
  ],
  "a concurrent list that shrinks": [
    (run, { ship }) => Promise.all([[1, 2], [3], []][run.attempt - 1]?.map(ship) ?? []).then(() => failFirst(run)),
    [/returned without reaching.*Make the work list a step/],
    "ship1 ship2 ship3",
  ],
  "a dropped rejection": [async (run, { ship }) => run.attempt === 1 && ship(9), [/left undone/], ""],
  "a dropped rejection in a step": [
    async (run, { ship }) => run.attempt === 1 && step("fulfil", () => ship(9))(),
    [/left undone/],
    "",
  ],
  "a dropped rejection beside other items": [
    (run, { ship }) => Promise.all((run.attempt === 1 ? [8, 9] : [8]).map(ship)),
    [/left undone/],
    "ship8",
  ],
  "a caught rejection": [
    async (run, { ship }) =>
      run.attempt === 1 &&
      ship(9)
        .catch(ignore)
        .then(() => failFirst(run)),
    [],
    "",
  ],
  "a rejected fallback": [(_, { ship, refund }) => ship(9).catch(() => refund(9)), [], "ship9"],
  "an early return of a step": returnEarlyIn((_, work) => step("fulfil", work)()),
  "an early return of an effect": returnEarlyIn((_, work) => effect("fulfil", work, { inDoubt: "repeat" })()),
  "an early checkpoint": returnEarlyIn(async (run, work) => run.lastCheckpoint || work().then(() => run.checkpoint(1))),
  "a retried rejection": [(_, { ship }) => ship(8).then(() => ship(9)), [], "ship8 ship9"],
  "two merges": [
    async (_, { charge }) => {
      for (const amount of [5, 5, 5, 6, 6]) await charge(amount).catch(ignore);
    },
    [/give it \{ key }/, /was called again/],
    "charge5 charge6",
  ],
  "a concurrent merge": [(_, { charge }) => Promise.all([charge(5), charge(5)]), [/was called again/], "charge5"],
  "a merge with a replayed step": [
    async (run, { charge }) => {
      await step("deposit", () => charge(5))();
      failFirst(run);
      await charge(5);
    },
    [/was called again/],
    "charge5",
  ],
  "a merge and then another path": [
    async (run, { ship, charge }) => {
      if (run.attempt < 3) await ship(7);
      failFirst(run);
      await charge(5).then(() => charge(5));
    },
    [/was called again/, /without reaching the earlier effect ship/],
    "charge5 ship7",
  ],
  "a merge by key": [(_, { ship }) => ship(7).then(() => ship(7)), [], "ship7"],
};

for (const [name, [body, holds, requests]] of Object.entries(CASES)) {
  test(`${name} is ${holds.length ? "held" : "not held"}`, async (t) => {
    const shop = await openShop(t, { ship9: [429], refund9: [429] });
    const { name, ended } = await start(t, (run) => body(run, shop));
    for (const why of holds) {
      assert.ok((await ended()).held);
      assert.match((await ended()).error, why);
      await settle(t, sidecar, name, "new-path");
    }
    assert.deepEqual([(await ended()).state, shop.accepted.sort().join(" ")], ["succeeded", requests]);
  });
}

test("each dropped approval is held", async (t) => {
  const { approved, accepted } = await openShop(t);
  const { name, ended, approve } = await start(t, (run) => [1, 3].includes(run.attempt) && approved(run.attempt));
  for (const order of [1, 3]) {
    await approve();
    assert.match((await ended()).error, new RegExp(`approved-${order}, which a person has approved`));
    await settle(t, sidecar, name, "new-path");
  }
  assert.deepEqual([(await ended()).state, accepted], ["succeeded", []]);
});

for (const approval of [false, true]) {
  test(`another occurrence may take over ${approval ? "an approved" : "a rejected"} effect`, async (t) => {
    const { define, accepted } = await openShop(t, approval ? {} : { pay7: [429] });
    const pay = define("pay", { scope: "job", approval });
    let isBroken = true;
    const handler: Handler = async (run) => {
      if (isBroken && run.attempt > 1) throw new Permanent("a bug");
      if (!accepted.length) await pay(7);
    };
    const { agent, name, ended, approve } = await start(t, handler, 1);
    if (approval) await approve();
    const first = await ended();
    assert.equal(first.state, "failed");
    isBroken = false;
    const second = await agent.triggerJob(name);
    if (approval) await approve();
    await agent.waitForResult(second);
    const which = { job: name, dueWallMs: BigInt(first.due.getTime()), sequence: BigInt(first.sequence) };
    const { connection } = connect(t, sidecar.operatorAddress);
    await connection.unary(JobService.method.retryOccurrence, { ...which, actor: "tests", reason: "fixed" });
    await agent.waitForResult(first, { timeout: "60s" });
    assert.deepEqual(accepted, ["pay7"]);
  });
}

test("a branch that flips after a kill is held", async (t) => {
  const job = await deploy(t, sidecar, "branch", ["next"], { attemptsMax: 3, runTimeout: "20s" });
  job.receiver.list = "ship";
  const first = job.start();
  await job.receiver.gets("next");
  job.receiver.list = "refund";
  first.child.kill("SIGKILL");
  job.start();
  assert.deepEqual([await job.outcome(), job.receiver.got.includes("refund")], ["held", false]);
});

test("runHandler holds a dropped approval of a handler without an agent", async (t) => {
  const { approved } = await openShop(t);
  assert.equal((await runHandler((run) => run.attempt === 1 && approved(7))).state, "held");
});

for (const order of ["in turn", "at once"]) {
  test(`two identical charges ${order} are held without any option`, async (t) => {
    const { accepted, send } = await startMailServer(t);
    const charge = effect("charge", send);
    const twice = () =>
      order === "in turn" ? charge("5").then(() => charge("5")) : Promise.all(["5", "5"].map(charge));
    const { held, error } = await (await start(t, twice)).ended();
    assert.deepEqual([held, accepted], [true, ["5"]]);
    assert.match(error, /called again with identical arguments/);
  });
}

/** Answers a job's hold with the command that `tenure job held` prints for making the held call. */
async function allowCall({ name, ended }: Awaited<ReturnType<typeof start>>): Promise<void> {
  assert.match((await ended()).error, /called again with identical arguments/);
  const [, key = ""] = /resolve (\S+) .*--as retry/.exec(await sidecar.cli("job", "held", name)) ?? [];
  await sidecar.cli("dedup", "resolve", key, "--attempt", "1", "--as", "retry", "--reason", "test");
}

/** Each case makes two identical charges. Order 9 is rejected before each charge that succeeds. */
const TWICE: Record<string, Body> = {
  "at once": (_, { charge }) => Promise.all([charge(7), charge(7)]),
  "after a step": (_, { charge }) => step("deposit", () => charge(7))().then(() => charge(7)),
  "after a failed step": (_, { charge }) =>
    step("deposit", () => charge(7).then(() => Promise.reject(new Error("declined"))))().catch(() => charge(7)),
  "after a checkpoint": async (run, { charge }) => {
    if (!run.lastCheckpoint) await charge(7).then(() => run.checkpoint("deposited"));
    await charge(7);
  },
  "after rejections": async (_, { charge }) => {
    for (const order of [9, 9]) await charge(order).catch(() => charge(order));
  },
};

for (const [name, body] of Object.entries(TWICE)) {
  test(`an allowed second charge ${name} happens once`, async (t) => {
    const shop = await openShop(t, { charge9: [429, 200, 429] });
    const job = await start(t, (run) => body(run, shop).then(() => assert.ok(run.attempt > 2)));
    await allowCall(job);
    assert.deepEqual([(await job.ended()).state, shop.accepted.length], ["succeeded", 2]);
  });
}

test("a third identical charge needs its own answer", async (t) => {
  const { charge, accepted } = await openShop(t);
  const job = await start(t, async () => {
    for (const order of [7, 7, 7, 7]) await charge(order);
  });
  await allowCall(job);
  await allowCall(job);
  assert.deepEqual([(await job.ended()).held, accepted.length], [true, 3]);
  await settle(t, sidecar, job.name, "new-path");
  assert.deepEqual([(await job.ended()).state, accepted.length], ["succeeded", 3]);
});

test("the retry of a doubt that was settled meanwhile is no second call", async (t) => {
  const { charge, accepted } = await openShop(t, { charge7: ["reset"] });
  const retry = () => settle(t, sidecar, job.name, "completed").then(() => charge(7));
  const job = await start(t, (run) => charge(7).catch(() => (run.attempt === 1 ? retry() : charge(7))));
  assert.deepEqual([(await job.ended()).state, accepted], ["succeeded", ["charge7"]]);
});

for (const [options, secondReason, expected] of [
  [{}, "late", "held"],
  [{ key: "order" }, "too late", "failed"],
] as const) {
  test(`a repeated tool that is ${expected} names the working forms`, async () => {
    const refund = effect("refund", (_: { order: number; reason: string }) => 1, options);
    const { state, thrown } = await runHandler(async () => {
      for (const reason of ["late", secondReason]) await refund({ order: 7, reason });
    });
    assert.equal(state, expected);
    assert.match(String(thrown), /tool call's ID.*adapter's oneWrite/);
  });
}
