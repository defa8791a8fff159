/** Remembers how each function was registered, so that the test helper can use its name, schema and options. */

import type { LeaderSettings } from "../election/leader-options.js";
import type { Job } from "../jobs/worker.js";

export const registered = new WeakMap<object, Job & { readonly name: string }>();
export const registeredLeaders = new WeakMap<object, { readonly name: string; readonly settings: LeaderSettings }>();
