import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { type ApplyOptions, applyJob, deleteJob, retryJob, triggerJob } from "../src/jobs/client/calls.js";
import { listJobs, occurrences } from "../src/jobs/client/listing.js";
import { deployJobs } from "../src/jobs/definitions/definitions.js";
import type { JobOptions } from "../src/jobs/definitions/options.js";
import { buildSpec } from "../src/jobs/definitions/spec.js";
import type { Connection } from "../src/session/connection/types.js";
import { connect } from "./support/connections.js";
import { type Sidecar, startSidecar } from "./support/sidecar.js";

const REQUIRED = { owner: "team-a", runbookUrl: "https://wiki.example/a" };
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function all<T>(items: AsyncIterable<T>): Promise<T[]> {
  const found = [];
  for await (const item of items) found.push(item);
  return found;
}

async function getJob(connection: Connection, name: string) {
  return (await connection.unary(JobService.method.getJob, { name })).job;
}

test("a job is applied, changed at its revision, and deleted", async (t) => {
  const { connection } = connect(t, sidecar.address);
  assert.equal(await applyJob(connection, "default/remind", { ...REQUIRED, after: "1h" }), 1);
  assert.equal((await getJob(connection, "remind"))?.spec?.removeWhenOver, true);
  const conflict = applyJob(connection, "remind", { ...REQUIRED, expectedRevision: 0 });
  await assert.rejects(conflict, { reason: "JOB_REVISION_MISMATCH" });
  assert.equal(await applyJob(connection, "remind", { ...REQUIRED, schedule: "@daily", expectedRevision: 1 }), 2);
  const [job] = await all(listJobs(connection, "remind"));
  assert.deepEqual([job?.owner, job?.nextDue?.getUTCHours()], ["team-a", 0]);
  await deleteJob(connection, "remind");
  await assert.rejects(deleteJob(connection, "remind"), { name: "NotFound" });
  await assert.rejects(deleteJob(connection, "other/remind"), /default\/NAME/);
});

test("the sidecar's rejections name the options", async (t) => {
  const { connection } = connect(t, sidecar.address);
  const cases: [Partial<ApplyOptions>, string][] = [
    [{ runbookUrl: undefined }, "runbookUrl"],
    [{ runTimeout: 5 }, "runTimeout"],
    [{ schedule: "61 * * * *" }, "schedule"],
    [{ schedule: "every 5ms" }, "schedule"],
    [{ zone: "Europe/Nowhere" }, "zone"],
    [{ start: new Date(2e12), end: new Date(1e12) }, "end"],
    [{ attemptsMax: 2, delivery: "at_most_once" }, "attemptsMax"],
    [{ onHolderLoss: "retry", delivery: "at_most_once" }, "onHolderLoss"],
    [{ misfirePolicy: "all" }, "catchUpMax"],
    [{ overlapPolicy: "allow" }, "concurrentMax"],
    [{ jitter: "2h" }, "jitter"],
    [{ expectedWithin: "1h" }, "expectedWithin"],
    [{ approval: { within: 1 } }, "approval.within"],
    [{ estimatedCost: 2, maxCost: 1 }, "estimatedCost"],
  ];
  for (const [options, field] of cases) {
    const error = await applyJob(connection, "bad", { ...REQUIRED, ...options }).catch((error) => error);
    assert.deepEqual([error.name, error.facts.field], ["InvalidArgument", field]);
    assert.ok(error.message.includes(field), error.message);
    assert.doesNotMatch(error.message.replace(/at_most_once|hold_for_person/g, ""), /jobs\[0\]|\w_\w/);
  }
});

test("replicas share a definition, and keep an operator's change unless they replace it", async (t) => {
  const options: JobOptions = { ...REQUIRED, runTimeout: "1m" };
  const deploy = async (given: JobOptions) => {
    const { connection, log, lines } = connect(t, sidecar.address);
    await deployJobs(connection, await connection.session(), [{ name: "coded", options: given }], log);
    const job = await getJob(connection, "coded");
    return { revision: job?.revision, timeoutMs: job?.spec?.timeoutMs, log: lines.join("\n") };
  };
  await deploy(options);
  assert.equal((await deploy(options)).revision, 1n);
  await applyJob(connect(t, sidecar.operatorAddress).connection, "coded", { ...options, runTimeout: "2m" });
  const kept = await deploy(options);
  assert.equal(kept.timeoutMs, 120_000n);
  assert.match(kept.log, /not as this program defines it.*timeout/);
  assert.equal((await deploy({ ...options, replace: true })).timeoutMs, 60_000n);
  assert.match((await deploy({ ...options, free: true })).log, /only an operator can set the option free/);
  await assert.rejects(deploy({ ...options, priority: 101 }), { name: "InvalidArgument" });
});

