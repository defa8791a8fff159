/** The order in which a session sends its operations while large steps fill the window. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { create, type MessageInitShape, toBinary } from "@bufbuild/protobuf";
import { now } from "../src/base/clock.js";
import { OperationResultSchema, OperationSchema } from "../src/base/generated/tenure/v1/session_pb.js";
import { Operations } from "../src/session/connection/operations.js";

type Body = NonNullable<MessageInitShape<typeof OperationSchema>["body"]>;

const step = (bytes = 600_000): Body => ({ case: "saveStep", value: { result: new Uint8Array(bytes) } });
const checkpoint = (bytes = 1): Body => ({ case: "checkpointLease", value: { state: new Uint8Array(bytes) } });

function queue(t: TestContext, ...bodies: Body[]) {
  const operations = new Operations(t.mock.fn(), t.mock.fn());
  for (const [call, body] of bodies.entries()) {
    const operation = toBinary(OperationSchema, create(OperationSchema, { body }));
    operations.submit({ type: "call", call, operation, timeoutMs: 60_000, expiresAt: now() + 60_000 });
    t.after(() => operations.abandon(call));
  }
  const sent = (): string[] => {
    const batch = operations.nextMessage().operations.map(({ id, body }) => `${id} ${body.case}`);
    return batch.length ? [...batch, ...sent()] : [];
  };
  return { operations, sent, answer: (id: bigint) => operations.receive(create(OperationResultSchema, { id })) };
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
