/** Remembers how each handler was registered, so that the test helper can use its name, schema and options. */

import type { Job } from "../jobs/worker.js";

export const registered = new WeakMap<object, Job & { readonly name: string }>();