test("listings read every page", async (t) => {
  const { connection, log } = connect(t, sidecar.address);
  const names = Array.from({ length: 120 }, (_, index) => `many-${String(index).padStart(3, "0")}`);
  const jobs = names.map((name) => ({ tenant: "default", name, spec: buildSpec(REQUIRED) }));
  await connection.unary(JobService.method.applyJobs, { jobs, actor: "tests" });
  await Promise.all(names.map((name) => triggerJob(connection, log, name)));
  assert.deepEqual(
    (await all(listJobs(connection, "many-*"))).map((job) => job.name),
    names,
  );
  assert.deepEqual(
    (await all(listJobs(connection, "m*-1*9"))).map((job) => job.name),
    ["many-109", "many-119"],
  );
  assert.deepEqual(
    (await all(occurrences(connection, "many-*", { state: "pending" }))).map((each) => each.job),
    names,
  );
  assert.deepEqual(await all(occurrences(connection, "many-*", { state: ["failed", "missed"] })), []);
  await assert.rejects(all(occurrences(connection, "many-*", { state: "bad" as never })), /state must be one of/);
});

test("a failed occurrence is found and continued with its payload", async (t) => {
  const { connection, log } = connect(t, sidecar.address);
  const session = await connection.session();
  const claim = async (job = "flaky") => {
    const request = { sessionId: session.id, jobs: [job], waitMs: 30_000n };
    const { run } = await connection.unary(JobService.method.claimRun, request);
    assert.ok(run);
    return run;
  };
  await applyJob(connection, "flaky", REQUIRED);
  await assert.rejects(retryJob(connection, "flaky"), { name: "NotFound" });
  const triggered = await triggerJob(connection, log, "flaky", { payload: { customer: "ann" } });
  const first = await claim();
  await session.call("failRun", { runId: first.runId, token: first.token, error: "no luck" });
  const [failed] = await all(occurrences(connection, "flaky", { state: "failed", since: "1h" }));
  assert.ok(failed);
  assert.deepEqual([failed.error, failed.canRetry, failed.due], ["no luck", true, triggered.due]);
  await retryJob(connection, failed, { dryRun: true });
  assert.equal((await retryJob(connection, failed)).retries, 1);
  const second = await claim();
  assert.equal(Buffer.from(second.payload).toString(), '{"customer":"ann"}');

  await applyJob(connection, "named", REQUIRED);
  await triggerJob(connection, log, "named");
  const { runId, token } = await claim("named");
  await session.call("failRun", { runId, token, error: "no luck" });
  assert.equal((await retryJob(connection, "named")).retries, 1);
});

test("each warning of the sidecar is logged once, without the webhook's path", async (t) => {
  const { connection, log, lines } = connect(t, sidecar.address);
  const options = { ...REQUIRED, onFailure: "http://127.0.0.1:1/s3cret" };
  for (let round = 0; round < 2; round++) {
    const session = await connection.session();
    await deployJobs(connection, session, [{ name: "warned", options }], log);
    await applyJob(connection, "also-warned", options, log);
    await session.close();
  }
  const why = "onFailure: nothing will be sent there, because the setting hooks_allowed does not cover";
  assert.deepEqual(
    lines.filter((line) => line.includes(why)).map((line) => /job "(.*?)"/.exec(line)?.[1]),
    ["warned", "also-warned"],
  );
  assert.doesNotMatch(lines.join(), /s3cret/);
});

test("a target that the same program defines later is not missing", async (t) => {
  const { connection, log, lines } = connect(t, sidecar.address);
  const early = { name: "early", options: { ...REQUIRED, onFailure: "late", onMissed: "typo" } };
  await deployJobs(connection, await connection.session(), [early, { name: "late", options: REQUIRED }], log);
  assert.deepEqual(
    lines.flatMap((line) => /there is no job (.*) yet/.exec(line)?.[1] ?? []),
    ["typo"],
  );
});
