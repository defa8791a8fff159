/**
 * Collects garbage regularly, and notes the size of the heap and of the compiled code in it.
 * The soak preloads this into each thread, with --expose-gc.
 *
 * Under a light load, V8 leaves garbage for many minutes, which would look like a leak or hide one.
 */

const { getHeapCodeStatistics } = require("node:v8");
const { isMainThread } = require("node:worker_threads");
const work = require("./work.cjs");

const EVERY_MS = 20_000;
const thread = isMainThread ? "main" : "session";

function collect() {
  globalThis.gc();
  work.note("heap", process.memoryUsage().heapUsed / 1e6, `${thread} heap`);
  const code = getHeapCodeStatistics();
  work.note("heap", (code.code_and_metadata_size + code.bytecode_and_metadata_size) / 1e6, `${thread} code`);
}

collect();
setInterval(collect, EVERY_MS).unref();
