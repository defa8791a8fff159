/** Leases, guards and shared limits against a real sidecar. */

import assert from "node:assert/strict";
import { after, before, type TestContext, test } from "node:test";
import { LeaseService } from "../src/base/generated/tenure/v1/lease_pb.js";
import { SwitchMode, SwitchScope, SwitchService } from "../src/base/generated/tenure/v1/switch_pb.js";
import { Agent } from "../src/index.js";
import { applyJob } from "../src/jobs/client/calls.js";
import { acquireLimit } from "../src/jobs/limits.js";
import type { Connection } from "../src/session/connection/types.js";
import { acquireLease, type Lease } from "../src/session/leases/leases.js";
import { openGuard } from "../src/session/switches.js";
import { connect, PATIENT } from "./support/connections.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

const agent = (t: TestContext): Connection => connect(t, sidecar.address).connection;
const operator = (t: TestContext): Connection => connect(t, sidecar.operatorAddress).connection;

async function counts(connection: Connection, name: string): Promise<string> {
  const { lease } = await connection.unary(LeaseService.method.getLease, { name });
  return `${lease?.holderCount} holding, ${lease?.waiterCount} waiting`;
}

async function transfer(from: Connection, { name, token }: Lease, to: Connection) {
  const sessionId = (await from.session()).id;
  const toSessionId = (await to.session()).id;
  return from.unary(LeaseService.method.transferLease, { name, token, sessionId, toSessionId });
}

/** Sets a switch, and returns the function that clears it. */
async function setSwitch(admin: Connection, mode: SwitchMode, job?: string): Promise<() => Promise<unknown>> {
  const audit = { actor: "ann", reason: "wrong prices" };
  const scope = job ? SwitchScope.JOB : SwitchScope.TENANT;
  const set = await admin.unary(SwitchService.method.setSwitch, { scope, job, mode, ...audit });
  return () => admin.unary(SwitchService.method.clearSwitch, { switchId: set.switch?.switchId, ...audit });
}

test("a lease passes to the next agent with a larger token", async (t) => {
  const one = agent(t);
  const two = agent(t);
  const first = await acquireLease(one, "turns");
  await assert.rejects(acquireLease(two, "turns"), { name: "LeaseHeld" });
  const waiting = acquireLease(two, "turns", { wait: Infinity });
  await eventually(async () => (await counts(one, "turns")) === "1 holding, 1 waiting");
  assert.deepEqual([first.valid, await first.release(), first.valid, first.signal.aborted], [true, true, false, true]);
  await using second = await waiting;
  assert.ok(second.token > first.token);
  await first.release();
  assert.equal(await counts(one, "turns"), "1 holding, 0 waiting");
});

test("callers in one agent hold a name one after another", async (t) => {
  const one = agent(t);
  const first = await acquireLease(one, "caf\u00e9");
  await assert.rejects(acquireLease(one, "cafe\u0301"), /within this agent/);
  await assert.rejects(acquireLease(one, "caf\u00e9", { wait: 1 }), { name: "LeaseHeld" });
  const tokens = new Set<bigint>();
  let inside = 0;
  const callers = Array.from({ length: 15 }, async () => {
    await using lease = await acquireLease(one, "caf\u00e9", { wait: "60s" });
    assert.equal(++inside, 1);
    await counts(one, "caf\u00e9");
    tokens.add(lease.token);
    inside--;
  });
  await first.release();
  await Promise.all(callers);
  assert.equal(tokens.size, 15);
});

test("a cancelled wait leaves no queue entry", async (t) => {
  const one = agent(t);
  const two = agent(t);
  const held = await acquireLease(one, "line");
  const cancel = new AbortController();
  const refused = assert.rejects(acquireLease(two, "line", { wait: "60s", signal: cancel.signal }), /enough/);
  await eventually(async () => (await counts(one, "line")) === "1 holding, 1 waiting");
  cancel.abort(new Error("enough"));
  await refused;
  await eventually(async () => (await counts(one, "line")) === "1 holding, 0 waiting");
  await held.release();
  assert.equal(await (await acquireLease(two, "line", { wait: "60s" })).release(), true);
});

test("a cancellation that races with the grant leaves no lease, and spares the next holder", async (t) => {
  const one = agent(t);
  const two = agent(t);
  await one.session();
  for (let round = 0; round < 20; round++) {
    const options = { wait: "1h", signal: AbortSignal.timeout(round) };
    await acquireLease(one, "race", options).then(
      (lease) => lease.release(),
      (error) => assert.equal(error.name, "TimeoutError"),
    );
    const next = await acquireLease(round % 2 ? one : two, "race", { wait: "30s" });
    // The cancelled request is undone in the background, so the other agent can overtake it.
    await eventually(async () => (await counts(one, "race")) === "1 holding, 0 waiting");
    assert.equal(await next.release(), true);
  }
});

test("a transferred lease is lost to its holder, and released by an agent that does not want it", async (t) => {
  const one = agent(t);
  const receiver = agent(t);
  const lease = await acquireLease(one, "gift");
  await transfer(one, lease, receiver);
  await eventually(() => lease.signal.aborted);
  assert.deepEqual([lease.signal.reason.facts.cause, await lease.release()], ["transferred", false]);
  await eventually(async () => (await counts(one, "gift")) === "0 holding, 0 waiting");
});

