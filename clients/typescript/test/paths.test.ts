import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import { definitions } from "../src/durable/path.js";
import { type Handler, NotNow, Permanent, Retry, type Run } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { timedOut } from "../src/session/connection/failures.js";
import type { FromThread } from "../src/session/connection/messages.js";
import { effect, step } from "./support/definitions.js";
import { outcome, settle, start, startMailServer } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

const CUSTOMERS = ["ann", "bob", "eve", "ida", "joe", "max"];
/** A new effect waits for at most half of the run's time. */
const SHORT = { runTimeout: "8s" };
let sidecar: Sidecar;
before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

type Send = (body: string) => Promise<string>;
type Release = (run: Run, send: Send) => Promise<string>;

const plain: Release = (_, send) => effect("email", (to: string, _text: string) => send(to))("ann", "Hello");
/** Stores an effect without a placement, as an older client did. */
const unplaced: Release = async (run, send) => {
  const { session } = currentRun.getStore()?.context ?? assert.fail();
  const key = run.key("email/ann");
  await session.call("beginRecord", { key, name: "email", detail: "ann" });
  const result = await send("ann");
  await session.call("completeRecord", { key, attempt: 1, result: Buffer.from(JSON.stringify(result)) });
  return result;
};
const keyed =
  (name: string, key: "to" | "id"): Release =>
  (_, send) =>
    effect(name, ({ to }: { to: string; id: number }) => send(to), { key })({ to: "ann", id: 7 });

const DEPLOYS: Record<string, [Release, Release]> = {
  "reworded text": [plain, (_, send) => effect("email", (to: string, _text: string) => send(to))("ann", "Hi")],
  "a new name": [plain, (_, send) => effect("mail", (to: string, _text: string) => send(to))("ann", "Hello")],
  "an added key": [plain, keyed("email", "to")],
  "another key": [keyed("note", "to"), keyed("note", "id")],
  "a new name with a key": [
    (run, send) => keyed(run.job, "to")(run, send),
    (run, send) => {
      // The process of the new release has never defined the old effect.
      for (const each of definitions) if (each.endsWith(`/${run.job}`)) definitions.delete(each);
      return keyed("renamed", "to")(run, send);
    },
  ],
  "a move from an older client's record": [unplaced, plain],
};

/** Makes the run's next `beginRecord` time out just before its response arrives. */
function leaveBeforeBeginReturns(): void {
  type Receiver = { receive(message: FromThread): void };
  const session = (currentRun.getStore()?.context.session ?? assert.fail()) as unknown as Receiver;
  const receive = session.receive.bind(session);
  session.receive = (message) => {
    if (message.type === "result" && message.outcome.case === "beginRecord") {
      session.receive = receive;
      receive({ type: "failure", call: message.call, failure: timedOut("beginRecord", 1, true, undefined) });
    }
    receive(message);
  };
}

