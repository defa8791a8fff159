/**
 * The runs that the session's thread has passed to the main thread, and whose handlers have not started.
 *
 * Each has a shared *baton*. The main thread takes it to start the handler, and the watchdog to hand the run back.
 */

import type { Run } from "../../base/generated/tenure/v1/job_pb.js";

const SEEN_MAX = 4_096;
/** The cluster fails an occurrence that is handed back ten times in a row, so later attempts wait for the loop. */
const HAND_BACK_ATTEMPTS_MAX = 5;

/** Returns true for the first caller only. */
export const takeBaton = (baton: Int32Array): boolean => Atomics.exchange(baton, 0, 1) === 0;

export class WaitingRuns {
  /** The latest runs, oldest first. One that came with an attach has no baton. */
  readonly #seen = new Map<string, { token: bigint; baton: Int32Array } | undefined>();

  /** Returns the baton of a pushed run. A repeated run gets none, because its handler may have started. */
  add(run: Run): Int32Array | undefined {
    const isNew = !this.#seen.has(run.runId);
    this.remember(run);
    if (!isNew || run.attempt > HAND_BACK_ATTEMPTS_MAX) return undefined;
    const baton = new Int32Array(new SharedArrayBuffer(4));
    this.#seen.set(run.runId, { token: run.token, baton });
    return baton;
  }

  remember({ runId }: Run): void {
    const known = this.#seen.get(runId);
    this.#seen.delete(runId);
    this.#seen.set(runId, known);
    if (this.#seen.size > SEEN_MAX) this.#seen.delete(this.#seen.keys().next().value as string);
  }

  /** Returns the runs that have not started. They now never will. */
  takeAll(): { runId: string; token: bigint }[] {
    return [...this.#seen].flatMap(([runId, run]) => (run && takeBaton(run.baton) ? { runId, token: run.token } : []));
  }
}