test("a waiter keeps a lease that is transferred to it", async (t) => {
  const one = agent(t);
  const two = agent(t);
  const lease = await acquireLease(one, "wanted");
  const waiting = acquireLease(two, "wanted", { wait: "60s" });
  await eventually(async () => (await counts(one, "wanted")) === "1 holding, 1 waiting");
  const { token } = await transfer(one, lease, two);
  const received = await waiting;
  assert.deepEqual([received.token, await received.release()], [token, true]);
});

test("a killed lease keeps its slot until its holder has stopped", async (t) => {
  const one = agent(t);
  const two = agent(t);
  const lease = await acquireLease(one, "killed");
  const clear = await setSwitch(operator(t), SwitchMode.KILL);
  await eventually(() => !lease.valid);
  await clear();
  assert.deepEqual([lease.signal.reason.name, lease.signal.reason.facts.cause], ["LeaseLost", "killed"]);
  await assert.rejects(acquireLease(two, "killed"), { name: "LeaseHeld" });
  assert.equal(await lease.release(), false);
  assert.equal(await (await acquireLease(two, "killed")).release(), true);
});

test("closing lets a holder stop before its lease is given back", async (t) => {
  await using one = new Agent("tests", { address: sidecar.address, ...PATIENT });
  const lease = await one.lease("closing");
  const forgotten = await one.lease("forgotten");
  lease.signal.addEventListener("abort", () => void lease.release().catch(() => {}));
  await one.close();
  assert.deepEqual([lease.signal.reason.facts.cause, forgotten.valid], ["closing", false]);
  assert.equal(await (await acquireLease(agent(t), "forgotten", { wait: "60s" })).release(), true);
});

test("a pause keeps a guard from opening, and only a kill of its job stops it", async (t) => {
  const one = agent(t);
  const admin = operator(t);
  await applyJob(one, "guarded", { owner: "team-a", runbookUrl: "https://wiki.example/a" });
  await using guard = await openGuard(one, "guarded");
  await using tenantGuard = await openGuard(one);
  const resume = await setSwitch(admin, SwitchMode.PAUSE, "guarded");
  const refusal = await eventually(() =>
    openGuard(one, "guarded").then(
      (each) => each.close(),
      (error) => error,
    ),
  );
  assert.deepEqual([refusal.name, refusal.facts.mode, guard.valid], ["SwitchedOff", "pause", true]);
  await resume();
  const clear = await setSwitch(admin, SwitchMode.KILL, "guarded");
  await eventually(() => guard.signal.aborted);
  await clear();
  assert.match(guard.signal.reason.message, /\(kill\) by "ann": "wrong prices"/);
  assert.deepEqual([guard.valid, tenantGuard.valid], [false, true]);
});

test("a limit is shared, and a hold reaches every agent", async (t) => {
  const one = agent(t);
  const two = agent(t);
  await sidecar.cli("limit", "set", "model", "--tokens", "100", "--reason", "a test");
  await using slot = await acquireLimit(one, "model", { tokens: 90 });
  await assert.rejects(acquireLimit(two, "model", { tokens: 90, wait: 0 }), { name: "LimitReached" });
  await acquireLimit(two, "model", { wait: 0 });
  await slot.hold("1h", `slow\ndown ${"\u00fc".repeat(2_000)}`);
  await assert.rejects(acquireLimit(two, "model"), { name: "LimitReached" });
});

test("a lease survives a restart of the sidecar", async (t) => {
  const one = connect(t, sidecar.address, { ttl: "2m" }).connection;
  const lease = await acquireLease(one, "restart");
  await sidecar.restart();
  await (await one.session()).call("getLease", { name: lease.name }); // The answer shows that the session is attached.
  lease.signal.throwIfAborted();
  assert.equal(await counts(one, "restart"), "1 holding, 0 waiting");
  assert.deepEqual([lease.valid, await lease.release()], [true, true]);
});

test("a lease and a guard end for good when the sidecar hangs, also while the event loop is blocked", async (t) => {
  const one = connect(t, sidecar.address, { ttl: 6_000 }).connection;
  const blocked = connect(t, sidecar.address, { ttl: 8_000 }).connection;
  const lease = await acquireLease(one, "hang");
  const guard = await openGuard(one);
  const unwatched = await acquireLease(blocked, "blocked");
  sidecar.signal("SIGSTOP");
  try {
    await eventually(() => lease.signal.aborted);
    const giveUp = performance.now() + 30_000;
    while (unwatched.valid) assert.ok(performance.now() < giveUp);
    await eventually(() => guard.signal.aborted);
  } finally {
    sidecar.signal("SIGCONT");
  }
  assert.equal(guard.signal.reason.reason, "SWITCH_STATE_UNKNOWN");
  assert.equal(await lease.release(), false);
  await using again = await acquireLease(agent(t), "hang", { wait: "60s" });
  assert.deepEqual([again.token > lease.token, lease.valid], [true, false]);
});
