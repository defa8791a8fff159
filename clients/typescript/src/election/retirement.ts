/** Implements `agent.retireElection`. */

import { once } from "node:events";
import { checkOptions } from "../base/arguments.js";
import { audit, CHANGE_OPTIONS, type ChangeOptions } from "../base/audit.js";
import { now } from "../base/clock.js";
import { type Duration, toMs } from "../base/durations.js";
import { TenureError } from "../base/errors.js";
import { LeaseService } from "../base/generated/tenure/v1/lease_pb.js";
import { withAny } from "../base/signals.js";
import type { SidecarConnection } from "../session/connection/connection.js";
import { timeoutOf } from "../session/connection/requests.js";
import { untilUnused } from "../session/leases/leases.js";

/** `removed` is set while this agent's campaign for the name is ending. */
export async function retireElection(
  connection: SidecarConnection,
  name: string,
  options: ChangeOptions & { timeout?: Duration },
  isRegistered: () => boolean,
  removed: Promise<void> | undefined,
): Promise<boolean> {
  checkOptions(options, "retireElection", { timeout: "any", ...CHANGE_OPTIONS });
  const { timeout, signal } = options;
  const givenMs = timeout == null ? undefined : toMs(timeout, "timeout");
  const timeoutMs = timeoutOf({ timeoutMs: givenMs }, connection.settings);
  const deadline = now() + timeoutMs;
  const hasLeft = await withAny([signal], async (wait) => {
    const timer = setTimeout(() => wait.abort(), timeoutMs);
    await Promise.race([removed, wait.signal.aborted || once(wait.signal, "abort")]);
    if (!isRegistered()) await untilUnused(connection, name, wait.signal);
    clearTimeout(timer);
    return !wait.signal.aborted && !isRegistered();
  });
  signal?.throwIfAborted();
  if (!hasLeft) return false;
  try {
    const request = { name, ...audit(options, "retired") };
    await connection.unary(LeaseService.method.retireElection, request, { signal, timeoutMs: deadline - now() });
  } catch (error) {
    const reason = error instanceof TenureError && error.reason;
    if (reason === "ELECTION_IN_USE") return false;
    if (reason !== "ELECTION_NOT_FOUND") throw error;
  }
  return true;
}
