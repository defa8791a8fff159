/**
 * Holds back the ending of a lease or a run until its earlier saves have their outcomes.
 *
 * Sending them in order is not enough. A save can wait in the backlog, or be rejected for load and sent again, and an
 * ending passes it in both cases.
 */

import type { Operation } from "../../base/generated/tenure/v1/session_pb.js";
import { classOf } from "./backlog.js";

function subjectOf({ value }: Operation["body"]): string {
  const { runId, name = "" } = value as { runId?: string; name?: string };
  return runId ?? `lease ${name}`;
}

export class Saves<Call extends { readonly body: Operation["body"] }> {
  /** The open saves and held endings of each lease or run, in order. The first is always a save. */
  readonly #queues = new Map<string, Set<Call>>();

  /** Notes a new call, and returns whether it must wait. */
  hold(call: Call): boolean {
    const subject = subjectOf(call.body);
    const queue = this.#queues.get(subject);
    if (classOf(call.body) === "save") this.#queues.set(subject, (queue ?? new Set<Call>()).add(call));
    return classOf(call.body) === "ending" && !!queue?.add(call);
  }

  /** Forgets a call, and returns the endings that no longer wait. */
  remove(call: Call): Call[] {
    const subject = subjectOf(call.body);
    const queue = this.#queues.get(subject);
    if (!queue?.delete(call)) return [];
    const endings = [];
    for (const first of queue) {
      if (classOf(first.body) === "save") return endings;
      queue.delete(first);
      endings.push(first);
    }
    this.#queues.delete(subject);
    return endings;
  }
}
