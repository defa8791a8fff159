/** The calls that wait for an operation id, and their order when there are more of them than free slots. */

import type { Operation } from "../../base/generated/tenure/v1/session_pb.js";

export const PENDING_MAX = 1_000;
/** Acquires can occupy every slot for hours, so calls that end work have extra slots. A sidecar accepts 1,024 in all. */
const ENDING_RESERVE = 24;
/** These go first, because they free what the others may wait for. A run's last report must precede its outcome. */
const ENDING = /^(releaseLease|(complete|fail)(Record|Run)|acknowledgeInterrupt|reportCalls)$/;

export const endsWork = (body: Operation["body"]): boolean => ENDING.test(`${body.case}`);

/** Returns the run or lease whose progress the call saves, or that it ends. */
function subjectOf(body: Operation["body"]): string {
  if (body.case === "checkpointLease" || body.case === "releaseLease") return `lease ${body.value.name}`;
  return body.value && "runId" in body.value ? body.value.runId : "";
}

export class Backlog<Call extends { readonly body: Operation["body"] }> {
  readonly #all = new Set<Call>();
  readonly #ending = new Set<Call>();
  /** The number of waiting steps and checkpoints of each subject. Its end must not overtake them. */
  readonly #saves = new Map<string, number>();

  add(call: Call): void {
    this.#all.add(call);
    this.#count(call, 1);
    if (endsWork(call.body) && !this.#saves.has(subjectOf(call.body))) this.#ending.add(call);
  }

  delete(call: Call): void {
    if (this.#all.delete(call)) this.#count(call, -1);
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

  #count({ body }: Call, change: number): void {
    if (!/^(saveStep|checkpoint)/.test(`${body.case}`)) return;
    const count = (this.#saves.get(subjectOf(body)) ?? 0) + change;
    if (count) this.#saves.set(subjectOf(body), count);
    else this.#saves.delete(subjectOf(body));
  }
}
