/** Replicas that are connected but useless, and what a real sidecar learns about them. */

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { join } from "node:path";
import { after, before, describe, type TestContext, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { ElectionProblem, StallCause, TermEnd } from "../src/base/generated/tenure/v1/election_pb.js";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import { OverviewService } from "../src/base/generated/tenure/v1/overview_pb.js";
import { SessionService } from "../src/base/generated/tenure/v1/session_pb.js";
import { Agent, type LeaderOptions, type Lease } from "../src/index.js";
import { createConnection } from "../src/session/connection/connection.js";
import type { Connection } from "../src/session/connection/types.js";
import { PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./support/sidecar.js";

const AUDIT = { actor: "ann", reason: "a test" };
const OWNED = { owner: "team-a", runbookUrl: "https://wiki.example/a" };
let sidecar: Sidecar;
let admin: Connection;

function useSidecar(): void {
  before(async () => {
    sidecar = await startSidecar();
    admin = createConnection("tests", { address: sidecar.operatorAddress, ...PATIENT }, console);
  });
  after(async () => {
    await admin.close();
    await sidecar.stop();
  });
}

const obey = ({ signal }: Lease) => sleep(3_600_000, undefined, { signal });
const causeOf = (lease: Lease) => lease.signal.reason?.facts.cause;
const show = async (name: string) => (await admin.unary(LeaseService.method.getLease, { name })).lease;
const hasStandby = (name: string) => eventually(async () => (await show(name))?.waiterCount);
const hasTerm = (name: string, end: TermEnd) =>
  eventually(async () => (await show(name))?.election?.terms.find((each) => each.end === end));

/** Waits until operators see a stall with this cause for a lease or a job, or none. */
function showsStall(name: string, cause: StallCause | undefined) {
  return eventually(async () => {
    const { sickReplicas, troubledElections } = await admin.unary(OverviewService.method.getOverview, {});
    // A stalled leader stays listed for a while after its function has stopped.
    const current = sickReplicas.filter((each) => !each.explanation.includes("was stuck"));
    const all = [...troubledElections.map((each) => each.election), ...current].map((each) => each?.stall);
    return all.find((each) => each?.lease === name || each?.job === name)?.cause === cause;
  });
}

function replica(t: TestContext) {
  const lines: string[] = [];
  const write = (line: string): void => void lines.push(line);
  const logger = { info: write, warn: write, error: write };
  const agent = new Agent("tests", { address: sidecar.address, ...PATIENT, ttl: "6s", logger });
  const gate = new EventEmitter();
  const opened = once(gate, "open");
  const stop = new AbortController();
  t.after(() => {
    gate.emit("open");
    return agent.close();
  });
  return {
    agent,
    stop,
    hang: () => opened,
    recover: () => gate.emit("open"),
    run: () => void agent.run({ handleSignals: false, signal: stop.signal, finishTimeout: "1m" }),
    says: (text: string) => eventually(() => lines.some((line) => line.includes(text))),
  };
}

function candidate(
  t: TestContext,
  name: string,
  fn: "hangs" | ((lease: Lease) => unknown) = obey,
  options: LeaderOptions = {},
) {
  const own = replica(t);
  const terms: Lease[] = [];
  own.agent.leader(name, options, (lease) => {
    terms.push(lease);
    return fn === "hangs" ? own.hang() : fn(lease);
  });
  own.run();
  return { ...own, terms, term: (index: number) => eventually(() => terms[index]) };
}

async function startProcess(t: TestContext, name: string, options: LeaderOptions = {}) {
  const program = [join(__dirname, "support/blocking.js"), sidecar.address, name, JSON.stringify(options)];
  const child = spawn(process.execPath, program);
  tieToThisProcess(child);
  const closed = once(child, "close");
  t.after(() => child.kill("SIGKILL") && closed);
  let output = "";
  child.stderr.on("data", (data) => {
    output += data;
  });
  const says = (text: string) => eventually(() => output.includes(text));
  await says("serving");
  return {
    says,
    output: () => output,
    block: () => child.kill("SIGUSR2") && says("blocking"),
    recover: () => child.stdin.write("g"),
  };
}

/** Waits until a new leader has stalled and lost its lease. Any earlier one has then had longer to lose its own. */
async function outlastStalledLeader(t: TestContext, name: string, heartbeatTimeout: string): Promise<void> {
  await candidate(t, name, "hangs", { heartbeatTimeout }).term(0);
  await candidate(t, name).term(0);
}

describe("sick replicas", { concurrency: 4 }, () => {
  useSidecar();

  test("a hung leader loses only its lease, once a standby waits", async (t) => {
    const one = candidate(t, "hung", "hangs", { heartbeatTimeout: "100ms" });
    const lease = await one.term(0);
    const other = await one.agent.lease("other");
    await outlastStalledLeader(t, "hung-later", "1s");
    assert.equal(causeOf(lease), "stalled");
    assert.equal((await show("hung"))?.holders[0]?.token, lease.token);
    await candidate(t, "hung").term(0);
    await Promise.all([hasTerm("hung", TermEnd.STALLED), showsStall("hung", StallCause.MISSED_HEARTBEAT)]);
    assert.equal((await show("hung"))?.waiterCount, 0);
    assert.ok(other.valid);
    one.recover();
    await Promise.all([hasStandby("hung"), showsStall("hung", undefined)]);
  });

  test("heartbeats keep the lease, and a shutdown needs none", async (t) => {
    const beating = candidate(t, "beating", obey, { heartbeatTimeout: "3s" });
    const timer = setInterval((await beating.term(0)).heartbeat, 50);
    t.after(() => clearInterval(timer));
    const closing = candidate(t, "closing", "hangs", { heartbeatTimeout: "3s" });
    await closing.term(0);
    closing.stop.abort();
    const standby = candidate(t, "closing");
    await outlastStalledLeader(t, "closing-later", "5s");
    const lease = await beating.term(0);
    assert.deepEqual([lease.valid, causeOf(lease)], [true, undefined]);
    await showsStall("closing", undefined);
    assert.equal(standby.terms.length, 0);
    closing.recover();
    await standby.term(0);
    await hasTerm("closing", TermEnd.SHUTDOWN);
  });

  test("a blocked leader with a heartbeat is replaced meanwhile", async (t) => {
    const one = await startProcess(t, "blocked", { heartbeatTimeout: "3s" });
    await one.says("leads with");
    await one.block();
    await candidate(t, "blocked").term(0);
    await one.says("so its lease passes on");
    one.recover();
    await Promise.all([one.says("steps down: stalled"), hasStandby("blocked")]);
  });

  test("a blocked loop keeps its lease, and hands new runs back", async (t) => {
    const one = await startProcess(t, "kept");
    await one.says("leads with");
    const standby = candidate(t, "kept");
    await one.block();
    const occurrence = await standby.agent.triggerJob("kept-job");
    await one.says("the event loop has been blocked");
    await outlastStalledLeader(t, "kept-later", "100ms");
    await showsStall("kept", StallCause.BLOCKED_LOOP);
    const healthy = replica(t);
    healthy.agent.job("kept-job", () => "healthy");
    healthy.run();
    assert.equal(await standby.agent.waitForResult(occurrence), "healthy");
    await healthy.agent.close();
    one.recover();
    assert.equal(await standby.agent.waitForResult(await standby.agent.triggerJob("kept-job")), "sick");
    await showsStall("kept", undefined);
    assert.equal(standby.terms.length, 0);
  });

  test("a blocked standby passes its grant on, and never uses it", async (t) => {
    const held = await replica(t).agent.lease("unstarted");
    const one = await startProcess(t, "unstarted");
    await hasStandby("unstarted");
    await one.block();
    await held.release();
    await candidate(t, "unstarted").term(0);
    await hasTerm("unstarted", TermEnd.NOT_STARTED);
    one.recover();
    await hasStandby("unstarted");
    assert.doesNotMatch(one.output(), /leads with/);
  });

  test("a blocked standby leaves the queue until it recovers", async (t) => {
    const held = await replica(t).agent.lease("queued");
    const one = await startProcess(t, "queued");
    await hasStandby("queued");
    await one.block();
    await eventually(async () => (await show("queued"))?.waiterCount === 0);
    one.recover();
    await held.release();
    await one.says("leads with");
  });

  test("a stuck handler and its retries leave the only slot usable", async (t) => {
    const { agent, hang, recover, run, says } = replica(t);
    let attempts = 0;
    const hasty = { runTimeout: "2s", interruptGrace: "1s", retryInitial: "100ms", attemptsMax: 3 };
    await agent.applyJob("stuck", { ...OWNED, ...hasty });
    await agent.applyJob("sound", OWNED);
    agent.job("stuck", () => ++attempts && hang());
    agent.job("sound", () => "done");
    run();
    await agent.triggerJob("stuck");
    await says("earlier attempts have ignored their stop");
    assert.equal(attempts, 2);
    assert.equal(await agent.waitForResult(await agent.triggerJob("sound")), "done");
    await showsStall("stuck", StallCause.IGNORED_STOP);
    recover();
    await showsStall("stuck", undefined);
  });
});

describe("elections", { concurrency: 4 }, () => {
  useSidecar();

  test("failing terms show with their owner and error", async (t) => {
    candidate(t, "failing", () => Promise.reject(new Error(`no disk\n${"€".repeat(2_000)}`)), OWNED);
    await eventually(async () => (await show("failing"))?.election?.problem === ElectionProblem.FAILING);
    assert.match((await hasTerm("failing", TermEnd.FAILED)).error, /^Error: no disk €/);
    const { owner, runbookUrl } = (await show("failing"))?.election?.spec ?? {};
    assert.deepEqual({ owner, runbookUrl }, OWNED);
  });

  test("a function that keeps returning gets only a warning", async (t) => {
    await candidate(t, "brief", () => {}).says("may run on every replica");
    await hasTerm("brief", TermEnd.RETURNED);
    assert.equal((await show("brief"))?.election?.problem, ElectionProblem.UNSPECIFIED);
  });

  test("an abort that nobody requested is a failure", async (t) => {
    candidate(t, "aborted", () => sleep(1, undefined, { signal: AbortSignal.abort() }));
    assert.match((await hasTerm("aborted", TermEnd.FAILED)).error, /^AbortError/);
  });

  test("an ignored stop is reported in the next session", async (t) => {
    const one = candidate(t, "deaf", "hangs");
    await one.term(0);
    const sessionId = (await show("deaf"))?.holders[0]?.sessionId;
    await admin.unary(SessionService.method.closeSession, { sessionId });
    await showsStall("deaf", StallCause.IGNORED_STOP);
    one.recover();
    await showsStall("deaf", undefined);
  });

  test("a transfer waits for the leader's cleanup", async (t) => {
    const one = candidate(t, "moved", "hangs");
    const lease = await one.term(0);
    const two = candidate(t, "moved");
    const toSessionId = await eventually(async () => (await show("moved"))?.waiters[0]?.sessionId);
    const request = { name: "moved", token: lease.token, toSessionId, stopTimeoutMs: 50_000n, ...AUDIT };
    const transfer = admin.unary(LeaseService.method.transferLease, request);
    assert.equal(await eventually(() => causeOf(lease)), "transferring");
    assert.equal((await show("moved"))?.holders[0]?.token, lease.token);
    one.recover();
    assert.ok((await transfer).holderStopped);
    await hasTerm("moved", TermEnd.TRANSFERRED);
    await two.term(0);
  });
});
