import assert from "node:assert/strict";
import { Socket } from "node:net";
import { after, before, type TestContext, test } from "node:test";
import { create } from "@bufbuild/protobuf";
import { OccurrenceSchema, OccurrenceState } from "../src/base/generated/tenure/v1/job_pb.js";
import { Agent, effect, type Handler, Permanent, Retry } from "../src/index.js";
import { fakeJobs } from "../src/integrations/testing/index.js";
import { triggerJob } from "../src/jobs/client/calls.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a" };
const logger = { info() {}, warn() {}, error() {} };
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function agent(t: TestContext): Agent {
  const made = new Agent("tests", { address: sidecar.address, logger, ...PATIENT });
  t.after(() => made.close());
  return made;
}

function serve(t: TestContext, job: string, handler: Handler<never>): void {
  const worker = agent(t);
  worker.job(job, handler as Handler);
  void worker.run({ handleSignals: false });
}

for (const kind of ["fake", "real"]) {
  async function webServer(t: TestContext, job: string, handler: Handler<never>): Promise<Agent> {
    const web = agent(t);
    if (kind === "fake") fakeJobs(web, { [job]: handler });
    else await web.applyJob(job, JOB).then(() => serve(t, job, handler));
    return web;
  }

  test(`${kind}: a repeated key starts one occurrence, and a timeout cancels nothing`, async (t) => {
    let runs = 0;
    let finish = (): void => {};
    const finished = new Promise<void>((resolve) => (finish = resolve));
    const web = await webServer(t, "order", () => finished.then(() => ({ run: ++runs })));
    await assert.rejects(web.waitForResult("order", { key: "a" }), { name: "NotFound" });
    const same = await Promise.all([1, 2, 3].map(() => web.triggerJob("order", { key: "a", payload: { n: 1 } })));
    assert.deepEqual(same.map((each) => each.repeated).sort(), [false, true, true]);
    const [ref = "", ...others] = new Set(same.map((each) => each.ref));
    assert.deepEqual(others, []);
    await assert.rejects(web.triggerJob("order", { key: "a", payload: { n: 2 } }), { name: "RecordMismatch" });
    await assert.rejects(web.triggerJob("order", { key: "" }), { reason: "KEY_INVALID" });
    await assert.rejects(web.triggerJob("absent", { key: "a" }), { reason: "JOB_NOT_FOUND" });
    await assert.rejects(web.waitForResult("order"), /also pass key/);
    await assert.rejects(web.waitForResult(ref, { timeout: 10 }), { name: "ResultTimeout" });
    await assert.rejects(web.waitForResult(ref, { signal: AbortSignal.timeout(10) }), /abort/);
    finish();
    assert.deepEqual(await web.waitForResult("order", { key: "a", timeout: Infinity }), { run: 1 });
    assert.deepEqual(await web.waitForResult(ref, { timeout: 0 }), { run: 1 });
  });

  test(`${kind}: results keep their type, and each outcome has its own error`, async (t) => {
    const values = [undefined, "", "42", "café", 42, { a: [1] }];
    const charge = effect("charge", async () => Promise.reject(new Error("no response")));
    const web = await webServer(t, "outcomes", async ({ payload, attempt }: { payload: unknown; attempt: number }) => {
      if (payload === "fail") throw new Permanent("no such customer");
      if (payload === "late" && attempt === 1) throw new Retry({ after: 1 });
      if (payload === "doubt") await charge();
      if (payload === "function") return () => {};
      return payload === "bytes" ? Buffer.from("42") : typeof payload === "number" ? values[payload] : attempt;
    });
    const result = async (payload: unknown) => web.waitForResult(await web.triggerJob("outcomes", { payload }));
    for (const [at, value] of values.entries()) assert.deepEqual(await result(at), value);
    assert.deepEqual([...((await result("bytes")) as Uint8Array)], [52, 50]);
    assert.equal(await result("late"), 2);
    await assert.rejects(result("fail"), { name: "OccurrenceFailed", message: /no such customer/ });
    await assert.rejects(result("doubt"), { name: "OccurrenceUnknown", reason: "HELD" });
    await assert.rejects(result("function"), { name: "ResultNotKept", message: /not plain data \(function\)/ });
  });

  test(`${kind}: a date becomes text, and a missing result is explained`, async (t) => {
    const at = new Date(0);
    const values = [at, { big: 2n ** 70n }, { rows: new Map() }, [new Date(Number.NaN)], "x".repeat(900_001)];
    const web = await webServer(t, "dates", async ({ payload }: { payload: unknown }) =>
      typeof payload === "number" ? values[payload] : payload,
    );
    const result = async (payload: unknown) => web.waitForResult(await web.triggerJob("dates", { payload }));
    assert.deepEqual(await result({ at }), { at: at.toISOString() });
    assert.equal(await result(0), at.toISOString());
    assert.deepEqual(await result(1), values[1]);
    await assert.rejects(result(2), /its result was not kept \(result\.rows is not plain data \(Map\)/);
    await assert.rejects(result(3), /result\[0\] is not plain data \(Date\)/);
    await assert.rejects(result(4), /it has 900001 bytes/);
    await assert.rejects(result({ rows: new Map() }), /payload\.rows is not plain data/);
  });
}

test("a parent keeps its slot while it waits", async (t) => {
  const worker = agent(t);
  worker.job("family-*", async ({ payload }) => {
    if (!payload) return "done";
    const child = await worker.triggerJob("family-child", { key: "a" });
    return worker.waitForResult(child, { timeout: 200 }).catch(String);
  });
  for (const job of ["family-parent", "family-child"]) await worker.applyJob(job, JOB);
  void worker.run({ handleSignals: false });
  const error = await worker.waitForResult<string>(await worker.triggerJob("family-parent", { payload: 1 }));
  assert.match(error, /ResultTimeout.*keeps its slot.*raise slots/);
  assert.equal(await worker.waitForResult("family-child", { key: "a" }), "done");
});

test("a wait reports a skipped occurrence", async (t) => {
  const web = agent(t);
  await web.applyJob("crowded", { ...JOB, schedule: "every 1s" });
  const skipped = await eventually(async () => {
    for await (const each of web.occurrences("crowded")) if (each.state === "skipped") return each;
    return undefined;
  });
  await assert.rejects(web.waitForResult(skipped), { name: "Skipped" });
  await web.deleteJob("crowded");
});

test("mustRun rejects a trigger whose occurrence was missed", async () => {
  const occurrence = create(OccurrenceSchema, { job: "late", state: OccurrenceState.MISSED }); // A real one takes a month.
  const connection = { tenant: "default", unary: async () => ({ occurrence, repeated: true }) } as never;
  assert.equal((await triggerJob(connection, logger, "late", { key: "a" })).state, "missed");
  await assert.rejects(triggerJob(connection, logger, "late", { key: "a", mustRun: true }), { reason: "SKIPPED" });
});

test("a retention needs a key and a valid time", async (t) => {
  const web = agent(t);
  await web.applyJob("kept", JOB);
  for (const wrong of [{ retention: "1h" }, { key: "a", retention: "91d" }] as const) {
    await assert.rejects(web.triggerJob("kept", wrong), { name: "InvalidArgument", message: /retention/ });
  }
  assert.equal((await web.triggerJob("kept", { key: "a", retention: "1h" })).repeated, false);
});

test("a wait reports a cancellation and a forgotten occurrence", async (t) => {
  const web = agent(t);
  await web.applyJob("idle", JOB);
  const waiting = assert.rejects(web.waitForResult(await web.triggerJob("idle")), { name: "OccurrenceCancelled" });
  await web.triggerJob("idle");
  await web.deleteJob("idle");
  await waiting;
  await assert.rejects(web.waitForResult("idle@1.1"), { name: "ResultNotKept", reason: "FORGOTTEN" });
});

test("waits that start together share one connection", async (t) => {
  const web = agent(t);
  const connect = t.mock.method(Socket.prototype, "connect");
  const waits = Array.from({ length: 50 }, () => web.waitForResult("idle@1.1"));
  await Promise.all(waits.map((wait) => assert.rejects(wait, { reason: "FORGOTTEN" })));
  assert.equal(connect.mock.callCount(), 2); // a probe, and the channel
});

test("a key and a wait survive a restart of the sidecar", async (t) => {
  const web = agent(t);
  await web.applyJob("restart", JOB);
  const waiting = web.waitForResult(await web.triggerJob("restart", { key: "a" }));
  await sidecar.kill();
  await sidecar.restart();
  assert.equal((await web.triggerJob("restart", { key: "a" })).repeated, true);
  serve(t, "restart", () => "done");
  assert.equal(await waiting, "done");
});

test("a key shows how its work ended after that has left the history", async (t) => {
  const small = await startSidecar({ limits_occurrences_max: 1, feature_level_max: 10 });
  const web = new Agent("tests", { address: small.address, logger, ...PATIENT });
  t.after(() => web.close().then(() => small.stop()));
  let runs = 0;
  await web.applyJob("ticket", JOB);
  web.job("ticket", () => {
    if (++runs === 1) throw new Permanent("no such customer");
    return "answered";
  });
  void web.run({ handleSignals: false });
  const ask = async (key: string) => web.waitForResult(await web.triggerJob("ticket", { key }));
  await assert.rejects(ask("bad"), { name: "OccurrenceFailed" });
  for (const key of ["good", "last"]) assert.equal(await ask(key), "answered");
  // A node that starts from a snapshot has lost its cache of the occurrences that have just left the history.
  await small.cli("cluster", "snapshot");
  await small.restart();
  await assert.rejects(ask("bad"), { name: "OccurrenceFailed", message: /left the history/ });
  await assert.rejects(ask("good"), { name: "ResultNotKept", message: /ended at .*: succeeded/ });
});
