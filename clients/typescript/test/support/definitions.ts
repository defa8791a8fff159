/**
 * `step` and `effect` for the tests that vary a function from attempt to attempt, as a deploy does. A run rejects a
 * definition, so these make theirs outside it, even if that run has loaded this module. Their variables are the
 * test's own, and no inputs.
 */

import { AsyncResource } from "node:async_hooks";
import * as tenure from "../../src/index.js";
import { currentRun } from "../../src/jobs/current.js";

const outside = currentRun.run(undefined as never, () => new AsyncResource("definitions"));

export const step: typeof tenure.step = outside.bind((name, fn, options) => tenure.step(name, mark(fn), options));
export const effect: typeof tenure.effect = outside.bind((name, fn, options) => tenure.effect(name, mark(fn), options));

/** Leaves a mistaken argument for the client to reject. */
function mark<T>(fn: T): T {
  return typeof fn === "function" ? tenure.resource(fn) : fn;
}
