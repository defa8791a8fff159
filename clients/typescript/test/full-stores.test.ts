/** Runs on a real sidecar whose store is full of keys. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { DedupService, Resolution } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { JobService } from "../src/base/generated/tenure/v1/job_pb.js";
import { LimitReached } from "../src/index.js";
import { connect } from "./support/connections.js";
import { effect } from "./support/definitions.js";
import { JOB, serveJob, startMailServer } from "./support/occurrences.js";
import { eventually, startSidecar } from "./support/sidecar.js";

const CUSTOMERS = ["ann", "bob", "cy", "eve"];
const KEYS = ["a", "b", "c", "d", "e", "f", "g"];

for (const kind of ["effect", "idempotent"]) {
  test(`a caught rejection waits for space: ${kind}`, async (t) => {
    const full = await startSidecar({ limits_records_max: 8 });
    const mail = await startMailServer(t);
    const job = serveJob(t, full, "mail", async (run) => {
      if (run.attempt === 1) for (const key of KEYS) await store(key);
      for (const to of CUSTOMERS) await send(to).catch((error) => assert.ok(error instanceof LimitReached));
    });
    const { connection } = connect(t, full.operatorAddress);
    t.after(() => job.agent.close().then(full.stop));
    const byKey = { key: (key: string) => key };
    const store = job.agent.idempotent((key: string) => key, byKey);
    const work = (to: string) => mail.send(to);
    const send = kind === "effect" ? effect("send", work) : job.agent.idempotent(work, byKey);
    await job.agent.applyJob(job.name, JOB);
    await job.agent.triggerJob(job.name);

    await eventually(async () => {
      const { occurrences } = await connection.unary(JobService.method.explainOccurrence, { job: job.name });
      return occurrences[0]?.reason.startsWith("no_space");
    });
    for (const key of KEYS) {
      const request = { key, attempt: 1, resolution: Resolution.FORGET, actor: "ann", reason: "test" };
      await connection.unary(DedupService.method.resolveRecord, request);
    }
    assert.deepEqual([(await job.ended()).state, mail.accepted], ["succeeded", CUSTOMERS]);
  });
}
