/**
 * The calls of an attempt that have thrown, but have neither failed nor succeeded.
 *
 * Such a call is *unfinished*: its effect may have happened, or a budget or a limit has kept it from working. Inside a
 * step or an effect, the second case is an ordinary error, whose fallback becomes a part of that call's result.
 *
 * Rules
 *   * No new effect starts if it may be the fallback of such a call. It may be if it has the same value of `key`, or if
 *     it follows the error, and is in a `catch` block or comes from a line that has made no effect so far.
 *   * A batch gets past that, because its next item comes from the same lines.
 *   * An effect that the handler's own timeout has left open is unfinished too. No call starts in that `catch` block.
 *   * The attempt cannot succeed or save a checkpoint, unless the handler has made the call again.
 */

import { callId } from "../base/codec/keys.js";
import { describe } from "../base/descriptions.js";
import type { Site } from "../base/stacks.js";
import type { EffectCall, Named } from "./facts.js";
import { listBlocks, mayCatchTimeout } from "./journal/handling.js";
import type { TaskLocation } from "./journal/locations.js";

const SHOWN_MAX = 3;

export interface Unfinished extends Named {
  error: unknown;
  inside: readonly string[];
  site: Site | undefined;
  /** The cluster itself holds the occurrence for such a call. */
  isInDoubt: boolean;
}

export class UnfinishedCalls {
  /** The effects that have been called, and have not ended. */
  readonly open = new Map<TaskLocation, Named>();
  /** By key. `number` counts the errors from 1. */
  readonly #calls = new Map<string, Unfinished & { number: number }>();
  /** Those of the effects so far, and of the unfinished calls. */
  readonly #lines = new Set<string>();
  #errors = 0;

  get size(): number {
    return this.#calls.size;
  }

  /** Forgets a call that is made again. */
  forget(key: string): void {
    this.#calls.delete(key);
  }

  add(call: Unfinished, location: TaskLocation): void {
    this.#calls.set(call.key, { ...call, number: ++this.#errors });
    this.noteLine(location);
  }

  noteLine(location: TaskLocation): void {
    this.#lines.add(location.line);
  }

  /** A step from the line of an unfinished call is the next item of a batch. */
  noteStep(location: TaskLocation): void {
    if (this.#lines.has(location.line)) location.passedErrors = this.#errors;
  }

  /** Lets an effect's task continue. */
  noteEffect(location: TaskLocation): void {
    location.passedErrors = this.#errors;
    this.noteLine(location);
  }

  /** Returns the call whose fallback a new effect may be. `running` is the id of the effect around it, if any. */
  findReplaced(effect: EffectCall, location: TaskLocation, site?: Site, running?: string): Unfinished | undefined {
    const keys = new Map<string, string | undefined>(); // Computing one for each call would slow a failing batch.
    for (const each of this.#calls.values()) {
      // An effect that has begun may finish, unless the unfinished call is one of its own.
      if (running && !each.inside.includes(running)) continue;
      if (!keys.has(each.name)) keys.set(each.name, effect.keyFor?.(each.name));
      if (keys.get(each.name) === each.key) return each;
      if (each.number <= location.passedErrors) continue;
      if (!this.#lines.has(location.line) || isInFurtherCatch(site, each.site)) return each;
    }
    return undefined;
  }

  /** Returns an open effect that a call's task has started and then left for a `catch` block, as after a lost race. */
  findTimedOut(location: TaskLocation): Named | undefined {
    const last = location.lastStartedInTask;
    if (!last || !location.isLate) return undefined;
    const others = [...this.open].filter(([each]) => each !== location);
    if (!others.length || !mayCatchTimeout(location.stack, last.stack)) return undefined;
    return others.find(([each]) => [...each.walkBack()].includes(last))?.[1];
  }

  /** Their calls need another try, whatever the handler throws. */
  listErrors(): unknown[] {
    return [...this.#calls.values()].filter((each) => !each.isInDoubt).map((each) => each.error);
  }

  /** Throws the errors that were caught: in the whole attempt, or inside the call with this key. */
  throwIfAny(key?: string, { countsDoubts = false } = {}): void {
    if (!this.#calls.size) return;
    const inside = [...this.#calls.values()].filter((each) => !key || each.inside.includes(callId(key)));
    const caught = inside.filter((each) => countsDoubts || !each.isInDoubt);
    const errors = [...new Set(caught.map((each) => each.error))];
    if (errors.length === 1) throw errors[0];
    const shown = errors.slice(0, SHOWN_MAX).map(describe).join("; ");
    if (errors.length) throw new AggregateError(errors, `${errors.length} calls are unfinished: ${shown}`);
  }
}

function isInFurtherCatch(site: Site | undefined, failed: Site | undefined): boolean {
  const around = listBlocks(failed?.deep ?? failed) ?? [];
  return listBlocks(site?.deep ?? site)?.some((each) => each.startsWith("catch") && !around.includes(each)) ?? false;
}
