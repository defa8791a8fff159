/** The order in which a session sends its operations while large steps or a flood of calls fill the stream. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { now } from "../src/base/clock.js";
import { Outcome } from "../src/base/generated/tenure/v1/error_pb.js";
import { OperationResultSchema, OperationSchema } from "../src/base/generated/tenure/v1/session_pb.js";
import { FlowControl } from "../src/session/connection/flow-control.js";
import { Operations } from "../src/session/connection/operations.js";

type Body = NonNullable<MessageInitShape<typeof OperationSchema>["body"]>;

const step = (bytes = 600_000): Body => ({ case: "saveStep", value: { result: new Uint8Array(bytes) } });
const checkpoint = (bytes = 1): Body => ({ case: "checkpointLease", value: { state: new Uint8Array(bytes) } });

function queue(t: TestContext, ...bodies: Body[]) {
  const operations = new Operations(t.mock.fn(), () => {});
  let calls = 0;
  const submit = (body: Body, leftMs = 60_000): void => {
    const call = calls++;
    const operation = toBinary(OperationSchema, create(OperationSchema, { body }));
    operations.submit({ type: "call", call, operation, timeoutMs: 60_000, expiresAt: now() + leftMs });
  };
  t.after(() => {
    for (let call = 0; call < calls; call++) operations.abandon(call);
  });
  for (const body of bodies) submit(body);
  const sent = (): string[] => {
    const batch = operations.nextMessage().operations.map(({ id, body }) => `${id} ${body.case}`);
    return batch.length ? [...batch, ...sent()] : [];
  };
  return {
    operations,
    sent,
    submit,
    answer: (id: bigint) => operations.receive(create(OperationResultSchema, { id })),
  };
}

for (const bytes of [600_000, 1_500_000])
  test(`checkpoints overtake steps of ${bytes} bytes on every stream`, (t) => {
    const read: Body = { case: "getStep", value: {} };
    const { operations, sent, answer } = queue(t, step(bytes), step(bytes), checkpoint(), read, checkpoint());
    const expected = ["1 saveStep", "2 checkpointLease", "3 checkpointLease"];
    assert.deepEqual(sent(), expected);
    operations.resend();
    assert.deepEqual(sent(), expected);
    answer(1n);
    assert.equal(sent()[0], "4 saveStep");
    assert.equal(operations.acknowledgedId(), 1n);
  });

for (const kind of ["triggerJob", "beginRecord", "completeRecord", "failRecord", "releaseLease"] as const)
  test(`a checkpoint stays behind ${kind}`, (t) => {
    const { sent, answer } = queue(t, step(), step(), { case: kind, value: {} }, step(), checkpoint());
    assert.deepEqual(sent(), ["1 saveStep"]);
    answer(1n);
    assert.deepEqual(sent(), ["2 saveStep", `3 ${kind}`, "4 checkpointLease"]);
  });

const acquires = (count: number): Body[] => Array(count).fill({ case: "acquireLease", value: {} });
const release = (name = "a"): Body => ({ case: "releaseLease", value: { name } });

for (const kind of ["releaseLease", "completeRun", "failRun", "acknowledgeInterrupt", "completeRecord"] as const)
  test(`${kind} passes a flood of acquires`, (t) => {
    const { sent, submit } = queue(t, ...acquires(1_010));
    assert.equal(sent().length, 1_000);
    submit({ case: kind, value: {} });
    assert.deepEqual(sent(), [`1001 ${kind}`]);
  });

test("releases stay within the sidecar's limit, and get the next free slot", (t) => {
  const { sent, submit, answer } = queue(t, ...acquires(1_010));
  sent();
  for (let n = 0; n < 25; n++) submit(release());
  assert.equal(sent().length, 24);
  for (let id = 1n; id <= 26n; id++) answer(id);
  assert.deepEqual(sent(), ["1025 releaseLease", "1026 acquireLease"]);
});

test("an end never passes the progress of its own run or lease", (t) => {
  const { sent, submit, answer } = queue(t, ...acquires(1_000));
  sent();
  submit({ case: "saveStep", value: { runId: "r" } });
  submit({ case: "checkpointLease", value: { name: "a" } });
  for (const runId of "rs") submit({ case: "failRun", value: { runId } });
  for (const name of "ab") submit(release(name));
  assert.deepEqual(sent(), ["1001 failRun", "1002 releaseLease"]);
  for (let id = 1n; id <= 6n; id++) answer(id);
  assert.deepEqual(sent(), ["1003 saveStep", "1004 checkpointLease"]);
  for (const id of [1_003n, 1_004n]) answer(id);
  assert.deepEqual(sent(), ["1005 failRun", "1006 releaseLease"]);
});

test("a call that has waited for a slot is not sent at the end of its timeout", (t) => {
  const { sent, submit, answer } = queue(t, ...acquires(1_000));
  sent();
  submit({ case: "triggerJob", value: {} }, 4_999);
  submit(release(), 4_999);
  submit({ case: "checkLease", value: {} });
  for (const id of [1n, 2n]) answer(id);
  assert.deepEqual(sent(), ["1001 releaseLease", "1002 checkLease"]);
});

test("the pause grows with the age of unread messages, up to a limit", () => {
  const flow = new FlowControl();
  for (let id = 1n; id <= 16n; id++) flow.noteMessage(id, 0);
  const pauses = [2, 100, 60_000].map((sentAt) => {
    flow.noteMessage(17n, sentAt);
    return flow.opensAt - sentAt;
  });
  assert.deepEqual(pauses, [1, 50, 250]);
});

test("the stream pauses while many messages may be unread", (t) => {
  const { operations, sent, submit, answer } = queue(t);
  const pauses = acquires(18).map((body) => {
    submit(body);
    sent();
    return operations.opensAt > 0;
  });
  assert.equal(pauses.indexOf(true), 16);
  answer(2n); // The first one is queued for a lease, but was read too.
  assert.equal(operations.opensAt, 0);
});

test("a checkpoint takes earlier reports along", (t) => {
  const report: Body = { case: "reportCalls", value: {} };
  const { sent } = queue(t, step(), step(), report, checkpoint(), report);
  assert.deepEqual(sent(), ["1 saveStep", "2 reportCalls", "3 checkpointLease"]);
});

test("overtaking checkpoints are bounded, and stay in order", (t) => {
  const { sent, answer } = queue(t, step(), step(), checkpoint(600_000), checkpoint(600_000), checkpoint());
  assert.deepEqual(sent(), ["1 saveStep", "2 checkpointLease"]);
  answer(2n);
  assert.deepEqual(sent(), ["3 checkpointLease", "4 checkpointLease"]);
});

const campaign: Body = { case: "acquireLease", value: { election: {}, waitMs: 60_000n } };

/** Sends campaigns, and reports each as queued. */
function standBy(t: TestContext, count: number) {
  const session = queue(t);
  const { operations } = session;
  for (let n = 0; n < count; n++) session.submit(campaign);
  const confirmAll = (): number[] => {
    const ids = operations.nextMessage().operations.map(({ id }) => id);
    for (const id of ids) operations.noteQueued(id);
    return ids.length ? [ids.length, ...confirmAll()] : [];
  };
  return { ...session, confirmAll, batches: confirmAll() };
}