describe("changed code", { concurrency: 6 }, () => {
  for (const [change, [old, changed]] of Object.entries(DEPLOYS)) {
    for (const as of ["completed", "new-path"] as const) {
      test(`${change} is held, and settled as ${as}`, async (t) => {
        const { accepted, send } = await startMailServer(t);
        const handler: Handler = async (run) => {
          if (run.attempt === 1) throw await old(run, send).then(() => new Retry());
          assert.equal(await changed(run, send), "sent ann");
          await effect("receipt", send)("receipt");
        };
        const { name, ended, lines } = await start(t, sidecar, handler, SHORT);
        assert.deepEqual([(await ended()).held, accepted], [true, ["ann"]]);
        assert.match(
          lines.join("\n"),
          /has not reached the earlier effect \S+ \(.*ann.*, so \S+ \(.*(ann|7).* did not start/,
        );
        await settle(t, sidecar, name, as);
        const expected = as === "new-path" ? ["ann", "ann", "receipt"] : ["ann", "receipt"];
        assert.deepEqual([(await ended()).state, accepted], ["succeeded", expected]);
      });
    }
  }

  test("a hold survives when its caller leaves", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", (to: string, _text: string) => send(to));
    const handler: Handler = async (run) => {
      if (run.attempt === 1) throw await email("ann", "Hello").then(() => new Retry());
      if (run.attempt === 2) leaveBeforeBeginReturns();
      await email("ann", "Hi");
    };
    const { name, ended } = await start(t, sidecar, handler, SHORT);
    assert.deepEqual([(await ended()).held, accepted], [true, ["ann"]]);
    await settle(t, sidecar, name, "completed");
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann"]]);
  });

  test("a deferral does not get past a hold of the path", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", send);
    const check = step("check", () => Promise.reject(Object.assign(new Error("declined"), { explain: () => "" })));
    let attempts = 0;
    const handler: Handler = async (run) => {
      attempts = run.attempt;
      const error = await check().catch((each) => each);
      if (run.attempt === 2) {
        // A rebuilt error lacks its functions, and only this attempt calls one.
        assert.throws(() => error.explain());
        throw new NotNow({ after: 1 });
      }
      await email("ann");
      if (run.attempt === 1) throw new Retry();
      await email("receipt");
    };
    const { name, ended } = await start(t, sidecar, handler, SHORT);
    assert.deepEqual([(await ended()).held, attempts, accepted], [true, 2, ["ann"]]);
    await settle(t, sidecar, name, "new-path");
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann", "receipt"]]);
  });

  test("a loop that catches the hold sends nothing", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", (to: string, _attempt: number) => send(to));
    const handler: Handler = async (run) => {
      for (const to of CUSTOMERS) await email(to, Math.min(run.attempt, 2)).catch(() => {});
      if (run.attempt === 1) throw new Retry();
    };
    const { name, ended } = await start(t, sidecar, handler, SHORT);
    assert.deepEqual([(await ended()).held, accepted], [true, CUSTOMERS]);
    await settle(t, sidecar, name, "new-path");
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", [...CUSTOMERS, ...CUSTOMERS]]);
  });

  test("truthful answers repeat nothing", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", (to: string, _cents: number, _at: number) => send(to));
    const handler: Handler = async (run) => {
      for (const to of run.attempt === 1 ? ["bob"] : ["ann", "bob"]) await email(to, 900, Math.min(run.attempt, 2));
      if (run.attempt === 1) throw new Retry();
    };
    const { name, ended } = await start(t, sidecar, handler, SHORT);
    for (const as of ["retry", "completed"] as const) {
      assert.ok((await ended()).held);
      await settle(t, sidecar, name, as);
    }
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["bob", "ann"]]);
  });

  test("a settled hold covers no other arguments", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", (to: string, _at: number) => send(to));
    const handler: Handler = async (run) => {
      await email("ann", run.attempt);
      if (run.attempt === 1) throw new Retry();
      await email("bob", run.attempt);
    };
    const { name, ended } = await start(t, sidecar, handler, SHORT);
    assert.ok((await ended()).held);
    await settle(t, sidecar, name, "completed");
    assert.deepEqual([(await ended()).held, accepted], [true, ["ann"]]);
  });

  for (const [part, limit] of [
    ["arguments", {}],
    ["key", { key: (to: string, text: string) => `${to}/${text.length}` }],
  ] as const) {
    test(`a full step store does not repeat an effect by ${part}`, async (t) => {
      const full = await startSidecar({ limits_step_bytes_max: 1_000 });
      const { accepted, send } = await startMailServer(t);
      let drafts = 0;
      const draft = step("draft", () => "x".repeat(5_000 + ++drafts));
      const email = effect("email", (to: string, _text: string) => send(to), limit);
      const handler: Handler = async (run) => {
        await email("ann", await draft());
        if (run.attempt === 1) throw new Retry();
      };
      const { agent, ended } = await start(t, full, handler, SHORT);
      t.after(() => agent.close().then(full.stop));
      assert.deepEqual([(await ended()).held, accepted, drafts], [true, ["ann"], 2]);
    });
  }

  test("an older client's record is replayed by an effect with its name and key", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const state = await outcome(t, sidecar, async (run) => {
      if (run.attempt === 1) throw await unplaced(run, send).then(() => new Retry());
      assert.equal(await keyed("email", "to")(run, send), "sent ann");
      await effect("receipt", send)("receipt");
    });
    assert.deepEqual([state, accepted], ["succeeded", ["ann", "receipt"]]);
  });

  test("a retry names its evicted steps and repeats no effect", async (t) => {
    const small = await startSidecar({ limits_step_bytes_max: 10_000, feature_level_max: 10 });
    const { accepted, send } = await startMailServer(t);
    let drafts = 0;
    const draft = step("draft", () => "x".repeat(6_000 + ++drafts));
    const email = effect("email", (to: string, _text: string) => send(to));
    const handler: Handler = async (run) => {
      await email("ann", await draft());
      if (run.attempt === 1) throw new Permanent("a later failure");
    };
    const { agent, ended } = await start(t, small, handler, SHORT);
    assert.equal((await ended()).lostSteps, "");
    const other = await start(t, small, () => draft());
    t.after(() => Promise.all([agent.close(), other.agent.close()]).then(small.stop));
    await other.ended();
    const failed = await ended();
    assert.equal(failed.lostSteps, "1 step result (draft)");
    assert.equal((await agent.retryJob(failed)).lostSteps, failed.lostSteps);
    assert.deepEqual([(await ended()).held, accepted, drafts], [true, ["ann"], 3]);
  });
});

/** Calls `work` for each customer, two at a time. */
async function inPool(work: (to: string) => Promise<unknown>): Promise<void> {
  const queue = [...CUSTOMERS];
  const drain = async (): Promise<void> => {
    for (let to = queue.shift(); to; to = queue.shift()) await work(to);
  };
  await Promise.all([drain(), drain()]);
}

