/** Wakes, with `fakeJobs` and with a sidecar. */

import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { silent } from "../src/base/log.js";
import { Agent, type Handler, NotNow, type Occurrence, Permanent } from "../src/index.js";
import { fakeJobs } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { serveJob } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a" };
const WAKE = { wake: true };
let sidecar: Sidecar;
let jobs = 0;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

async function open(t: TestContext, where: string, handler: Handler) {
  const address = where === "fake" ? `unix:${sidecar.directory}/absent.sock` : sidecar.operatorAddress;
  const agent = new Agent("backend", { address, logger: silent, ...PATIENT });
  t.after(() => agent.close());
  const job = `collect-${++jobs}`;
  if (where === "fake") fakeJobs(agent, { [job]: handler });
  else serveJob(t, sidecar, job, handler);
  await agent.applyJob(job, JOB);
  const reaches = (occurrence: Occurrence, state: string, attempt: number) =>
    eventually(async () => {
      const found = await agent.getOccurrence(occurrence);
      return found.state === state && found.attempt === attempt;
    });
  return { agent, job, reaches };
}

for (const where of ["fake", "real"]) {
  test(`${where}: each wake ends one deferral`, async (t) => {
    let allow = (_?: unknown) => {};
    const mayDefer = new Promise((resolve) => (allow = resolve));
    const { agent, job, reaches } = await open(t, where, async (run) => {
      await mayDefer;
      if (run.attempt < 4) throw new NotNow({ after: "1d" });
      return "collected";
    });
    const occurrence = await agent.triggerJob(job);
    await reaches(occurrence, "running", 1);
    await agent.retryJob(occurrence, WAKE);
    allow();
    await reaches(occurrence, "retrying", 2);
    await agent.retryJob(occurrence, { ...WAKE, dryRun: true });
    assert.equal((await agent.getOccurrence(occurrence)).attempt, 2);
    await agent.retryJob(occurrence, WAKE);
    await reaches(occurrence, "retrying", 3);
    await agent.retryJob(occurrence.ref, WAKE);
    assert.equal(await agent.waitForResult(occurrence), "collected");
  });

  test(`${where}: a late wake revives nothing`, async (t) => {
    const { agent, job, reaches } = await open(t, where, (run) => {
      throw run.payload === "slow" ? new NotNow({ after: "1d" }) : new Permanent("bad input");
    });
    const failed = await agent.triggerJob(job, { payload: "bad" });
    const cancelled = await agent.triggerJob(job, { payload: "slow" });
    await reaches(cancelled, "retrying", 1);
    await agent.cancelOccurrence(cancelled);
    assert.equal((await agent.retryJob(failed, WAKE)).state, "failed");
    assert.equal((await agent.retryJob(cancelled, WAKE)).state, "cancelled");
    for (const wrong of [job, `${job}*`]) await assert.rejects(agent.retryJob(wrong, WAKE), /needs one occurrence/);
    await assert.rejects(agent.retryJob(failed, { ...WAKE, repeatAtMostOnce: true }), { name: "InvalidArgument" });
  });
}
