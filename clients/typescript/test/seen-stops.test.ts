/** A handler, step or effect that has seen a stop does not succeed. One that has not seen it does. */

import assert from "node:assert/strict";
import childProcess from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { join } from "node:path";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { effect, type Handler, type Run, step } from "../src/index.js";
import { runHandler } from "../src/integrations/testing/index.js";
import { currentRun } from "../src/jobs/current.js";
import { serveJob, start } from "./support/occurrences.js";
import { eventually, type Sidecar, startSidecar } from "./support/sidecar.js";

let sidecar: Sidecar;

before(async () => {
  sidecar = await startSidecar();
});
after(() => sidecar.stop());

/** Aborts the first attempt as the end of a shutdown does, without looking at the run. */
function deploy(run: Run): void {
  if (run.attempt === 1) currentRun.getStore()?.context.abort("stopped");
}

const ignore = (): void => {};
const never = new AbortController().signal;
/** Each starts to observe, calls `stop`, and carries on as if nothing had happened. */
const LOOKS: Record<string, (run: Run, stop: () => void) => unknown> = {
  valid: (run, stop) => [stop(), run.valid],
  remainingMs: (run, stop) => [stop(), run.remainingMs()],
  aborted: (run, stop) => [stop(), run.signal.aborted],
  reason: (run, stop) => [stop(), run.signal.reason],
  throwIfEnded: (run, stop) => Promise.resolve(stop()).then(() => run.throwIfEnded()),
  throwIfAborted: (run, stop) => Promise.resolve(stop()).then(() => run.signal.throwIfAborted()),
  reserve: (run, stop) => Promise.resolve(stop()).then(() => run.reserve({ usd: 0 }).then((call) => call.free())),
  sleep: (run, stop) => Promise.all([sleep(1, undefined, { signal: run.signal }), stop()]),
  combined: (run, stop) => Promise.all([sleep(1, undefined, { signal: AbortSignal.any([never, run.signal]) }), stop()]),
  combinedRead(run, stop) {
    const signal = AbortSignal.any([AbortSignal.any([run.signal]), never]);
    stop();
    return signal.aborted;
  },
};

for (const [name, observe] of Object.entries(LOOKS)) {
  const look = async (run: Run, stop: () => void) => Promise.resolve(observe(run, stop)).catch(ignore);
  const work = (run: Run) => look(run, () => deploy(run)).then(() => run.attempt);

  describe(name, () => {
    test("a handler that saw the stop runs again", async () => {
      assert.match((await runHandler(work)).error, /returned after it saw a stop \(stopped\)/);
      assert.equal((await runHandler(work, { attempts: 2 })).result, 2);
    });

    test("a handler that looked earlier succeeds", async () => {
      const { state } = await runHandler(async (run) => {
        await look(run, ignore);
        deploy(run);
        assert.match(inspect(run), /aborted: true/);
      });
      assert.equal(state, "succeeded");
    });

    test("the partial result of a step is not replayed", async () => {
      assert.equal((await runHandler(step("work", work), { attempts: 2 })).result, 2);
    });

    test("an effect that saw the stop is not done", async () => {
      const held = await runHandler(effect("send", work, { oneWrite: true }), { attempts: 2 });
      assert.deepEqual([held.state, held.inDoubt], ["held", ["send"]]);
      assert.equal((await runHandler(effect("send", work, { inDoubt: "repeat" }), { attempts: 2 })).result, 2);
    });
  });
}

test("a listener of the handler counts for a step, and not for an effect", async () => {
  for (const [wrap, storedBy] of [
    [step, 2],
    [effect, 1],
  ] as const) {
    const work = wrap("work", (run: Run) => [deploy(run), run.attempt][1]);
    const handler = (run: Run) => {
      run.signal.onabort = ignore;
      return work(run);
    };
    const { attempts, result } = await runHandler(handler, { attempts: 2 });
    assert.deepEqual([attempts, result], [2, storedBy]);
  }
});

test("the listener that fetch leaves in a finished call sees nothing", async () => {
  for (const wrap of [step, effect]) {
    const kept: Request[] = [];
    const send = wrap("send", ({ signal }: Run) => kept.push(new Request("http://localhost", { signal })));
    assert.equal((await runHandler((run) => send(run).then(() => deploy(run)))).state, "succeeded");
  }
});

describe("on a sidecar", { concurrency: true }, () => {
  const leaving = (begun: Run[]): Handler => {
    return async (run) => {
      begun.push(run);
      if (run.attempt === 1) await once(run.signal, "abort");
    };
  };

  test("a deploy leaves the work for the next replica, and shows in explain", async (t) => {
    const begun: Run[] = [];
    const stop = new AbortController();
    const first = await start(t, sidecar, leaving(begun), {}, { signal: stop.signal, finishTimeout: 0 });
    await eventually(() => begun.length);
    stop.abort();
    await first.served;
    const { state, attempt } = await serveJob(t, sidecar, first.name, leaving(begun)).ended();
    assert.deepEqual([state, attempt], ["succeeded", 2]);
    assert.match(inspect(await sidecar.cli("explain", first.name, "--json")), /saw a stop/);
  });

  test("a kill cancels the work", async (t) => {
    const begun: Run[] = [];
    const { name, ended } = await start(t, sidecar, leaving(begun));
    await eventually(() => begun.length);
    await sidecar.cli("kill", name, "--reason", "test");
    assert.equal((await ended()).state, "cancelled");
  });
});

test("a command that a service manager has stopped is not returned", async (t) => {
  const spawned = t.mock.method(childProcess, "spawn");
  const begun = join(sidecar.directory, "begun");
  const script = `trap 'exit 0' TERM; touch ${begun}; while :; do sleep 0.05; done`;
  const running = runHandler((run) => run.command(["sh", "-c", script]).catch(ignore));
  await eventually(() => existsSync(begun));
  for (const { result } of spawned.mock.calls) result?.kill("SIGTERM");
  const { state, error } = await running;
  assert.deepEqual([state, /stop signal/.test(error)], ["retrying", true]);
});
