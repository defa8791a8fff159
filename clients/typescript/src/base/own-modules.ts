/**
 * Keeps one copy of this package together. A hot reload may clear Node's cache of modules while older code still runs.
 * A part that this code then loads would get the new copy's error classes and current run.
 */

import { dirname, sep } from "node:path";

const ROOT = dirname(__dirname) + sep;
const cache = require.cache ?? {};
let own: typeof cache = {};

const listCached = () => Object.fromEntries(Object.entries(cache).filter(([file]) => file.startsWith(ROOT)));

/** Each entry point calls this after its imports. */
export function rememberModules(): void {
  own = listCached();
}

/** Calls `load` while the cache has the modules of this copy. */
export function withOwnModules<T>(load: () => T): T {
  const isReloaded = own[__filename] && own[__filename] !== cache[__filename];
  const newer = isReloaded ? swapCached(own) : undefined;
  try {
    return load();
  } finally {
    own = newer ? swapCached(newer) : listCached();
  }
}

function swapCached(modules: typeof cache): typeof cache {
  const removed = listCached();
  for (const file of Object.keys(removed)) delete cache[file];
  Object.assign(cache, modules);
  return removed;
}