test("waits take no slot, and acknowledgements pass them", (t) => {
  const { operations, sent, submit, answer, batches } = standBy(t, 1_300);
  assert.deepEqual(batches, [...Array(10).fill(128), 20]);
  assert.equal(operations.acknowledgedId(), 1_300n);
  for (const body of acquires(1_001)) submit(body);
  assert.equal(sent().length, 1_000);
  answer(1_301n);
  assert.equal(operations.acknowledgedId(), 1_301n);
});

test("campaigns go last, but a holder's declaration does not", (t) => {
  const { sent, submit } = standBy(t, 0);
  for (const body of [campaign, { case: "acquireLease", value: { election: {} } } as const, checkpoint()]) submit(body);
  assert.deepEqual(sent(), ["1 acquireLease", "2 checkpointLease", "3 acquireLease"]);
});

test("a new stream gets the waits last, 128 at a time", (t) => {
  const { operations, sent, submit, confirmAll } = standBy(t, 300);
  submit(release());
  sent();
  operations.resend();
  const first = sent();
  assert.deepEqual([first.length, ...first.slice(0, 2)], [129, "301 releaseLease", "1 acquireLease"]);
  for (let id = 1n; id <= 128n; id++) operations.noteQueued(id);
  assert.deepEqual(confirmAll(), [128, 44]);
});

for (const [isResent, counts] of [
  [false, [300, 0]],
  [true, [128, 128, 44, 0]],
] as const)
  test(`waits are withdrawn ${isResent ? "with their repeats" : "in one message"}`, (t) => {
    const { operations, answer } = standBy(t, 300);
    if (isResent) operations.resend();
    for (let call = 0; call < 300; call++) operations.abandon(call);
    for (const count of counts) {
      const { cancelledIds, operations: repeats } = operations.nextMessage();
      assert.deepEqual([cancelledIds.length, repeats.length], [count, isResent ? count : 0]);
      for (const id of cancelledIds) operations.noteQueued(id);
      assert.deepEqual(operations.nextMessage().cancelledIds, []);
      for (const id of cancelledIds) answer(id);
    }
  });

test("a wait with an unknown outcome is repeated with its id", (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { operations, confirmAll } = standBy(t, 200);
  const outcome = { case: "error", value: { code: 4, message: "moved" } } as const;
  for (let id = 1n; id <= 200n; id++) operations.receive(create(OperationResultSchema, { id, outcome }));
  operations.abandon(199);
  assert.deepEqual(operations.nextMessage().cancelledIds, [200n]);
  t.mock.timers.tick(5_000);
  assert.deepEqual(confirmAll(), [128, 72]);
  assert.equal(operations.acknowledgedId(), 200n);
});

const rejection = (reason: string, outcome: Outcome) =>
  ({ case: "error", value: { code: 8, detail: { reason, outcome } } }) as const;

test("grants that overflow the outbox are requested again with their ids, before further campaigns", (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { operations, sent, submit } = standBy(t, 0);
  for (let n = 0; n < 300; n++) submit(campaign);
  const first = sent();
  const outcome = rejection("OVERLOADED", Outcome.INDEFINITE);
  for (let id = 1n; id <= 128n; id++) operations.receive(create(OperationResultSchema, { id, outcome }));
  assert.deepEqual([first.length, sent()], [128, []]);
  t.mock.timers.tick(1_000);
  assert.deepEqual(sent(), first);
});

test("a campaign backs off while the cluster's requests are full", (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const { operations, sent, submit } = standBy(t, 0);
  submit(campaign, 3_600_000);
  sent();
  const outcome = rejection("REQUESTS_FULL", Outcome.DEFINITE);
  const delays = [1n, 2n, 3n, 4n, 5n, 6n, 7n].map((id) => {
    operations.receive(create(OperationResultSchema, { id, outcome }));
    let seconds = 0;
    for (; seconds < 60 && !sent().length; seconds++) t.mock.timers.tick(1_000);
    return seconds;
  });
  assert.deepEqual(delays, [1, 2, 4, 8, 16, 30, 30]);
});
