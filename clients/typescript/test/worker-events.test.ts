/** The worker against a scripted session, for events and answers that a real sidecar gives only in a race. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { type TestContext, test } from "node:test";
import { setImmediate as nextIteration } from "node:timers/promises";
import { create } from "@bufbuild/protobuf";
import { serveJobs } from "../src/api/wiring.js";
import { now } from "../src/base/clock.js";
import { DelaySource, RunSchema } from "../src/base/generated/tenure/v1/job_pb.js";
import { AttachedSchema, NodeDrainingSchema } from "../src/base/generated/tenure/v1/session_pb.js";
import { type Handler, Indefinite, NotNow, patient, RunEnded, Unavailable } from "../src/index.js";
import { currentRun } from "../src/jobs/current.js";
import type { Connection, Session, SessionEvent } from "../src/session/connection/types.js";
import { Replica } from "../src/session/replica.js";
import { eventually } from "./support/sidecar.js";

const HOUR_MS = 3_600_000n;
type Fields = Record<string, unknown>;

/** Each report or unary call throws the next of `errors`, while there is one. `early` precedes the first job. */
async function serve(t: TestContext, handler: Handler, errors: Error[] = [], early?: SessionEvent) {
  const listeners = new Set<(event: SessionEvent) => void>();
  const calls: [string, Fields][] = [];
  const announced: Fields[] = [];
  const call = async (name: string, request: Fields): Promise<unknown> => {
    if (name === "serveJobs") return announced.push(request);
    calls.push([name, request]);
    if (errors.length) throw errors.shift();
    return { run: create(RunSchema, { remainingMs: HOUR_MS }) };
  };
  const session: Session = {
    id: "s1",
    signal: new AbortController().signal,
    remainingMs: () => Number.POSITIVE_INFINITY,
    localTime: (clusterMs) => now() + Number(clusterMs),
    call: call as Session["call"],
    subscribe: (listener) => {
      listeners.add(listener);
      return () => void listeners.delete(listener);
    },
    close: async () => {},
  };
  const unary = ((method: { name: string }, request: Fields) => call(method.name, request)) as Connection["unary"];
  const connection = {
    tenant: "default",
    settings: { ttlMs: 1 },
    session: async () => session,
    unary,
    close: async () => {},
  };
  const replica = new Replica(connection, { info() {}, warn() {}, error() {} });
  const served = replica.serve(early ? Number(HOUR_MS) : 0);
  if (early) {
    await nextIteration();
    for (const listener of listeners) listener(early);
  }
  serveJobs(replica, new Map([["*", { handler }]]), 4);
  t.after(() => {
    replica.stop();
    return served;
  });
  await eventually(() => listeners.size);
  const attach = (...runs: Fields[]): void => {
    const common = { job: "report", remainingMs: HOUR_MS, deadlineMs: HOUR_MS };
    const value = create(AttachedSchema, { runs: runs.map((run) => ({ ...common, ...run })) });
    for (const listener of [...listeners]) listener({ case: "attached", value });
  };
  const sent = (name: string) => eventually(() => calls.find((each) => each[0] === name)?.[1]);
  return { announced, attach, calls, listeners, replica, sent };
}

for (const stopsInMs of [15_000n, 0n]) {
  test(`a drain of ${stopsInMs} ms from before the first job counts until its end`, async (t) => {
    let handsOver: boolean | undefined;
    const handler = (): void => {
      replica.handOver();
      handsOver = currentRun.getStore()?.context.shouldHandOver;
    };
    const value = create(NodeDrainingSchema, { stopsInMs });
    const { announced, attach, replica, sent } = await serve(t, handler, [], { case: "draining", value });
    await eventually(() => announced.length);
    attach({ runId: "r1" });
    await sent("completeRun");
    assert.equal(handsOver, stopsInMs > 0n);
  });
}

test("a worker announces plain keys and paths", async (t) => {
  const { announced } = await serve(t, () => {});
  const { plainKeys, followsPaths } = await eventually(() => announced[0]);
  assert.deepEqual([plainKeys, followsPaths], [true, true]);
});

test("after an attach, a new run starts, a known one continues, and a missing one stops without a report", async (t) => {
  const events: string[] = [];
  const { attach, calls } = await serve(t, async (run) => {
    events.push(`start ${run.id}`);
    await once(run.signal, "abort");
    events.push(`stop ${run.id}`);
  });
  attach({ runId: "kept" }, { runId: "lost" });
  await eventually(() => events.length === 2);
  attach({ runId: "kept" }, { runId: "new" }, { runId: "summary", job: "" });
  await eventually(() => events.length === 4);
  assert.deepEqual(events.sort(), ["start kept", "start lost", "start new", "stop lost"]);
  assert.ok(calls.every(([name]) => name === "GetRun"));
});

test("spare slots run out, and return when their handlers end", async (t) => {
  const finishers: (() => void)[] = [];
  const { announced, attach } = await serve(t, () => new Promise<void>((resolve) => finishers.push(resolve)));
  attach(...Array.from({ length: 17 }, (_, index) => ({ runId: `r${index}`, sequence: BigInt(index) })));
  await eventually(() => finishers.length === 17);
  attach();
  await eventually(() => announced.at(-1)?.slots === 3);
  for (const finish of finishers) finish();
  await eventually(() => announced.at(-1)?.slots === 4);
});

test("an old run starts only if the cluster confirms it, and an interrupted one never starts", async (t) => {
  const started: string[] = [];
  const { attach, sent } = await serve(t, (run) => void started.push(run.id), [new RunEnded("gone")]);
  const old = { deadlineMs: HOUR_MS / 2n };
  attach({ runId: "gone", ...old }, { runId: "alive", ...old });
  assert.equal((await sent("completeRun")).runId, "alive");
  attach({ runId: "killed", interrupted: true, interruptCause: "killed" });
  assert.equal((await sent("acknowledgeInterrupt")).detail, "not started");
  assert.deepEqual(started, ["alive"]);
});

test("a report is repeated with its cost", async (t) => {
  const errors: Error[] = [];
  const { attach, calls } = await serve(
    t,
    (run) => {
      run.spend({ tokens: 5 });
      errors.push(new Unavailable("away"), new Indefinite("?"));
      throw new NotNow({ nothingDone: true });
    },
    errors,
  );
  attach({ runId: "r1" });
  const reports = () => calls.filter(([name]) => name === "failRun").map(([, request]) => request);
  await eventually(() => reports().length === 3);
  assert.deepEqual(
    reports().map((each) => [each.nothingDone, (each.spent as Fields).tokens]),
    Array(3).fill([true, 5n]),
  );
});

test("a provider's deferral holds that provider's limit before it is reported", async (t) => {
  const answer = { status: 429, headers: { "retry-after": "7" }, url: "https://api.openai.com/v1/responses" };
  const handler = patient(() => Promise.reject(Object.assign(new Error("slow down"), answer)));
  const { attach, calls, sent } = await serve(t, handler);
  attach({ runId: "r1", limits: ["database", "openai"] });
  const report = await sent("failRun");
  assert.deepEqual([report.notNow, report.retryAfterMs, report.delaySource], [true, 7_000n, DelaySource.PROVIDER]);
  const [name, hold] = calls.at(-2) ?? [];
  assert.deepEqual([name, hold?.name, hold?.forMs], ["HoldLimit", "openai", 7_000n]);
});
