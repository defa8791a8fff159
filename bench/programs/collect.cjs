/**
 * Collects garbage regularly, and notes the heap's size. The soak preloads this into each thread, with --expose-gc.
 *
 * Under a light load, V8 leaves garbage for many minutes, which would look like a leak or hide one.
 */

const { isMainThread } = require("node:worker_threads");
const work = require("./work.cjs");

const EVERY_MS = 20_000;

function collect() {
  globalThis.gc();
  work.note("heap", process.memoryUsage().heapUsed / 1e6, isMainThread ? "main heap" : "session heap");
}

collect();
setInterval(collect, EVERY_MS).unref();
