/** The calls that wait for an operation id, and their order when there are more of them than free slots. */

import type { Operation } from "../../base/generated/tenure/v1/session_pb.js";
import { CALL_CLASSES } from "./generated/classes.js";
import { PENDING_MAX } from "./requests.js";

/** Under overload, slow calls can occupy every slot, so endings have extra slots. A sidecar accepts 1,024 in all. */
const ENDING_RESERVE = 24;

export const classOf = (body: Operation["body"]) => CALL_CLASSES[`${body.case}`];
/** Endings go first, because they free what the others may wait for. A run's last report must precede its outcome. */
export const goesFirst = (body: Operation["body"]): boolean => classOf(body) === "ending" || classOf(body) === "report";

export class Backlog<Call extends { readonly body: Operation["body"] }> {
  readonly #all = new Set<Call>();
  readonly #ending = new Set<Call>();

  add(call: Call): void {
    this.#all.add(call);
    if (goesFirst(call.body)) this.#ending.add(call);
  }

  delete(call: Call): void {
    this.#all.delete(call);
    this.#ending.delete(call);
  }

  /** Returns whether a further call would have to wait for a slot. */
  isFull(pending: number): boolean {
    return pending + this.#all.size >= PENDING_MAX;
  }

  /** Yields the calls that may be sent while `pending` operations are unanswered. */
  *admissible(pending: number): Generator<Call> {
    const isCrowded = pending + this.#all.size > PENDING_MAX;
    if (isCrowded && pending < PENDING_MAX + ENDING_RESERVE) yield* this.#ending;
    if (pending < PENDING_MAX) yield* this.#all;
  }
}
