/**
 * The operations that wait in the cluster, and the campaigns that soon will (requirement 15).
 *
 * A *wait* is an acquire or a begin that the sidecar has reported as queued. It may last for months, so it takes no slot,
 * and acknowledgements pass it. Only a few of them travel at once, because keepalives and releases queue behind them.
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
  /** The waits to cancel. */
  readonly #withdrawals = new Set<Call>();
  /** The calls that were taken from these three, until the sidecar responds. */
  readonly #unconfirmed = new Set<Call>();

  /** Takes the first call of a queue to send it, unless too many are unconfirmed. Withdrawals go first. */
  take(queue: Set<Call>): Call | undefined {
    const isNext = queue === this.#withdrawals || !this.#withdrawals.size;
    const [call] = isNext && this.#unconfirmed.size < UNCONFIRMED_MAX ? queue : [];
    if (!call) return undefined;
    queue.delete(call);
    this.#unconfirmed.add(call);
    return call;
  }

  *takeWithdrawals(): Generator<bigint> {
    for (let call = this.take(this.#withdrawals); call; call = this.take(this.#withdrawals)) yield call.operationId;
  }

  /** Notes that the call waits. A cancelled one stays unconfirmed until its result. */
  confirm(call: Call, isCancelled: boolean): void {
    this.byId.set(call.operationId, call);
    if (!isCancelled) this.#unconfirmed.delete(call);
  }

  /** Paces the cancellation of an acquire. Returns false if the caller is to send it at once instead. */
  withdraw(call: Call): boolean {
    if (!this.byId.has(call.operationId) || this.#unconfirmed.has(call)) return false;
    if (!this.repeats.has(call)) this.#withdrawals.add(call); // A repeat brings its cancellation along.
    return true;
  }

  repeat(call: Call): void {
    this.forget(call);
    this.repeats.add(call);
  }

  /** Queues every wait for a new stream. */
  resend(): void {
    for (const call of this.byId.values()) this.repeat(call);
  }

  /** Drops what remains to be sent or confirmed for a call. */
  forget(call: Call): void {
    for (const each of [this.repeats, this.#withdrawals, this.#unconfirmed]) each.delete(call);
  }
}
