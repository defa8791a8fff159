/** Graceful stops, removals, outages and blocked loops of leaders, with a real sidecar. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { describe, test } from "node:test";
import { TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { OverviewService } from "../src/base/generated/tenure/v1/overview_pb.js";
import { Agent, type Lease, LeaseLost } from "../src/index.js";
import { causeOf, Elections, gate, obey } from "./support/elections.js";
import { KEEP_CONNECTIONS } from "./support/http.js";
import { eventually } from "./support/sidecar.js";

describe("leaders", { concurrency: 3 }, () => {
  const cluster = new Elections();

  for (const how of ["SIGTERM", "a transfer"]) {
    test(`${how} during a request repeats no message`, async (t) => {
      const received: ServerResponse[] = [];
      const server = createServer(KEEP_CONNECTIONS, (_, response) => received.push(response)).listen(0, "127.0.0.1");
      await once(server, "listening");
      t.after(() => server.close().closeAllConnections());
      const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
      const one = cluster.spawn(t, "poller.js", how, url);
      const first = await eventually(() => received[0]);
      const two = cluster.spawn(t, "poller.js", how, url);
      await cluster.standby(how);
      const stopped = how === "SIGTERM" ? one.child.kill(how) && one.closed : cluster.transfer(how);
      await one.says("idempotent calls");
      first.end();
      await Promise.all([stopped, two.says("leads with"), eventually(() => received[1])]);
      received[1]?.end();
      await eventually(() => received[2]);
      assert.deepEqual(
        received.map((each) => each.req.url),
        ["/0", "/1", "/2"],
      );
    });
  }

  for (const how of ["stop", "close", "removal"]) {
    test(`a ${how} starts nested keys and cleanup, but no new key`, async (t) => {
      const started: string[] = [];
      let rejection: unknown;
      const one = cluster.candidate(t, how, async (lease, agent) => {
        const send = agent.idempotent(
          async (text: string): Promise<void> => {
            started.push(`${text} ${lease.valid}`);
            if (text !== "outer") return;
            if (how === "stop") one.stop.abort();
            else if (how === "close") await agent.close();
            else agent.removeLeader(how);
            await send("nested");
          },
          { key: (text) => `${how}-${text}` },
        );
        await send("outer");
        rejection = await send("new").catch((error) => error);
        await send("cleanup");
      });
      assert.equal(await cluster.endOf(await one.term()), how === "removal" ? TermEnd.RELEASED : TermEnd.SHUTDOWN);
      assert.deepEqual(started, ["outer true", "nested true", "cleanup false"]);
      assert.ok(rejection instanceof LeaseLost);
    });
  }

  test("a key that is granted after a loss is freed without starting", async (t) => {
    const { opened, open } = gate();
    const options = { key: () => "contended", payload: () => null, wait: "1m", onOwnerLoss: "retry" } as const;
    const started: string[] = [];
    const { agent } = cluster.candidate(t, "contender");
    const fail = () => opened.then(() => Promise.reject(new Error("no")));
    const other = assert.rejects(agent.idempotent(() => started.push("other") && fail(), options)());
    await eventually(() => started.length);
    let call: Promise<unknown> | undefined;
    const one = cluster.candidate(t, "late", (_, own) => {
      call ??= own.idempotent(() => started.push("leader"), options)();
      return call;
    });
    const lease = await one.term();
    await cluster.release(lease);
    await eventually(() => !lease.valid);
    open();
    await Promise.all([other, assert.rejects(async () => call, LeaseLost)]);
    await agent.idempotent(() => started.push("next"), options)();
    assert.deepEqual(started, ["other", "next"]);
  });

  test("a removed standby leaves the queue, and its agent keeps serving", async (t) => {
    await cluster.candidate(t, "queue").term();
    const { agent } = cluster.candidate(t, "queue");
    await cluster.standby("queue");
    agent.removeLeader("queue");
    await eventually(async () => !(await cluster.show("queue"))?.waiterCount);
    assert.throws(() => agent.removeLeader("queue"), /no leader "queue". Its leaders are: none/);
    agent.leader("queue", obey);
    await cluster.standby("queue");
  });

  test("a name that is added again waits for its old function", async (t) => {
    const one = cluster.candidate(t, "again");
    const lease = await one.term();
    const terms: Lease[] = [];
    await lease.release(); // Now the cluster alone would not prevent an overlap.
    for (let round = 0; round < 20; round++) {
      one.agent.removeLeader("again");
      one.agent.removeLeader("again");
      one.agent.leader("again", (next) => terms.push(next) && obey(next));
    }
    const other = cluster.candidate(t, "again", obey);
    await other.term();
    await other.agent.close();
    assert.equal(terms.length, 0);
    one.finish();
    const next = await eventually(() => terms[0]);
    one.agent.removeLeader("again");
    assert.equal(causeOf(next), "removed");
  });

  test("a leader can be removed before the agent serves", () => {
    const agent = new Agent("tests");
    for (const name of ["a", "b"]) agent.leader(name, obey);
    agent.removeLeader("a");
    assert.throws(() => agent.removeLeader("a"), /Its leaders are: "b"/);
    agent.leader("a", obey);
  });

  test("each election's own timeout decides whether a blocked loop pages", async (t) => {
    await cluster.candidate(t, "3h").term();
    const leaving = cluster.candidate(t, "4h", obey);
    await leaving.term();
    const patient = cluster.spawn(t, "rounds.js", "1h", "3h", "4h");
    const mixed = cluster.spawn(t, "rounds.js", "2h", "4s", "9s", "none");
    await Promise.all([patient.says("leads with"), cluster.standby("4h")]);
    for (const name of ["2h", "4s", "9s", "none"]) await mixed.says(`"${name}" leads with`);
    const sessionId = await cluster.standby("3h");
    for (const { child } of [patient, mixed]) child.kill("SIGUSR2");
    await patient.says("blocking");
    await leaving.agent.close();
    for (const name of ["4s", "9s", "none"])
      await eventually(async () => (await cluster.show(name))?.election?.alerting);
    await eventually(async () => !(await cluster.show("3h"))?.waiterCount);
    assert.notEqual((await cluster.show("4h"))?.election?.terms[0]?.end, TermEnd.NOT_STARTED);
    const { sickReplicas, troubledElections } = await cluster.admin.unary(OverviewService.method.getOverview, {});
    assert.deepEqual(
      troubledElections.filter((each) => /^\dh$/.test(each.name)),
      [],
    );
    assert.deepEqual(
      sickReplicas.filter((each) => each.replica?.sessionId === sessionId),
      [],
    );
  });
});

describe("an outage", () => {
  const cluster = new Elections();

  test("a term that is lost with its session has expired", async (t) => {
    const one = cluster.candidate(t, "outage", obey, { ttl: "6s" });
    const lease = await one.term();
    const guard = await one.agent.guard();
    await cluster.sidecar.kill();
    await eventually(() => !guard.valid);
    await assert.rejects(lease.checkpoint(1), LeaseLost);
    await cluster.sidecar.restart();
    assert.equal(await cluster.endOf(lease), TermEnd.SESSION_EXPIRED);
  });

  test("so has a term that stopped just before the sidecar answered", async (t) => {
    const lease = await cluster.candidate(t, "freeze", obey, { ttl: "8s" }).term();
    cluster.sidecar.signal("SIGSTOP");
    await eventually(() => !lease.valid).finally(() => cluster.sidecar.signal("SIGCONT"));
    assert.equal(await cluster.endOf(lease), TermEnd.SESSION_EXPIRED);
  });
});
