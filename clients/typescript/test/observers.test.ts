/** Followers that ask who holds a lease, at a real sidecar. */

import assert from "node:assert/strict";
import { hostname } from "node:os";
import { after, before, type TestContext, test } from "node:test";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import { Agent, AgentClosed, type AgentOptions, InvalidArgument, Unavailable } from "../src/index.js";
import { connect, PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;

before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

function follower(t: TestContext, options: AgentOptions = {}): Agent {
  const agent = new Agent("follower", { address: sidecar.address, ...PATIENT, ...options });
  t.after(() => agent.close());
  return agent;
}

test("an observer sees grants, metadata and releases, across a restart", async (t) => {
  const name = "poller";
  const agent = follower(t);
  const states = agent.observe(name);
  assert.deepEqual((await states.next()).value, { name, holders: [], waiters: [] });
  const session = await connect(t, sidecar.address).connection.session();
  for (const metadata of ["one", "two"]) {
    const { token } = await session.call("acquireLease", { name, metadata });
    const holder = { sessionId: session.id, agent: "tests", host: hostname(), pid: process.pid, token, metadata };
    assert.deepEqual((await states.next()).value?.holders, [holder]);
    assert.deepEqual((await agent.getLease(name)).holders, [holder]);
  }
  const token = (await agent.getLease(name)).holders[0]?.token;
  const next = states.next();
  await sidecar.restart();
  await session.call("releaseLease", { name, token });
  assert.deepEqual((await next).value?.holders, []);
});

test("a change ends the wait for the next read", async (t) => {
  const { connection } = connect(t, sidecar.address);
  const request = { name: "prompt" };
  await connection.unary(LeaseService.method.getLease, request);
  const counts: unknown[] = [];
  const waiting = connection.calls.waitForMessage(
    LeaseService.method.observeLease,
    request,
    ({ lease }) => counts.push(lease?.holderCount) === 2,
    { timeoutMs: Infinity },
  );
  await eventually(() => counts.length);
  await (await connection.session()).call("acquireLease", request);
  await waiting;
  assert.deepEqual(counts, [0, 1]);
});

test("an observer ends with its signal, its agent or bad input", async (t) => {
  const agent = follower(t);
  await assert.rejects(agent.observe("").next(), InvalidArgument);
  await assert.rejects(agent.observe("", { onOutage: "retry" }).next(), InvalidArgument);
  await assert.rejects(agent.observe("a", { onOutage: "wait" as never }).next(), InvalidArgument);
  await assert.rejects(agent.getLease(7 as never), InvalidArgument);
  const stop = new AbortController();
  const stopped = agent.observe("a", { signal: stop.signal });
  const closed = agent.observe("a");
  await Promise.all([stopped.next(), closed.next()]);
  await Promise.all([assert.rejects(stopped.next(), { name: "AbortError" }), stop.abort()]);
  await Promise.all([assert.rejects(closed.next(), AgentClosed), agent.close()]);
});

test("an observer at a silent sidecar throws", async (t) => {
  const states = follower(t, { timeout: "3s" }).observe("silent");
  await states.next();
  sidecar.signal("SIGSTOP");
  t.after(() => sidecar.signal("SIGCONT"));
  await assert.rejects(states.next(), Unavailable);
});

test("a retrying observer logs an outage once, and still ends with its signal or agent", async (t) => {
  const lines: string[] = [];
  const count = (text: string) => lines.filter((line) => line.includes(text)).length;
  const options = { timeout: "500ms", logger: { ...console, warn: (line: string) => lines.push(line) } } as const;
  const agent = follower(t, options);
  const closing = follower(t, options);
  await (await connect(t, sidecar.address).connection.session()).call("acquireLease", { name: "kept" });
  sidecar.signal("SIGSTOP");
  t.after(() => sidecar.signal("SIGCONT"));
  const stop = new AbortController();
  const kept = agent.observe("kept", { onOutage: "retry" }).next();
  const stopped = agent.observe("a", { onOutage: "retry", signal: stop.signal }).next();
  const closed = closing.observe("b", { onOutage: "retry" }).next();
  for (let round = 0; round < 4; round++) await assert.rejects(agent.observe("c").next(), Unavailable);
  assert.equal(count('stopped observing lease "c"'), 4);
  await Promise.all([assert.rejects(stopped, { name: "AbortError" }), stop.abort()]);
  await Promise.all([assert.rejects(closed, AgentClosed), closing.close()]);
  sidecar.signal("SIGCONT");
  assert.equal((await kept).value?.holders.length, 1);
  assert.deepEqual([count('cannot observe lease "kept"'), count('observing lease "kept" again')], [1, 1]);
});
