/** Reads and watches who holds a lease. Neither needs a session. */

import { isDeepStrictEqual } from "node:util";
import { checkChoice, checkOptions, text } from "../../base/arguments.js";
import { describe } from "../../base/descriptions.js";
import { Unavailable } from "../../base/errors.js";
import { type Lease, LeaseService } from "../../base/generated/tenure/v1/lease_pb.js";
import type { Logger } from "../../base/log.js";
import { pause } from "../../base/signals.js";
import type { SidecarConnection } from "../connection/connection.js";

const CONFIRM_EVERY_MS = 5_000;
const RETRY_MS = 500;

interface ObserveOptions {
  signal?: AbortSignal;
  onOutage?: "retry" | "raise";
}

/** The state of a lease. `agent.getLease` and `agent.observe` return it. */
export interface LeaseInfo {
  readonly name: string;
  /** The leader, or up to 1,000 holders of a shared lease. Empty if the lease is free. `pid` is 0 if it is unknown. */
  readonly holders: { sessionId: string; agent: string; host: string; pid: number; token: bigint; metadata: string }[];
  /** The first 1,000 standbys. */
  readonly waiters: { sessionId: string; agent: string; host: string; pid: number }[];
}

function toInfo(lease: Lease | undefined): LeaseInfo {
  const { name = "", holders = [], waiters = [] } = lease ?? {};
  const identify = ({ sessionId, agent, host, pid }: LeaseInfo["waiters"][number]) => ({ sessionId, agent, host, pid });
  return {
    name,
    holders: holders.map((each) => ({ ...identify(each), token: each.token, metadata: each.metadata })),
    waiters: waiters.map(identify),
  };
}

export async function getLease(connection: SidecarConnection, name: string, options: { signal?: AbortSignal } = {}) {
  checkOptions(options, "getLease", { signal: "signal" });
  const request = { name: text(name, "name").normalize() };
  return toInfo((await connection.unary(LeaseService.method.getLease, request, options)).lease);
}

/** Reads the state for an observer, and logs the start and the end of an outage. */
async function confirm(connection: SidecarConnection, name: string, log: Logger, { signal, onOutage }: ObserveOptions) {
  for (let hasFailed = false; ; hasFailed = true) {
    try {
      const info = await getLease(connection, name, { signal });
      // A log that shows the start must show the end.
      if (hasFailed) log.warn(`observing lease ${JSON.stringify(name)} again`);
      return info;
    } catch (error) {
      if (signal?.aborted || !(error instanceof Unavailable)) throw error;
      const lease = `lease ${JSON.stringify(name)}`;
      if (onOutage !== "retry") {
        log.warn(
          `stopped observing ${lease}: ${describe(error)}. Pass onOutage: "retry" to wait for a sidecar instead`,
        );
        throw error;
      }
      if (!hasFailed) log.warn(`cannot observe ${lease}, so its holders may change unnoticed: ${describe(error)}`);
      await pause(RETRY_MS, signal);
    }
  }
}

/**
 * Yields the state of a lease, and then each different one.
 *
 * The stream of a frozen sidecar just stays silent. So every state comes from a linearizable read, which moves on or
 * fails, and the stream only shortens the wait for the next read.
 */
export async function* observe(connection: SidecarConnection, name: string, log: Logger, options: ObserveOptions = {}) {
  checkOptions(options, "observe", { signal: "signal", onOutage: "any" });
  checkChoice(options.onOutage, "onOutage", ["retry", "raise"]);
  let known: LeaseInfo | undefined;
  for (;;) {
    const info = await confirm(connection, name, log, options);
    if (!isDeepStrictEqual(info, known)) yield structuredClone(info);
    known = info;
    await connection.calls.waitForMessage(
      LeaseService.method.observeLease,
      { name: info.name },
      ({ lease }) => !isDeepStrictEqual(toInfo(lease), info),
      { signal: options.signal, timeoutMs: CONFIRM_EVERY_MS },
    );
  }
}
