/** A schedule's text is read as a job file reads it, and a surprising value is rejected or logged. */

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { resolve } from "node:path";
import { type TestContext, test } from "node:test";
import { silent } from "../src/base/log.js";
import { Agent, InvalidArgument } from "../src/index.js";
import { fakeJobs } from "../src/integrations/testing/index.js";
import { parseTime } from "../src/jobs/definitions/schedule-text.js";
import { PATIENT } from "./support/connections.js";
import { startSidecar } from "./support/sidecar.js";

const JOB = { owner: "team-a", runbookUrl: "https://wiki.example/a" };

async function open(t: TestContext, where: string) {
  const logged: string[] = [];
  const sidecar = where === "real" ? await startSidecar() : undefined;
  const address = sidecar?.operatorAddress ?? `unix:${__dirname}/absent.sock`;
  const logger = { ...silent, warn: (message: string) => void logged.push(message) };
  const agent = new Agent("backend", { address, logger, ...PATIENT });
  t.after(() => agent.close().then(sidecar?.stop));
  t.mock.method(console, "error", logger.warn); // The fake logs there.
  if (where === "fake") fakeJobs(agent, { "task:*": () => {} });
  return { agent, logged };
}

test("the shared times are read as in a job file", () => {
  const { times } = JSON.parse(readFileSync(resolve(__dirname, "../../../conformance/times.json"), "utf8"));
  for (const [text, zone, expected] of times) {
    let found: Date | undefined;
    try {
      found = parseTime(text, zone);
    } catch (error) {
      assert.ok(error instanceof InvalidArgument, text);
    }
    assert.deepEqual(found, expected ? new Date(expected) : undefined, text);
  }
});

for (const where of ["fake", "real"]) {
  test(`${where}: one message suggests only accepted forms`, async (t) => {
    const { agent } = await open(t, where);
    const advice = new Set<string | undefined>();
    for (const schedule of ["every day at 9am", "every hour", "soon", "20s", "", "2041-03-15", "a b c d e", 20]) {
      await assert.rejects(agent.applyJob("task:forms", { ...JOB, schedule } as never), (error: Error) => {
        advice.add(/schedule must be (.*), not /.exec(error.message)?.[1]);
        return error instanceof InvalidArgument;
      });
    }
    const forms = [...[...advice].join().matchAll(/"(.*?)"/g)].map(([, form]) => form);
    assert.deepEqual([advice.size, forms.length], [1, 3]);
    for (const [index, schedule] of [...forms, ...[..."smhd"].map((unit) => `every 2${unit}`)].entries()) {
      assert.equal(await agent.applyJob("task:forms", { ...JOB, schedule }), index + 1);
    }
  });

  test(`${where}: a text is local to the stored zone`, async (t) => {
    const { agent } = await open(t, where);
    await agent.applyJob("task:text", { ...JOB, schedule: "2041-03-15T09:00:00", zone: "America/New_York" });
    const { options } = await agent.getJob("task:text");
    assert.deepEqual([options?.schedule, options?.removeWhenOver], [new Date("2041-03-15T13:00Z"), true]);
    await agent.editJob("task:text", { schedule: "2041-01-15 09:00" });
    assert.deepEqual((await agent.getJob("task:text")).options?.schedule, new Date("2041-01-15T14:00Z"));
    await assert.rejects(agent.editJob("task:text", { schedule: "2021-01-15 09:00" }), /has passed/);
  });

  test(`${where}: a blank is rejected if it would change something`, async (t) => {
    const { agent } = await open(t, where);
    const given = { schedule: "0 9 * * *", zone: "Asia/Tokyo", enabled: false, budget: "team", payload: "tea" };
    await agent.applyJob("task:blank", { ...JOB, ...given, maxCost: 0 });
    const edit = (changes: object) => agent.editJob("task:blank", changes);
    for (const blank of [null, ""]) {
      for (const name of Object.keys(given)) await assert.rejects(edit({ [name]: blank }), /reset: \["/);
      assert.equal(await edit({ after: blank, maxCost: blank, runTimeout: blank, description: blank }), 1);
    }
    await assert.rejects(edit({ after: 0 }), /reset: \["schedule"\]/);
    for (const wrong of [{ reset: "zone" }, { reset: ["zome"] }, { reset: ["zone"], zone: "UTC" }]) {
      await assert.rejects(edit(wrong), { name: "InvalidArgument" });
    }
    await edit({ after: "1h", reset: ["schedule", "zone", "budget"] });
    const { zone, schedule, budget, maxCost } = (await agent.getJob("task:blank")).options;
    assert.deepEqual([zone, schedule instanceof Date, budget, maxCost], ["UTC", true, undefined, undefined]);
  });
}
