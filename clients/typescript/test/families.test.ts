/** Hundreds of leaders in one agent, and the retirement of elections, with real sidecars. */

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { mkdtempSync, rmSync } from "node:fs";
import os, { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, type TestContext, test } from "node:test";
import { MessagePort } from "node:worker_threads";
import { TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { SessionService } from "../src/base/generated/tenure/v1/session_pb.js";
import { TermStreaks } from "../src/election/term-streaks.js";
import { Agent, type AgentOptions, InvalidArgument, type LeaderOptions, type Lease } from "../src/index.js";
import { SidecarConnection } from "../src/session/connection/connection.js";
import type { ToThread } from "../src/session/connection/messages.js";
import { ThreadSession } from "../src/session/connection/session.js";
import { PATIENT } from "./support/connections.js";
import { causeOf, Elections, gate, obey } from "./support/elections.js";
import { eventually, freePort, startSidecar, TENURE } from "./support/sidecar.js";

const SIZE = 300;
const untilStopped = ({ signal }: Lease) => once(signal, "abort");
const block = (ms: number) => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

interface Family {
  size?: number;
  separator?: string;
  fn?: (lease: Lease) => unknown;
  leader?: LeaderOptions;
  agent?: AgentOptions;
  handleSignals?: boolean;
}

/** Starts a replica that campaigns for `FAMILY:0` and so on. */
function replica(t: TestContext, address: string, family: string, options: Family = {}) {
  const { size = SIZE, separator = ":", fn = untilStopped, handleSignals = false } = options;
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent("tests", { address, ...PATIENT, logger, ...options.agent });
  const terms: Lease[] = [];
  for (let n = 0; n < size; n++) {
    agent.leader(`${family}${separator}${n}`, options.leader ?? {}, (lease) => terms.push(lease) && fn(lease));
  }
  const stop = new AbortController();
  const running = agent.run({ handleSignals, signal: stop.signal });
  t.after(() => agent.close());
  const countLines = (text: string) => lines.filter((line) => line.includes(text)).length;
  return { agent, terms, stop, running, countLines, leads: (count = size) => eventually(() => terms.length >= count) };
}

/** Returns the batches of messages that the main thread sends to sessions' threads from now on. */
function recordMessages(t: TestContext): () => ToThread[][] {
  const { mock } = t.mock.method(MessagePort.prototype, "postMessage");
  return () => mock.calls.map((each) => each.arguments[0]);
}

async function allWait(cluster: Elections, family: string, separator = ":"): Promise<void> {
  for (let n = 0; n < SIZE; n++) await cluster.standby(`${family}${separator}${n}`);
}

async function closeSessionOf(cluster: Elections, name: string): Promise<void> {
  const sessionId = (await cluster.show(name))?.holders[0]?.sessionId;
  await cluster.admin.unary(SessionService.method.closeSession, { sessionId });
}

/** Stops the client's clock in this thread, so that a slow machine cannot reach a shutdown's deadline. */
function freezeClock(t: TestContext) {
  let time = process.hrtime.bigint();
  const { mock } = t.mock.method(process.hrtime, "bigint", () => time);
  t.mock.method(os, "uptime", () => 0); // Otherwise the clock would take the time for a suspension.
  return { advance: (ms: number) => (time += BigInt(ms * 1e6 + 1e6)), restore: () => mock.restore() };
}

describe("a family", () => {
  const cluster = new Elections();
  const start = (t: TestContext, family: string, options?: Family) =>
    replica(t, cluster.sidecar.address, family, options);

  test("campaigns in a random order, and logs ten lines of each kind", async (t) => {
    const one = start(t, "random");
    await one.leads();
    const firstThird = one.terms.slice(0, SIZE / 3).map(({ name }) => Number(name.split(":")[1]));
    assert.ok(firstThird.filter((n) => n >= SIZE / 2).length > SIZE / 15);
    await one.agent.close();
    assert.deepEqual(["waits for", "leads with", "steps down", "omitted"].map(one.countLines), [10, 10, 10, 3]);
  });

  test("an event reaches only the leader that it concerns", async (t) => {
    const { subscribe } = ThreadSession.prototype;
    const notified: (string | undefined)[] = [];
    let signal: AbortSignal | undefined;
    t.mock.method(ThreadSession.prototype, "subscribe", function (this: ThreadSession, ...args) {
      const [listener, name] = args as Parameters<typeof subscribe>;
      signal = this.signal;
      return subscribe.call(this, (event) => notified.push(name) && listener(event), name);
    } as typeof subscribe);
    const one = start(t, "quiet");
    await one.leads();
    assert.ok(getEventListeners(signal ?? assert.fail(), "abort").length < 10);

    notified.length = 0;
    const messages = recordMessages(t);
    const resume = await cluster.setSwitch("KILL", "quiet:7");
    await eventually(() => one.terms.some(causeOf));
    await resume();
    await one.leads(SIZE + 1);
    assert.deepEqual(new Set(notified), new Set([undefined, "quiet:7"]));
    const watched = messages()
      .flat()
      .flatMap((each) => (each.type === "watch" ? each.name : []));
    assert.deepEqual(new Set(watched), new Set(["quiet:7"]));
  });

  test("all terms share one check of the session, and each notices its own missed heartbeat", async (t) => {
    const one = start(t, "resting", { leader: { heartbeatTimeout: "1h" } });
    await one.leads();
    const { mock } = t.mock.method(ThreadSession.prototype, "remainingMs");
    await eventually(() => mock.callCount());
    assert.ok(mock.callCount() < SIZE / 10);
    const hasty = start(t, "hasty", { leader: { heartbeatTimeout: "100ms" } });
    await eventually(() => new Set(hasty.terms.filter(causeOf).map(({ name }) => name)).size === SIZE);
    assert.deepEqual(new Set(hasty.terms.flatMap((each) => causeOf(each) ?? [])), new Set(["stalled"]));
  });

  test("a failover's terms start in turns, and none is blamed for its wait", async (t) => {
    const old = start(t, "failover");
    await old.leads();
    let inOneIteration = 0;
    let most = 0;
    // Together, the starts take longer than the TTL.
    const fn = (lease: Lease) => {
      if (!inOneIteration++) setImmediate(() => (inOneIteration = 0));
      most = Math.max(most, inOneIteration);
      block(30);
      return untilStopped(lease);
    };
    const next = start(t, "failover", { fn, agent: { ttl: "6s" } });
    await allWait(cluster, "failover");
    await closeSessionOf(cluster, "failover:0");
    old.stop.abort();
    await next.leads();
    assert.ok(most <= 10, `${most} terms started in one iteration`);
    assert.deepEqual([next.countLines("could not start"), next.terms.filter(causeOf)], [0, []]);
  });

  test("a paused standby withdraws all its waits together, and reads no lease", async (t) => {
    await start(t, "standby").leads();
    const standby = start(t, "standby");
    await allWait(cluster, "standby");
    const messages = recordMessages(t);
    const resume = await cluster.setSwitch("PAUSE");
    t.after(resume);
    for (let n = 0; n < SIZE; n++) await eventually(async () => !(await cluster.show(`standby:${n}`))?.waiterCount);
    await standby.agent.close();
    const count = (type: string) =>
      messages().flatMap((batch) => batch.filter((each) => each.type === type).length || []);
    assert.deepEqual([count("abandon"), count("call")], [[SIZE], []]);
    assert.equal(standby.countLines("switched off"), 10);
  });

  test("a shutdown's waves do not wait for cleanup", async (t) => {
    const cleanup = gate();
    const one = start(t, "slow", { fn: (lease) => untilStopped(lease).then(() => cleanup.opened) });
    await one.leads();
    freezeClock(t);
    one.stop.abort();
    await eventually(() => one.terms.every(causeOf)).finally(cleanup.open);
    await one.running;
    for (const lease of one.terms) assert.equal(await cluster.endOf(lease), TermEnd.SHUTDOWN);
  });

  for (const [event, cause] of [
    ["their releases", "closing"],
    ["the deadline", "closing"],
    ["a second signal", "closing"],
    ["a kill", "killed"],
    ["a lost session", "session_ended"],
  ]) {
    test(`the terms behind a shutdown's first wave lead until ${event}`, async (t) => {
      const releases = gate();
      t.after(releases.open);
      const { call } = ThreadSession.prototype;
      t.mock.method(ThreadSession.prototype, "call", async function (this: ThreadSession, ...args) {
        if (args[0] === "releaseLease") await releases.opened;
        return call.apply(this, args);
      } as typeof call);
      const one = start(t, `${event}`, { handleSignals: true });
      const terminate = process.listeners("SIGTERM").at(-1) ?? assert.fail();
      await one.leads();
      const clock = freezeClock(t);
      terminate("SIGTERM");
      await eventually(() => one.terms.some(causeOf));
      const polls = t.mock.getter(SidecarConnection.prototype, "problem");
      await eventually(() => polls.mock.callCount() > 20);
      const leading = one.terms.filter((each) => each.valid);
      assert.equal(leading.length, SIZE - 64);

      if (event === "their releases") releases.open();
      if (event === "the deadline") clock.advance(10_000);
      if (event === "a kill") t.after(await cluster.setSwitch("KILL"));
      if (event === "a lost session") await closeSessionOf(cluster, `${leading[0]?.name}`);
      await eventually(() => {
        if (event === "a second signal") terminate("SIGTERM");
        return leading.every(causeOf);
      });
      assert.deepEqual(new Set(leading.map(causeOf)), new Set([cause]));
      clock.restore();
    });
  }

  test("no term changes when the sidecar restarts", async (t) => {
    const separator = "-"; // After 30 s, the cluster would spread a real family.
    const one = start(t, "restart", { separator });
    await one.leads();
    const two = start(t, "restart", { separator });
    await allWait(cluster, "restart", separator);
    await cluster.sidecar.restart();
    await Promise.all(one.terms.map((lease) => lease.checkpoint(lease.name)));
    assert.deepEqual([one.terms.length, one.terms.filter(causeOf), two.terms], [SIZE, [], []]);
    one.stop.abort();
    await two.leads();
    assert.ok(two.terms.every((lease) => lease.lastCheckpoint === lease.name));
  });

  test("the last replica to remove a leader retires its election", async (t) => {
    const name = "retired:0";
    const one = start(t, "retired", { size: 1, fn: (lease) => obey(lease).finally(() => lease.checkpoint(7)) });
    await one.leads();
    const two = start(t, "retired", { size: 1 });
    await cluster.standby(name);
    const unary = t.mock.method(SidecarConnection.prototype, "unary");
    assert.deepEqual([await one.agent.retireElection(name), unary.mock.callCount()], [false, 0]);
    two.agent.removeLeader(name);
    assert.equal(await two.agent.retireElection(name), false);
    one.agent.removeLeader(name);
    assert.equal(await one.agent.retireElection(name, { actor: "ann", reason: "the customer left" }), true);
    assert.equal((await cluster.show(name))?.election, undefined);
    assert.equal(await two.agent.retireElection(name), true);
    const lease = await cluster.candidate(t, name).term();
    assert.equal(lease.lastCheckpoint, undefined);
  });

  test("an election is not retired while its function runs, or after it was added again", async (t) => {
    const { agent, term } = cluster.candidate(t, "kept");
    await term();
    agent.removeLeader("kept");
    assert.equal(await agent.retireElection("kept", { timeout: 50 }), false);
    const signal = AbortSignal.abort(new Error("left"));
    await assert.rejects(agent.retireElection("kept", { signal }), /left/);
    const retired = agent.retireElection("kept", { timeout: "1h" });
    agent.leader("kept", obey);
    assert.equal(await retired, false);
    await assert.rejects(agent.retireElection("kept:*"), InvalidArgument);
    await assert.rejects(agent.retireElection("other", { timeout: "soon" }), InvalidArgument);
  });
});

test("a family changes hands behind a relay", async (t) => {
  const certs = mkdtempSync(join(tmpdir(), "tenure-"));
  t.after(() => rmSync(certs, { recursive: true }));
  execFileSync(TENURE, ["certs", "n1=127.0.0.1", "--cluster", "tests", "--agent", "billing", "--out", certs]);
  const [ca, address] = [join(certs, "ca.pem"), `127.0.0.1:${await freePort()}`];
  const server = { grpc_tls_cert: join(certs, "n1.pem"), grpc_tls_key: join(certs, "n1.key") };
  const voter = await startSidecar({ grpc_listen: address, grpc_tls_client_ca: ca, ...server });
  const client = { join_tls_cert: join(certs, "billing.pem"), join_tls_key: join(certs, "billing.key") };
  const relay = await startSidecar({ node_id: "relay", join: address, join_tls_ca: ca, ...client });
  const one = replica(t, relay.address, "relayed", { size: 1_100 });
  await one.leads();
  const [two, three] = [1, 2].map(() => replica(t, relay.address, "relayed", { size: 1_100 }));
  t.after(() => relay.stop().then(voter.stop));
  await eventually(async () => (await one.agent.getLease("relayed:0")).waiters.length === 2);
  await three?.agent.close();
  await one.agent.close();
  await two?.leads();
  two?.agent.removeLeader("relayed:0");
  assert.equal(await two?.agent.retireElection("relayed:0"), true);
});

test("rejected campaigns log ten warnings, and succeed once there is capacity", async (t) => {
  const sidecar = await startSidecar({ limits_waiters_max: 1 });
  const one = replica(t, sidecar.address, "full", { size: 50 });
  await one.leads();
  const addRejection = t.mock.method(TermStreaks.prototype, "addRejection");
  const two = replica(t, sidecar.address, "full", { size: 50 });
  t.after(sidecar.stop);
  await eventually(() => addRejection.mock.callCount() >= 100);
  assert.equal(two.countLines("cannot campaign"), 10);
  await one.agent.close();
  await two.leads();
});
