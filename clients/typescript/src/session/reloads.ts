/**
 * Lets a new agent replace the one that an earlier evaluation of its module has started.
 *
 * Nothing in a call tells a reload from a second replica, so the environment decides: development servers set
 * NODE_ENV to "development", and tests and production do not.
 */

import type { Logger } from "../base/log.js";

/** Other copies and releases of this package read these fields, so they cannot change. */
interface Serving {
  /** The agent's name, tenant and addresses. */
  readonly identity: string;
  readonly jobs: ReadonlyMap<string, unknown>;
  readonly leaders: ReadonlyMap<string, unknown>;
  replace(): void;
}

const shared = globalThis as Record<symbol, Set<Serving> | undefined>;
const KEY = Symbol.for("tenure.serving");

/** Each forgets what older code has defined. */
export const reloadListeners = new Set<() => void>();

export function noteReload(): void {
  for (const listener of reloadListeners) listener();
}

/** Records that an agent serves, and replaces earlier ones. Call the result when the agent has stopped. */
export function startServing(agent: Serving, log: Logger): () => void {
  const serving = shared[KEY] ?? new Set();
  shared[KEY] = serving;
  for (const other of serving) {
    const common = findCommonName(agent, other);
    if (other.identity !== agent.identity || !common) continue;
    const found = `an earlier agent of this name serves ${JSON.stringify(common)} in this process`;
    if (process.env.NODE_ENV !== "development") {
      log.warn(`${found}, and keeps doing so. After a hot reload, close it, or set NODE_ENV=development to replace it`);
      break;
    }
    log.info(`${found}, and is replaced because NODE_ENV is "development"`);
    serving.delete(other);
    other.replace();
    noteReload();
  }
  serving.add(agent);
  return () => serving.delete(agent);
}

/** Returns the name of a job, or else of a leader, that both agents serve. */
function findCommonName(agent: Serving, other: Serving): string | undefined {
  const job = [...agent.jobs.keys()].find((name) => other.jobs.has(name));
  return job ?? [...agent.leaders.keys()].find((name) => other.leaders.has(name));
}
