/** Leaders, and waits for a lease, through the lifecycle of an agent and of a real sidecar. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { connect, createServer, type Socket } from "node:net";
import { join } from "node:path";
import { after, before, describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import { SwitchMode, SwitchScope, SwitchService } from "../src/base/generated/tenure/v1/switch_pb.js";
import { Agent, AgentClosed, type AgentOptions, InvalidArgument, type Lease, LeaseHeld } from "../src/index.js";
import { createConnection } from "../src/session/connection/connection.js";
import type { Connection } from "../src/session/connection/types.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./support/sidecar.js";

const AUDIT = { actor: "ann", reason: "a test" };
let sidecar: Sidecar;
let admin: Connection;

before(async () => {
  sidecar = await startSidecar();
  admin = createConnection("tests", { address: sidecar.operatorAddress, ...PATIENT }, console);
});
after(async () => {
  await admin.close();
  await sidecar.stop();
});

const obey = ({ signal }: Lease) => sleep(3_600_000, undefined, { signal });
const causeOf = (lease: Lease) => lease.signal.reason?.facts.cause;
const show = async (name: string) => (await admin.unary(LeaseService.method.getLease, { name })).lease;
const release = ({ name, token }: Lease) => admin.unary(LeaseService.method.releaseLease, { name, token, ...AUDIT });

function reaches(name: string, holders: number, waiters: number) {
  return eventually(async () => {
    const lease = await show(name);
    return lease?.holderCount === holders && lease.waiterCount === waiters && lease;
  });
}

/** Returns the function that clears the switch. */
async function setSwitch(mode: SwitchMode, scope: SwitchScope, name: string) {
  // The connection would fill in its tenant.
  if (scope === SwitchScope.FLEET) {
    await sidecar.cli(SwitchMode[mode].toLowerCase(), "--fleet", "--reason", "a test");
    return () => sidecar.cli("resume", "--fleet", "--reason", "a test");
  }
  const job = scope === SwitchScope.JOB ? name : "";
  const set = await admin.unary(SwitchService.method.setSwitch, { scope, job, mode, ...AUDIT });
  return () => admin.unary(SwitchService.method.clearSwitch, { switchId: set.switch?.switchId, ...AUDIT });
}

function replica(t: TestContext, options: AgentOptions = {}) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent("tests", { address: sidecar.address, ...PATIENT, logger, ...options });
  t.after(() => agent.close());
  return { agent, lines, says: (text: string) => eventually(() => lines.some((line) => line.includes(text))) };
}

function candidate(t: TestContext, name: string, fn: (lease: Lease) => unknown = obey, options: AgentOptions = {}) {
  const own = replica(t, options);
  const terms: Lease[] = [];
  own.agent.leader(name, (lease) => {
    terms.push(lease);
    return fn(lease);
  });
  const stop = new AbortController();
  const running = own.agent.run({ handleSignals: false, signal: stop.signal });
  return { ...own, terms, stop, running, term: (index: number) => eventually(() => terms[index]) };
}

test("a leader is listed with its pid, unless its own labels take that place", async (t) => {
  const full = Object.fromEntries([..."abcdefghijklmnop"].map((key) => [key, ""]));
  for (const [pid, labels] of [
    [process.pid, {}],
    [7, { pid: "7" }],
    [0, full],
  ] as const) {
    await candidate(t, `pid-${pid}`, obey, { labels }).term(0);
    assert.equal((await show(`pid-${pid}`))?.holders[0]?.pid, pid);
  }
});

test("a standby reports each change once", async (t) => {
  await candidate(t, "reports").term(0);
  const { lines } = candidate(t, "reports");
  const states = () => lines.flatMap((line) => line.match(/waits|switched off/) ?? []);
  await reaches("reports", 1, 1);
  const clear = await setSwitch(SwitchMode.PAUSE, SwitchScope.JOB, "reports");
  await reaches("reports", 1, 0);
  await clear();
  await reaches("reports", 1, 1);
  assert.deepEqual(states(), ["waits", "switched off", "waits"]);
});

function startProcess(t: TestContext, name: string, manner = "obeys") {
  const child = spawn(process.execPath, [join(__dirname, "support/candidate.js"), sidecar.address, name, manner]);
  tieToThisProcess(child);
  const closed = once(child, "close");
  t.after(() => child.kill("SIGKILL") && closed);
  let output = "";
  child.stdout.on("data", (data) => {
    output += data;
  });
  return {
    says: (text: string) => eventually(() => output.includes(text)),
    async terminate(): Promise<number> {
      child.kill("SIGTERM");
      return (await closed)[0];
    },
  };
}

