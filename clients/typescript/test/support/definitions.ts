/**
 * `step` and `effect` for the tests that vary a function from attempt to attempt, as a deploy does. A run rejects a
 * definition, so these make theirs in the context of this module.
 */

import { AsyncResource } from "node:async_hooks";
import * as tenure from "../../src/index.js";

export const step: typeof tenure.step = AsyncResource.bind(tenure.step);
export const effect: typeof tenure.effect = AsyncResource.bind(tenure.effect);
