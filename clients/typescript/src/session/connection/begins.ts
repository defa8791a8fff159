/** Finds the records that a session may have begun without starting their work, because no caller got the response. */

import { BeginOutcome } from "../../base/generated/tenure/v1/dedup_pb.js";
import type { OperationResult } from "../../base/generated/tenure/v1/session_pb.js";

export class Begins {
  /** The keys, by the numbers of their calls. */
  readonly #unanswered = new Map<number, string>();
  /** The attempt at each key that a caller has got, until the cluster confirms its end. */
  readonly #working = new Map<string, number>();

  sent(call: number, key: string): void {
    this.#unanswered.set(call, key.normalize("NFC"));
  }

  /** Drops a call that has begun no record, or whose record has been ended again. */
  forget(call: number): void {
    this.#unanswered.delete(call);
  }

  /** Notes the response to a call. A new record counts as started only if its caller was still waiting. */
  answered(call: number, outcome: OperationResult["outcome"], hasCaller: boolean): void {
    if (outcome.case !== "beginRecord") return;
    const { record } = outcome.value;
    if (record && outcome.value.outcome === BeginOutcome.NEW) {
      if (!hasCaller) return; // Nobody will do the work, so the key stays listed as never started.
      this.#working.set(record.key.normalize("NFC"), record.attempt);
    }
    this.#unanswered.delete(call);
  }

  ended({ key = "", attempt }: { key?: string; attempt?: number }): void {
    if (this.#working.get(key.normalize("NFC")) === attempt) this.#working.delete(key.normalize("NFC"));
  }

  listNeverStarted(): string[] {
    return [...new Set(this.#unanswered.values())].filter((key) => !this.#working.has(key));
  }
}
