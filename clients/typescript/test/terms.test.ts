/** The ends of a term's wait for open keys, and unusual answers of the cluster. Session and timers are in memory. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setImmediate as nextTurn } from "node:timers/promises";
import { idempotent } from "../src/api/idempotent.js";
import { election } from "../src/api/wiring.js";
import { now } from "../src/base/clock.js";
import { BeginOutcome } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { SwitchMode } from "../src/base/generated/tenure/v1/switch_pb.js";
import { resource } from "../src/base/inputs/marks.js";
import { silent } from "../src/base/log.js";
import { type Lease, TenureError } from "../src/index.js";
import type { Connection } from "../src/session/connection/types.js";
import { Replica } from "../src/session/replica.js";
import { causeOf, gate } from "./support/elections.js";

type Answers = Record<string, (request: { sequence?: bigint; end?: TermEnd }) => unknown>;

async function settle(): Promise<void> {
  for (let turn = 0; turn < 10; turn++) await nextTurn();
}

/** Starts the leaders "busy", which has a key open until `key.open()`, and "idle". Both last until `end.open()`. */
async function lead(t: TestContext, { finishMs = 20_000, answers = {} as Answers } = {}) {
  t.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  const time = process.hrtime.bigint();
  t.mock.method(process.hrtime, "bigint", () => time);
  t.mock.method(Date, "now", () => 0);
  const listeners = new Set<(event: unknown) => void>();
  const usual = { token: 1n, ttlMs: 15_000n, outcome: BeginOutcome.NEW, record: { attempt: 1 } };
  const session = {
    signal: new AbortController().signal,
    remainingMs: () => 60_000,
    localTime: (clusterMs: bigint) => now() + Number(clusterMs),
    call: async (name: string, request: object) => answers[name]?.(request) ?? usual,
    subscribe(listener: (event: unknown) => void) {
      listeners.add(listener);
      listener({ case: "switches", value: { switches: [] } });
      return () => listeners.delete(listener);
    },
  };
  const connection = { session: async () => session } as unknown as Connection;
  const replica = new Replica(connection, silent);
  const served = replica.serve(finishMs);
  const key = gate();
  const end = gate();
  const leases = {} as Record<"busy" | "idle", Lease>;
  const { Leader, toLeaderSettings } = election();
  for (const name of ["busy", "idle"] as const) {
    const work = (lease: Lease) => {
      leases[name] = lease;
      if (name === "busy")
        void idempotent(
          connection,
          silent,
          resource(() => key.opened),
          { key: () => "k" },
          "tests",
        )();
      return end.opened;
    };
    replica.addLeader(new Leader(connection, name, work, toLeaderSettings({}), silent));
  }
  t.after(() => {
    replica.abortAll();
    end.open();
    return served;
  });
  await settle();
  const push = (kind: string, fields: object): void => {
    for (const listener of listeners) listener({ case: kind, value: { name: "busy", token: 1n, ...fields } });
  };
  return { ...leases, replica, session, key, end, push };
}

function assertWaits(t: TestContext, lease: Lease, ms: number, cause: string): void {
  if (ms) {
    t.mock.timers.tick(ms - 2);
    assert.ok(lease.valid);
    t.mock.timers.tick(4);
  }
  assert.equal(causeOf(lease), cause);
}

for (const [finishMs, waitMs] of [
  [20_000, 5_000],
  [2_000, 2_000],
  [0, 0],
] as const) {
  test(`a shutdown of ${finishMs} ms waits ${waitMs} ms, for the term's own keys`, async (t) => {
    const { replica, busy, idle } = await lead(t, { finishMs });
    replica.stop();
    assertWaits(t, idle, 0, "closing");
    assertWaits(t, busy, waitMs, "closing");
  });
}

for (const [waitMs, ...deadlines] of [
  [5_000, 30_000n],
  [2_000, 4_000n, 30_000n],
  [500, 30_000n, 1_000n],
  [0, 0n],
  [0, -1n],
] as const) {
  test(`a transfer with the deadlines ${deadlines} waits ${waitMs} ms`, async (t) => {
    const { push, busy } = await lead(t);
    for (const deadlineMs of deadlines) push("stepDown", { deadlineMs });
    assertWaits(t, busy, waitMs, "transferring");
  });
}

for (const cause of ["lost", "killed", "expiring", "closing"]) {
  test(`the wait ends early: ${cause}`, async (t) => {
    const { push, busy, session, replica } = await lead(t);
    replica.stop();
    assert.ok(busy.valid);
    if (cause === "lost") push("leaseLost", {});
    if (cause === "killed") push("switches", { switches: [{ mode: SwitchMode.KILL }] });
    if (cause === "expiring") session.remainingMs = () => 100;
    if (cause === "closing") replica.abortAll();
    t.mock.timers.tick(200);
    assert.equal(causeOf(busy), cause);
  });
}

test("the wait outlasts the function, and ends with the last key", async (t) => {
  const { busy, replica, key, end } = await lead(t);
  replica.stop();
  end.open();
  await settle();
  assert.ok(busy.valid);
  key.open();
  await settle();
  assert.equal(causeOf(busy), "closing");
});

test("an expiring term is released with that cause", async (t) => {
  const ends = new Set<TermEnd | undefined>();
  const { session, end } = await lead(t, { answers: { releaseLease: ({ end }) => void ends.add(end) } });
  session.remainingMs = () => 100;
  t.mock.timers.tick(200);
  end.open();
  await settle();
  assert.deepEqual([...ends], [TermEnd.SESSION_EXPIRED]);
});

test("an undelivered checkpoint throws until a write, and never goes back", async (t) => {
  const { opened, open } = gate();
  const superseded = new TenureError("late", { reason: "CHECKPOINT_SUPERSEDED" });
  const delayed = [opened, opened.then(() => Promise.reject(superseded))];
  const { idle } = await lead(t, { answers: { checkpointLease: () => delayed.shift() } });
  const earlier = [idle.checkpoint(1), idle.checkpoint(2)];
  assert.throws(() => idle.lastCheckpoint, { reason: "ELECTION_NOT_FOUND" });
  await idle.checkpoint(3);
  open();
  await Promise.all(earlier);
  assert.equal(idle.lastCheckpoint, 3);
});
