/** Agents that outlive their session, or their cluster. */

import assert from "node:assert/strict";
import { rmSync } from "node:fs";
import { describe, type TestContext, test } from "node:test";
import { DedupService, OwnerLossPolicy, RecordState } from "../src/base/generated/tenure/v1/dedup_pb.js";
import { connect } from "./support/connections.js";
import { deploy } from "./support/deployments.js";
import { settle } from "./support/occurrences.js";
import { eventually, startSidecar } from "./support/sidecar.js";

/** Kills the sidecar during the effect "a", and waits until the agent has lost its session. */
async function loseSession(t: TestContext, handler = "effects", finishTimeout?: string) {
  const sidecar = await startSidecar();
  t.after(() => sidecar.stop());
  const job = await deploy(t, sidecar, handler, ["a"]);
  const replica = job.start({ ttl: "9s", finishTimeout });
  await job.receiver.gets("a");
  await sidecar.kill();
  await replica.says(/its leases and runs are lost/);
  return { ...job, sidecar, replica };
}

describe("after a lost session", { concurrency: 4 }, () => {
  for (const status of [200, 400]) {
    test(`the agent reports the status ${status} that it got meanwhile`, async (t) => {
      const { sidecar, replica, receiver, result } = await loseSession(t);
      receiver.answer("a", status);
      await replica.says(/reported when the agent reconnects/);
      await sidecar.restart();
      assert.deepEqual([await result(), receiver.got.join("")], ["a!,b!,c!", status === 200 ? "abc" : "aabc"]);
    });
  }

  test("a result ends the hold", async (t) => {
    const { sidecar, receiver, outcome, result } = await loseSession(t);
    await sidecar.restart();
    assert.equal(await outcome(), "held");
    receiver.answer("a");
    assert.deepEqual([await result(), receiver.got.join("")], ["a!,b!,c!", "abc"]);
  });

  test("a stopping agent waits to report", async (t) => {
    // The agent waits until its deadline, and on a busy machine a restart can outlast the default one.
    const { sidecar, replica, receiver, start, result } = await loseSession(t, "effects", "5m");
    await replica.stop();
    receiver.answer("a");
    await sidecar.restart();
    await replica.exits();
    start();
    assert.deepEqual([await result(), receiver.got.join("")], ["a!,b!,c!", "abc"]);
  });

  test("an operator's answer stands", async (t) => {
    const { sidecar, job, replica, receiver, outcome, result } = await loseSession(t);
    await sidecar.restart();
    assert.equal(await outcome(), "held");
    await settle(t, sidecar, job, "completed");
    receiver.answer("a");
    await replica.says(/succeeded but was not recorded/);
    assert.equal(await result(), ",b!,c!");
  });

  test("a kill still cancels the effect", async (t) => {
    const { sidecar, job, receiver } = await loseSession(t);
    await sidecar.restart();
    assert.equal(receiver.cancelled.length, 0);
    await sidecar.cli("kill", job, "--reason", "test", "--no-wait");
    await eventually(() => receiver.cancelled.includes("a"));
  });

  test("an effect that another replica may repeat is cancelled", async (t) => {
    const { receiver } = await loseSession(t, "repeats");
    await eventually(() => receiver.cancelled.includes("a"));
  });

  test("a recreated cluster is served, while a run with the same id is still active", async (t) => {
    const { sidecar, replica, receiver, trigger, result } = await loseSession(t);
    rmSync(`${sidecar.directory}/data`, { recursive: true });
    await sidecar.restart();
    await trigger();
    assert.equal(await result(), "a!,b!,c!");
    receiver.answer("a");
    await replica.says(/succeeded but was not recorded/);
  });

  test("only a begin that no caller has received is freed", async (t) => {
    const sidecar = await startSidecar();
    t.after(() => sidecar.stop());
    const { connection } = connect(t, sidecar.operatorAddress);
    const session = await connection.session();
    const begin = (key: string) =>
      session.call("beginRecord", { key, ownerLoss: OwnerLossPolicy.UNKNOWN }, { startsWork: true });
    const stateOf = async (prefix: string) =>
      (await connection.unary(DedupService.method.listRecords, { prefix })).records[0]?.state;
    await begin("started");
    Reflect.get(session, "port").removeAllListeners("message"); // Loses the responses.
    const unanswered = Promise.allSettled([begin("started"), begin("unanswered")]);
    await eventually(() => stateOf("unanswered"));
    await Reflect.get(session, "thread").terminate();
    await unanswered;
    await connection.lateOutcomes.ended();
    await eventually(async () => (await stateOf("started")) !== RecordState.IN_PROGRESS);
    assert.deepEqual(
      [await stateOf("started"), await stateOf("unanswered")],
      [RecordState.UNKNOWN, RecordState.RETRYABLE],
    );
  });
});