describe("leaders", { concurrency: 4 }, () => {
  test("SIGTERM takes a standby out of the queue, and passes a leader's lease on", async (t) => {
    const leader = startProcess(t, "term");
    await leader.says("leads with");
    const standby = startProcess(t, "term");
    await reaches("term", 1, 1);
    assert.equal(await standby.terminate(), 0);
    assert.equal((await show("term"))?.waiterCount, 0);
    assert.equal(await leader.terminate(), 0);
    assert.equal((await show("term"))?.holderCount, 0);
  });

  test("a function that ignores SIGTERM ends with its process", async (t) => {
    const leader = startProcess(t, "deaf", "ignores");
    await leader.says("leads with");
    assert.equal(await leader.terminate(), 143);
    await leader.says("has not stopped (closing)");
    await reaches("deaf", 0, 0);
  });

  test("a function that ignores its signal keeps the lease, and never runs twice", async (t) => {
    const gate = new EventEmitter();
    const one = candidate(t, "stuck", (lease) => (one.terms.length > 1 ? obey(lease) : once(gate, "open")));
    await one.term(0);
    const resume = await setSwitch(SwitchMode.KILL, SwitchScope.JOB, "stuck");
    await eventually(() => one.terms[0]?.signal.aborted);
    await resume();
    await one.says("has not stopped (killed)");
    await assert.rejects(replica(t).agent.lease("stuck"), LeaseHeld);
    assert.equal(one.terms.length, 1);
    gate.emit("open");
    await one.term(1);
  });

  test("a function that throws or returns steps down, and campaigns again", async (t) => {
    const one = candidate(t, "brief", () => assert.notEqual(one.terms.length, 1, "no database"));
    assert.ok((await one.term(2)).token > (await one.term(1)).token);
    assert.equal(one.lines.filter((line) => /has failed.*no database/.test(line)).length, 1);
    await candidate(t, "brief").term(0);
  });

  test("after an operator's release, leader and standby change places", async (t) => {
    const one = candidate(t, "swap");
    const first = await one.term(0);
    const two = candidate(t, "swap");
    await reaches("swap", 1, 1);
    await release(first);
    assert.ok((await two.term(0)).token > first.token);
    await reaches("swap", 1, 1);
    assert.equal(first.valid, false);
    assert.doesNotMatch(one.lines.join(), /failed|serving/);
  });

  test("a leader uses no slot, and steps down while a run still finishes", async (t) => {
    const gate = new EventEmitter();
    const one = candidate(t, "busy");
    await one.term(0);
    one.agent.job("long", { owner: "a", runbookUrl: "https://wiki.example" }, async () => {
      await once(gate, "open");
      await (await one.agent.lease("last", { wait: "1m" })).release();
      one.lines.push("the run had its lease");
    });
    await one.says("serving");
    await one.agent.triggerJob("long");
    await eventually(() => gate.listenerCount("open"));
    one.stop.abort();
    await reaches("busy", 0, 0);
    gate.emit("open");
    await one.says("the run had its lease");
    await one.running;
  });

  test("a new function replaces the old one, and can close its agent", async (t) => {
    const one = candidate(t, "reload");
    await one.term(0);
    one.agent.leader("reload", () => one.agent.close());
    await one.running;
    assert.doesNotMatch(one.lines.join(), /has not stopped/);
  });

  test("a lease in use with another capacity delays the campaign", async (t) => {
    const shared = await replica(t).agent.lease("pool", { capacity: 2 });
    const one = candidate(t, "pool");
    await one.says("capacity 2");
    await shared.release();
    await one.term(0);
  });

  test("the kill of a job stops the leader of that name", async (t) => {
    const one = candidate(t, "both");
    await one.agent.applyJob("both", { owner: "a", runbookUrl: "https://wiki.example" });
    const lease = await one.term(0);
    const resume = await setSwitch(SwitchMode.KILL, SwitchScope.JOB, "both");
    await reaches("both", 0, 0);
    assert.equal(causeOf(lease), "killed");
    await resume();
    await one.term(1);
  });

  test("bad input is rejected", async (t) => {
    const { agent } = replica(t);
    for (const name of ["", " a", "a/b", "a*", "a\u202eb", "a\nb", "\u00fc".repeat(65), 7, undefined, obey]) {
      assert.throws(() => agent.leader(name as string, obey), InvalidArgument);
    }
    for (const fn of [undefined, {}, async function* () {}]) {
      assert.throws(() => agent.leader("a", fn as never), InvalidArgument);
    }
    for (const options of [
      ...[0, -1, "soon", Infinity, null].map((heartbeatTimeout) => ({ heartbeatTimeout })),
      ...["wiki", "ftp://wiki.example", "https:///a", "https://wiki.example/a b"].map((runbookUrl) => ({ runbookUrl })),
      { owner: "a".repeat(2_000) },
      { heartbeat: "1s" },
      null,
      obey,
    ]) {
      assert.throws(() => agent.leader("a", options as never, obey), InvalidArgument);
    }
    for (const wait of [-1, Number.NaN, "soon"]) await assert.rejects(agent.lease("a", { wait }), InvalidArgument);
    await assert.rejects(agent.lease("", { wait: Infinity }), InvalidArgument);
    assert.equal(agent.leader("caf\u00e9", obey), obey);
    assert.throws(() => agent.leader("cafe\u0301", obey), /already/);
    await assert.rejects(candidate(t, "a", obey, { tenant: "unknown" }).running, /unknown/);
  });

  test("a wait can exceed the maximum of a timer and of the cluster, and ends at shutdown", async (t) => {
    const held = await replica(t).agent.lease("patient");
    const { agent } = replica(t);
    const first = agent.lease("patient", { wait: "2d" });
    const waits = ["30d", Number.MAX_SAFE_INTEGER, Infinity];
    const ended = waits.map((wait) => assert.rejects(agent.lease("patient", { wait }), AgentClosed));
    await reaches("patient", 1, 1);
    await held.release();
    const lease = await first;
    lease.signal.addEventListener("abort", () => void lease.release());
    await Promise.all([agent.close(), ...ended]);
  });
});

