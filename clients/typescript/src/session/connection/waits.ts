/**
 * The operations that wait in the cluster, and the campaigns that soon will (requirement 15).
 *
 * A *wait* is an acquire or a begin that the sidecar has reported as queued. It may last for months, so it takes no slot,
 * and acknowledgements pass it. Only a few of them travel at once, because keepalives and releases queue behind them.
 * Their cancellations are not paced, because the sidecar withdraws all those of one message with one command.
 */

import type { Operation } from "../../base/generated/tenure/v1/session_pb.js";

const UNCONFIRMED_MAX = 128;

/** A holder declares its election without a wait. Its release follows that answer, so it is no campaign. */
export const isCampaign = (body: Operation["body"]): boolean =>
  body.case === "acquireLease" && !!body.value.election && !!body.value.waitMs;

export class Waits<Call extends { readonly operationId: bigint }> {
  readonly byId = new Map<bigint, Call>();
  /** The campaigns to send with a new id. */
  readonly campaigns = new Set<Call>();
  /** The waits to send again with their ids. */
  readonly repeats = new Set<Call>();
  /** The calls that were taken from these two, until they wait or have ended. */
  readonly #unconfirmed = new Set<Call>();

  /** Takes the first call of a queue to send it, unless too many are unconfirmed. */
  take(queue: Set<Call>): Call | undefined {
    const [call] = this.#unconfirmed.size < UNCONFIRMED_MAX ? queue : [];
    if (!call) return undefined;
    queue.delete(call);
    this.#unconfirmed.add(call);
    return call;
  }

  /** Notes that the call waits. A cancelled one stays unconfirmed until its result. */
  confirm(call: Call, isCancelled: boolean): void {
    this.byId.set(call.operationId, call);
    if (!isCancelled) this.#unconfirmed.delete(call);
  }

  repeat(call: Call): void {
    this.#unconfirmed.delete(call);
    this.repeats.add(call);
  }

  /** Queues every wait for a new stream. */
  resend(): void {
    for (const call of this.byId.values()) this.repeat(call);
  }

  delete(call: Call): void {
    this.byId.delete(call.operationId);
    this.repeats.delete(call);
    this.#unconfirmed.delete(call);
  }
}
