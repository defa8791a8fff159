/** What an operator reads about hand-backs and the ends of terms, and the warning about needless heartbeats. */

import assert from "node:assert/strict";
import { type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { Agent, type AgentOptions, type Lease } from "../src/index.js";
import { runLeader } from "../src/integrations/testing/index.js";
import { PATIENT } from "./support/connections.js";
import { Elections, obey } from "./support/elections.js";
import { eventually } from "./support/sidecar.js";

const elections = new Elections();

function replica(t: TestContext, options: AgentOptions = {}) {
  const lines: string[] = [];
  const logger = { info() {}, warn: (line: string) => void lines.push(line), error() {} };
  const agent = new Agent("tests", { address: elections.sidecar.address, ...PATIENT, logger, ...options });
  t.after(() => agent.close());
  return { agent, logger, warnings: () => lines.filter((line) => line.includes("heartbeat() does nothing")) };
}

test("explain tells an outage from a shutdown", async (t) => {
  const { sidecar } = elections;
  const { agent } = replica(t, { timeout: "3s" });
  const stop = new AbortController();
  agent.job("order", async (run) => {
    if (run.attempt === 1) {
      sidecar.signal("SIGSTOP");
      await agent.triggerJob("other").finally(() => sidecar.signal("SIGCONT"));
    }
    stop.abort();
    await sleep(3_600_000, undefined, { signal: run.signal });
  });
  await agent.applyJob("order", { owner: "team", runbookUrl: "https://wiki.example" });
  await agent.triggerJob("order");
  await agent.run({ handleSignals: false, signal: stop.signal, finishTimeout: 0 });
  const text = await sidecar.cli("explain", "order");
  assert.match(text, /Attempt 1.*Handed back \(not counted\): Indefinite/);
  assert.match(text, /\nerror +its agent was stopping.*Attempt 2[^\n]*Handed back/s);
});

test("a replaced function does not report a shutdown", async (t) => {
  const { agent, stop, term } = elections.candidate(t, "reloaded", obey);
  const first = await term();
  const terms: Lease[] = [];
  agent.leader("reloaded", (lease) => terms.push(lease) && obey(lease));
  assert.equal(await elections.endOf(first), TermEnd.RELEASED);
  const second = await eventually(() => terms[0]);
  stop.abort();
  assert.equal(await elections.endOf(second), TermEnd.SHUTDOWN);
});

for (const [family, heartbeatTimeout, beats, count] of [
  ["needless", undefined, 2, 1],
  ["silent", undefined, 0, 0],
  ["watched", "10m", 2, 0],
] as const) {
  test(`a ${family} family logs ${count} warnings about heartbeats`, async (t) => {
    const { agent, warnings } = replica(t);
    let leading = 0;
    for (const number of [1, 2, 3]) {
      agent.leader(`${family}:${number}`, { heartbeatTimeout }, async (lease) => {
        for (let beat = 0; beat < beats; beat++) lease.heartbeat();
        leading++;
        // A shutdown turns the timeout off, which is no reason to warn.
        await obey(lease).finally(() => beats && lease.heartbeat());
      });
    }
    void agent.run({ handleSignals: false });
    await eventually(() => leading === 3);
    await agent.close();
    assert.equal(warnings().length, count);
  });
}

test("a plain lease and runLeader warn too", async (t) => {
  const plain = replica(t);
  await using lease = await plain.agent.lease("plain");
  lease.heartbeat();
  const { logger, warnings } = replica(t);
  await runLeader((held) => held.heartbeat(), { logger });
  assert.match(plain.warnings().join(), /"plain" has no heartbeatTimeout.*agent\.leader/);
  assert.equal(warnings().length, 1);
});