for (const scope of [SwitchScope.JOB, SwitchScope.TENANT, SwitchScope.FLEET]) {
  test(`a kill stops the leader, and a pause or drain only new terms: ${SwitchScope[scope]}`, async (t) => {
    const name = `switched-${scope}`;
    const terms: Lease[] = [];
    for (const _ of ["leader", "standby"]) candidate(t, name, (lease) => terms.push(lease) && obey(lease));
    for (const [index, mode] of [SwitchMode.KILL, SwitchMode.PAUSE, SwitchMode.DRAIN].entries()) {
      const lease = await eventually(() => terms[index]);
      await reaches(name, 1, 1);
      const resume = await setSwitch(mode, scope, name);
      if (mode !== SwitchMode.KILL) {
        await reaches(name, 1, 0);
        assert.ok(lease.valid);
        await release(lease);
      }
      await reaches(name, 0, 0);
      assert.equal(causeOf(lease) === "killed", mode === SwitchMode.KILL);
      assert.equal(terms.length, index + 1);
      await resume();
    }
    await eventually(() => terms[3]);
  });
}

test("in development, a new agent replaces the one with the same leader", async (t) => {
  const old = candidate(t, "edited");
  await old.term(0);
  const { env } = process;
  process.env = { ...env, NODE_ENV: "development" };
  const next = candidate(t, "edited");
  process.env = env;
  await Promise.all([old.running, next.term(0)]);
});

test("a partitioned leader has stopped before its successor starts", async (t) => {
  const sockets: Socket[] = [];
  let isPartitioned = false;
  const proxy = createServer((near) => {
    const far = connect(sidecar.address.slice("unix:".length));
    for (const [from, to] of [
      [near, far],
      [far, near],
    ] as const) {
      sockets.push(from.on("data", (bytes) => isPartitioned || to.write(bytes)).on("error", () => {}));
    }
  });
  const path = join(sidecar.directory, "proxy.sock");
  await once(proxy.listen(path), "listening");
  t.after(() => {
    proxy.close();
    for (const socket of sockets) socket.destroy();
  });
  const events: string[] = [];
  const lead = (who: string) => (lease: Lease) => {
    events.push(`${who} starts`);
    return obey(lease).finally(() => events.push(`${who} stops`));
  };
  await candidate(t, "partition", lead("old"), { address: `unix:${path}`, ttl: "6s", timeout: "1s" }).term(0);
  const standby = candidate(t, "partition", lead("new"));
  await reaches("partition", 1, 1);

  isPartitioned = true;
  await standby.term(0);
  assert.deepEqual(events, ["old starts", "old stops", "new starts"]);
});

test("leaders and waits outlast a late sidecar and an outage beyond the TTL", async (t) => {
  const hasty = { ttl: "6s", timeout: "1s" };
  const leader = candidate(t, "outage", obey, hasty);
  const first = await leader.term(0);
  const holder = replica(t, { ttl: "5m" });
  const held = await holder.agent.lease("awaited");
  const limited = replica(t, { ttl: "5m" }).agent.lease("awaited", { wait: "1h" });
  const [queued] = (await reaches("awaited", 1, 1)).waiters;
  const standby = replica(t, hasty);
  const unlimited = standby.agent.lease("awaited", { wait: Infinity });
  await reaches("awaited", 1, 2);

  await sidecar.kill();
  const late = candidate(t, "late", obey, hasty);
  const lateLease = late.agent.lease("late-lease", { wait: "30d" });
  const leaving = candidate(t, "never", obey, hasty);
  const ended = assert.rejects(leaving.agent.lease("never", { wait: Infinity }), AgentClosed);
  for (const { agent } of [holder, replica(t)]) {
    await assert.rejects(agent.lease("short", { wait: "1s" }), /Unavailable: the wait .* has ended without a sidecar/);
  }
  await late.says('cannot acquire lease "late-lease" yet');
  leaving.stop.abort();
  await Promise.all([leaving.running, ended, standby.says("are lost"), leader.says("cannot campaign yet")]);
  assert.equal(first.valid, false);

  await sidecar.restart();
  assert.ok((await leader.term(1)).token > first.token);
  await late.term(0);
  await reaches("short", 0, 0);
  await (await lateLease).release();
  // Cluster time stands still without a node, so a wait that did not start over now ends earlier.
  await eventually(async () => Number((await show("awaited"))?.waiters[0]?.deadlineMs) < Number(queued?.deadlineMs));
  await held.release();
  await (await limited).release();
  await (await unlimited).release();
});
