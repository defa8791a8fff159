/** The clock for sessions and deadlines (requirement 1 of docs/reference/protocol.md). */

import { uptime } from "node:os";
import { getEnvironmentData, setEnvironmentData } from "node:worker_threads";

// On Linux, `hrtime` stops while the machine is suspended. The uptime continues, but is coarse and slow to read. It is
// therefore read only after the wall clock has jumped, and once a second.
const UPTIME_STEP_MS = 10;
const JUMP_MS = 50;
const CHECK_EVERY_MS = 1_000;
const SHARED_KEY = "tenure.clock";

const awake = (): number => Number(process.hrtime.bigint()) / 1e6;
/** Returns how far the uptime is ahead of `awake`. That grows by the length of each suspension. */
const uptimeLead = (): number => (process.platform === "linux" ? uptime() * 1_000 - awake() : 0);

// Worker threads inherit this value, so that every thread reads the same time.
const shared = (getEnvironmentData(SHARED_KEY) as { lead: number; suspendedMs: BigInt64Array } | undefined) ?? {
  lead: uptimeLead(),
  suspendedMs: new BigInt64Array(new SharedArrayBuffer(8)),
};
setEnvironmentData(SHARED_KEY, shared);

let checked = { at: Number.NEGATIVE_INFINITY, wallLead: 0 };

/** Returns milliseconds since an arbitrary point. The time never goes back, and includes suspension of the machine. */
export function now(): number {
  const at = awake();
  const wallLead = Date.now() - at;
  const hasWallClockJumped = Math.abs(wallLead - checked.wallLead) > JUMP_MS;
  if (hasWallClockJumped || at - checked.at > CHECK_EVERY_MS) {
    checked = { at, wallLead };
    const known = Atomics.load(shared.suspendedMs, 0);
    const suspended = Math.ceil(uptimeLead() - shared.lead);
    if (suspended > Number(known) + JUMP_MS) {
      // Round up by the uptime's resolution. If another thread has just recorded the suspension, its value stays.
      Atomics.compareExchange(shared.suspendedMs, 0, known, BigInt(suspended + UPTIME_STEP_MS));
    }
  }
  return at + Number(Atomics.load(shared.suspendedMs, 0));
}