describe("a correct handler", { concurrency: 4 }, () => {
  const draft = step("draft", (to: string) => `${to} ${Math.random()}`);
  const HANDLERS: Record<string, (send: Send, accepted: string[]) => Handler> = {
    "Promise.all": (send) => {
      const email = effect("email", (to: string, _text: string) => send(to), { oneWrite: true });
      return () => Promise.all(CUSTOMERS.map(async (to) => email(to, await draft(to))));
    },
    "a pool": (send) => {
      const email = effect("email", (to: string, _text: string) => send(to), { oneWrite: true });
      return () => inPool(async (to) => email(to, await draft(to)));
    },
    "a shrinking list in a step": (send, accepted) => {
      const email = effect("email", send, { key: (to) => to, oneWrite: true });
      const listOpen = step("listOpen", () => CUSTOMERS.filter((each) => !accepted.includes(each)));
      return async () => {
        for (const to of await listOpen()) await email(to);
      };
    },
    "reworded text with a key": (send) => {
      const email = effect("email", ({ to }: { to: string; text: number }) => send(to), {
        key: "to",
        varies: "text",
        oneWrite: true,
      });
      return (run) => inPool((to) => email({ to, text: run.attempt }));
    },
    "a checkpoint": (send) => {
      const email = effect("email", send, { oneWrite: true });
      return async (run) => {
        for (const [index, to] of [...CUSTOMERS.entries()].slice(Number(run.lastCheckpoint ?? 0))) {
          await email(to);
          await run.checkpoint(index + 1);
        }
      };
    },
    "effects inside steps and effects": (send) => {
      const email = effect("email", send, { oneWrite: true });
      const serve = step("serve", (to: string) => email(to));
      const serveAll = effect("all", async (list: string[]) => {
        for (const to of list) await serve(to);
      });
      return async () => {
        await serveAll(CUSTOMERS.slice(0, 2));
        for (const to of CUSTOMERS.slice(2)) await serve(to);
      };
    },
    "a deferral": (send) => {
      const email = effect("email", send, { oneWrite: true });
      return async () => {
        for (const to of CUSTOMERS) await email(to).catch(() => Promise.reject(new NotNow({ after: 1 })));
      };
    },
  };
  for (const [name, build] of Object.entries(HANDLERS)) {
    test(`${name} is never held`, async (t) => {
      const { accepted, send } = await startMailServer(t, { eve: [429, 429] });
      const state = await outcome(t, sidecar, build(send, accepted));
      assert.deepEqual([state, accepted.sort()], ["succeeded", CUSTOMERS]);
    });
  }

  test("a pause in mid-run repeats nothing", async (t) => {
    const { accepted, send } = await startMailServer(t);
    const email = effect("email", send);
    const paused = new AbortController();
    const { name, ended, lines } = await start(t, sidecar, async (run) => {
      await email("ann");
      if (run.attempt === 1) throw await once(paused.signal, "abort").then(() => new Retry());
      await email("bob");
    });
    await eventually(() => accepted.length);
    await sidecar.cli("pause", name, "--reason", "test");
    paused.abort();
    await eventually(() => lines.some((line) => line.includes("has failed")));
    await sidecar.cli("resume", name, "--reason", "test");
    assert.deepEqual([(await ended()).state, accepted], ["succeeded", ["ann", "bob"]]);
  });
});

describe("in memory", () => {
  test("a changing argument is held, unless it varies", async () => {
    for (const [options, state, inDoubt] of [
      [{}, "held", ["email"]],
      [{ key: "to" }, "held", ["email"]],
      [{ key: "to", varies: "at" }, "succeeded", []],
    ] as const) {
      let sent = 0;
      const email = effect("email", (_: { to: string; at: number }) => ++sent, options);
      const ended = await runHandler((run) => email({ to: "ann", at: run.attempt }), { crashAfter: 1, attempts: 3 });
      assert.deepEqual([ended.state, ended.inDoubt, sent], [state, inDoubt, 1]);
    }
  });

  test("an effect that may be repeated must still be reached", async () => {
    let sent = 0;
    const email = effect("email", (_at: number) => ++sent, { inDoubt: "repeat" });
    const { state } = await runHandler((run) => email(run.attempt), { crashInEffect: 1, attempts: 3 });
    assert.deepEqual([state, sent], ["held", 1]);
  });

  test("replays take a semaphore in their recorded order", async () => {
    const sent: string[] = [];
    let stored = false;
    const email = effect("email", (to: string) => sent.push(to));
    const draft = step("draft", (to: string) => (to === "ann" ? eventually(() => stored) : 0));
    const handler: Handler = async () => {
      let semaphore: Promise<unknown> = Promise.resolve();
      const serve = async (to: string): Promise<void> => {
        await draft(to);
        semaphore = semaphore.then(() => email(to));
        await semaphore;
        stored = true;
      };
      await Promise.all(["ann", "bob"].map(serve));
    };
    const { state } = await runHandler(handler, { crashAfter: 3, attempts: 2 });
    assert.deepEqual([state, sent], ["succeeded", ["bob", "ann"]]);
  });

  test("only a checkpoint that was read reaches effects", async () => {
    for (const reads of [true, false]) {
      const email = effect("email", (page: number) => page);
      const handler: Handler = async (run) => {
        if (reads) assert.equal(run.lastCheckpoint, run.attempt === 1 ? undefined : 1);
        await email(run.attempt);
        await run.checkpoint(1);
      };
      assert.equal((await runHandler(handler, { crashAfter: 2, attempts: 2 })).state, reads ? "succeeded" : "held");
    }
  });
});
