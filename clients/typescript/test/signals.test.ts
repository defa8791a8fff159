/** Copies of a stop signal, and libraries that remove the client's listener. */

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { test } from "node:test";
import { promisify } from "node:util";
import { silent } from "../src/base/log.js";
import { stopOnSignals } from "../src/session/signals.js";

/** Sends SIGTERM to a process that runs `onStop` at the first request, and returns what its replica was asked to do. */
async function stopWith(onStop: string): Promise<string> {
  const program = `
    const { stopOnSignals } = require(${JSON.stringify(require.resolve("../src/session/signals.js"))});
    const alive = setInterval(() => {}, 1000);
    const signal = () => process.kill(process.pid, "SIGTERM");
    const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 600);
    let stops = 0;
    const stop = () => stops++ || setImmediate(() => { console.log("stop"); ${onStop}; clearInterval(alive); });
    const finish = stopOnSignals({ stop, handOver() {}, abortAll: () => console.log("abort") }, true, console);
    signal();`;
  return (await promisify(execFile)(process.execPath, ["-e", program])).stdout;
}

test("a copy that waits behind a blocked loop aborts nothing", async () => {
  assert.equal(await stopWith("signal(); block(); setImmediate(() => {})"), "stop\n");
});

test("a copy after a quick shutdown does not kill the process", async () => {
  assert.equal(await stopWith("finish(); signal()"), "stop\n");
});

test("a removed listener warns once, unless it is put back or the replica has stopped", (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const warnings: string[] = [];
  const serve = () => stopOnSignals({} as never, false, { ...silent, warn: (line) => warnings.push(line) });
  serve()();
  t.after(serve());
  const saved = process.listeners("SIGTERM");
  process.removeAllListeners("SIGTERM");
  for (const each of saved) process.on("SIGTERM", each);
  t.mock.timers.tick(1_000);
  assert.equal(warnings.length, 0);
  for (const signal of ["SIGTERM", "SIGINT"]) {
    process.removeAllListeners(signal);
    t.mock.timers.tick(1_000);
  }
  assert.equal(warnings.length, 1);
  assert.match(warnings.join(), /SIGTERM was removed.*handleSignals: false/);
});
