/** An election's checkpoint, with a real sidecar. */

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { LeaseLost } from "../src/index.js";
import { Elections, obey } from "./support/elections.js";
import { eventually } from "./support/sidecar.js";

describe("checkpoints", () => {
  const cluster = new Elections();

  test("each kind of state reaches the next term", async (t) => {
    const one = cluster.candidate(t, "kinds", obey);
    assert.equal((await one.term()).lastCheckpoint, undefined);
    for (const [index, state] of [0, "", "7", { at: [1] }, undefined, Buffer.alloc(16_384, 255)].entries()) {
      const lease = await one.term(index);
      await lease.checkpoint(state);
      await assert.rejects(lease.checkpoint("x".repeat(16_385)), { reason: "TOO_LARGE" });
      await cluster.release(lease);
      await assert.rejects(lease.checkpoint("stale"), LeaseLost);
      assert.deepEqual([lease.lastCheckpoint, (await one.term(index + 1)).lastCheckpoint], [state, state]);
    }
  });

  test("the last of concurrent writes wins, also across a reattach", async (t) => {
    const one = cluster.candidate(t, "reattach", obey);
    const lease = await one.term();
    const two = cluster.candidate(t, "reattach");
    await cluster.standby("reattach");
    const writes = Array.from({ length: 200 }, (_, offset) => lease.checkpoint(offset));
    await writes[0];
    await Promise.all([cluster.sidecar.restart(), ...writes, lease.checkpoint("last")]);
    await one.agent.close();
    assert.deepEqual([lease.lastCheckpoint, (await two.term()).lastCheckpoint], ["last", "last"]);
  });

  for (const how of ["close", "transfer", "removal"]) {
    test(`the cleanup after a ${how} can write, even without await`, async (t) => {
      const one = cluster.candidate(t, how, (lease) => obey(lease).finally(() => void lease.checkpoint("cleaned")));
      await one.term();
      const two = cluster.candidate(t, how);
      if (how === "close") await one.agent.close();
      else if (how === "transfer") await cluster.transfer(how);
      else one.agent.removeLeader(how);
      assert.equal((await two.term()).lastCheckpoint, "cleaned");
    });
  }

  for (const job of ["killed", ""]) {
    test(`a pause of the ${job ? "name" : "tenant"} allows writes, and a kill does not`, async (t) => {
      const lease = await cluster.candidate(t, "killed").term();
      const resume = await cluster.setSwitch("PAUSE", job);
      await lease.checkpoint("paused");
      await resume();
      t.after(await cluster.setSwitch("KILL", job));
      await eventually(() => !lease.valid);
      await assert.rejects(lease.checkpoint("killed"), LeaseLost);
      assert.equal(lease.lastCheckpoint, "paused");
    });
  }

  test("a plain lease has none", async (t) => {
    await using lease = await cluster.candidate(t, "other").agent.lease("plain");
    assert.throws(() => lease.lastCheckpoint, { reason: "ELECTION_NOT_FOUND", message: /Retire unused elections/ });
    await assert.rejects(lease.checkpoint(1), { reason: "ELECTION_NOT_FOUND" });
    assert.ok(lease.valid);
  });
});
