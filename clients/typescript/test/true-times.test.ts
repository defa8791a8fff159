/** A schedule, delay or retry comes when it was asked for, or the definition is rejected. */

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { silent } from "../src/base/log.js";
import { Agent, type ApplyOptions, type EditOptions, InvalidArgument, NotNow, Retry } from "../src/index.js";
import { PATIENT } from "./support/connections.js";
import { JOB } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const DAY_MS = 86_400_000;
const MONDAY = new Date("2041-01-07T09:00Z");
const TUESDAY = new Date("2041-01-08T10:00Z");

let sidecar: Sidecar;
let agent: Agent;
before(async () => {
  sidecar = await startSidecar();
  agent = new Agent("times", { address: sidecar.address, logger: silent, ...PATIENT });
});
after(() => agent.close().then(sidecar.stop));

const isDueAt = (name: string, time: Date) =>
  eventually(async () => Number((await agent.getJob(name)).nextDue) === Number(time));

test("an interval counts from its start, and moves with it", async () => {
  for (const [name, anchor] of [["plain"], ["anchored", MONDAY]] as const) {
    await agent.applyJob(name, { ...JOB, schedule: "every 14d", start: MONDAY, anchor });
    await isDueAt(name, MONDAY);
    await agent.editJob(name, { start: TUESDAY });
    await isDueAt(name, TUESDAY);
  }
});

test("defaults follow the options that they bound", async () => {
  await agent.applyJob("week", {
    ...JOB,
    schedule: "@daily",
    misfirePolicy: "all",
    catchUpMax: 7,
    retryInitial: "10m",
  });
  const steps: [EditOptions, number[]][] = [
    [{}, [10, 7, 7]],
    [{ retryInitial: "20m", catchUpMax: 3 }, [20, 3, 3]],
    [{ retryInitial: "2s", schedule: "every 2d" }, [1, 6, 6]],
    [{ retryMax: "1h", catchUpWindow: "8d" }, [60, 8, 8]],
    [{ retryInitial: "5m", catchUpMax: 2 }, [60, 8, 8]],
  ];
  for (const [changes, expected] of steps) {
    await agent.editJob("week", changes);
    const { retryMax, catchUpWindow, startingDeadline } = (await agent.getJob("week")).options;
    const found = [Number(retryMax) / 60_000, Number(catchUpWindow) / DAY_MS, Number(startingDeadline) / DAY_MS];
    assert.deepEqual(found, expected);
  }
});

test("a long duration is honoured or rejected, unless it is a timeout", async () => {
  await agent.applyJob("reminder", { ...JOB, after: "730d", runTimeout: "730d" });
  const { schedule } = (await agent.getJob("reminder")).options;
  assert.equal(Math.round((Number(schedule) - Date.now()) / DAY_MS), 730);
  const rejected: ApplyOptions[] = [
    { after: "4000d" },
    { after: Infinity },
    { schedule: "every 400d" },
    { historyAge: "730d" },
    { retryInitial: "10m", retryMax: "1m" },
  ];
  for (const options of rejected) await assert.rejects(agent.applyJob("new", { ...JOB, ...options }), InvalidArgument);
  for (const kind of [Retry, NotNow]) assert.throws(() => new kind({ after: "31d" }), /at most 30 days/);
});
