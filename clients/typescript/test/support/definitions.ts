/**
 * `step` and `effect` for the tests that vary a function from attempt to attempt, as a deploy does. A run rejects a
 * definition, so these make theirs outside it, even if that run has loaded this module.
 */

import { AsyncResource } from "node:async_hooks";
import * as tenure from "../../src/index.js";
import { currentRun } from "../../src/jobs/current.js";

const outside = currentRun.run(undefined as never, () => new AsyncResource("definitions"));

export const step: typeof tenure.step = outside.bind(tenure.step);
export const effect: typeof tenure.effect = outside.bind(tenure.effect);
