/** The order in which a session sends its operations while large steps or a flood of calls fill the stream. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { now } from "../src/base/clock.js";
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
  assert.deepEqual(sent(), ["1003 saveStep", "1004 checkpointLease", "1005 failRun", "1006 releaseLease"]);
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
