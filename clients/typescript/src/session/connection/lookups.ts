/** Looks up host names, so that a slow name server delays only the first connection to a host. */

import dns, { type LookupAddress } from "node:dns";
import { now } from "../../base/clock.js";

/** How long a caller waits for a name that was found before. */
const KNOWN_MS = 100;
/** The age from which a lookup no longer holds up the other addresses. */
const SLOW_MS = 1_000;
const TIMEOUT_MS = 15_000;

interface Lookup {
  readonly startedAt: number;
  readonly waiters: Set<(error: Error | null) => void>;
}

const known = new Map<string, LookupAddress[]>();
/** Callers share a lookup, because it cannot be cancelled, and occupies one of Node's few threads. */
const running = new Map<string, Lookup>();

function start(host: string): Lookup {
  const lookup: Lookup = { startedAt: now(), waiters: new Set() };
  running.set(host, lookup);
  dns.lookup(host, { all: true }, (error, found) => {
    running.delete(host);
    if (!error) known.set(host, found);
    for (const finish of lookup.waiters) finish(error);
  });
  return lookup;
}

/** Returns a host's addresses, or its earlier ones if the lookup is slow or fails. A late result serves later calls. */
export function lookUp(host: string, hasAlternatives: boolean): Promise<LookupAddress[]> {
  const { startedAt, waiters } = running.get(host) ?? start(host);
  const firstWaitMs = hasAlternatives ? Math.max(startedAt + SLOW_MS - now(), 1) : TIMEOUT_MS;
  return new Promise((resolve, reject) => {
    const finish = (error?: Error | null) => {
      clearTimeout(timer);
      waiters.delete(finish);
      const found = known.get(host);
      if (found) resolve(found);
      else reject(error ?? new Error(`no name server has answered for ${host} yet`));
    };
    const timer = setTimeout(finish, known.has(host) ? KNOWN_MS : firstWaitMs);
    waiters.add(finish);
  });
}
