/**
 * The journal of an occurrence: the errors that its handler has caught, and the order and location of its calls.
 *
 * For example, `ship(7)` fails, and the handler catches that and calls `refund(7)`. Each call gets an entry (`add`,
 * `start`, `end`). Before the refund begins, the changed entries are saved as one page. The process then crashes. In
 * the next attempt, `restore` sees that an effect has followed the error, and marks the error as bound. `ship(7)` takes
 * its entry (`find`, `claim`) and throws the error again, so no parcel follows the refund.
 *
 * This module has no clock or I/O. journaled-calls.ts calls it, and entries.ts describes the stored fields.
 */

import {
  type Answer,
  type Entry,
  hasFailed,
  holdsNumber,
  isNewWork,
  lineOf,
  newEntry,
  Owed,
  type Page,
  type Stop,
} from "./entries.js";
import type { TaskLocation } from "./locations.js";

const NO_ENTRIES: ReadonlySet<Entry> = new Set();

export class Journal {
  /** The owed calls inside a call that has since succeeded without them. Replaying it does not reach them. */
  readonly leftOut = new Set<Entry>();
  readonly entries = new Map<string, Entry>();
  /** The entries of earlier attempts, in order, each with a copy that this attempt does not change. */
  readonly recorded = new Map<Entry, Readonly<Entry>>();
  lastPage: Page | undefined;
  isConcurrent = false;
  answers: Answer[] = [];
  bypassed: Record<string, string[]> = {};
  isUncounted = false;
  withheld: string[] = [];
  /** As `Page.stopped_before`. */
  readonly stops = new Map<string, Stop>();
  /** True if a replay would need one of the unsaved changes. Most sequential handlers never write a page. */
  needsSaving = false;
  /** Counts the starts and ends of this attempt's calls. */
  events = 0;
  /** The unclaimed entries, under each name that `indexesOf` gives them. */
  readonly #unclaimed = new Map<string, Set<Entry>>();
  /** The groups of steps whose arguments do not say which item they are for. */
  readonly #sharedByItems = new Set<string>();
  readonly #unbound = new Set<Entry>();
  readonly #unsaved = new Set<Entry>();
  #unsavedEffects: Record<string, number> = {};

  constructor(readonly token: number) {}

  /** Reads the pages. `happened` has the last run's token for each effect that may have happened, by its id. */
  restore(pages: Page[], happened: Map<string, number>): void {
    this.lastPage = pages.at(-1);
    if (!this.lastPage) return;
    this.isConcurrent = this.lastPage.concurrent;
    this.needsSaving = true;
    for (const [group, stop] of Object.entries(this.lastPage.stopped_before ?? {})) {
      // A worker that keeps no journal may have performed the call since.
      if (!happened.has(group)) this.stops.set(group, stop);
    }

    // A later page replaces the entries that have the same labels.
    const latest = new Map(pages.flatMap((page) => page.entries).map((entry) => [entry.label, entry]));
    for (const entry of inOrder(latest.values(), "ended")) this.entries.set(entry.label, entry);

    // Binding comes first, because every error that stays unbound is then dropped or marked for a retry.
    this.#bindRecorded(pages, this.lastPage.token, happened);
    this.#dropUnboundTries();
    this.#bindKeyedTries(pages, this.lastPage.token);
    const retried = new Set<string>();
    for (const entry of this.entries.values()) {
      entry.displaced ||= entry.stamp !== "" && retried.has(entry.group + entry.token);
      if (hasFailed(entry) && !entry.bound) {
        retried.add(entry.group + entry.token);
        markForRetry(entry);
      }
      if (entry.bare || entry.number > 0) this.#sharedByItems.add(entry.group);
      this.recorded.set(entry, { ...entry });
      this.#unsaved.add(entry);
    }

    this.#placeBehind();
    this.#indexAsUnclaimed();
    this.#collectLeftOut();
  }

  /** Sets `Entry.behind`. A counterpart has the group or the line of a call that is tried again. */
  #placeBehind(): void {
    const retried = new Set<string>();
    const groupOf = (each: Entry) => `${each.token} ${each.group}`;
    let other: Entry | undefined;
    for (const entry of this.entries.values()) {
      if (other?.token !== entry.token) other = undefined;
      const hasGroup = other !== undefined && retried.has(groupOf(other));
      // Calls from one line with different keys are items themselves, which may leave the work list.
      if (entry.keyed && other && (hasGroup || lineOf(other) !== lineOf(entry))) entry.behind ||= other.label;
      const line = `${entry.token} ${lineOf(entry)}`;
      const isCounterpart = retried.has(groupOf(entry)) || (retried.has(line) && !hasGroup);
      if (entry.outcome === "retry") retried.add(groupOf(entry)).add(line);
      else if (entry.outcome === "result" && isCounterpart) other = entry;
    }
  }

  #isWithheld(entry: Entry): boolean {
    const other = this.entries.get(entry.behind);
    return entry.displaced || (other !== undefined && this.isUnclaimed(other));
  }

  get hasUnboundErrors(): boolean {
    return this.#unbound.size > 0;
  }

  #indexAsUnclaimed(): void {
    // An interrupted replay has reordered only the entries that it reached. The labels keep the original order.
    for (const entry of [...this.entries.values()].sort(compareLabels)) {
      for (const index of indexesOf(entry)) {
        const entries = this.#unclaimed.get(index) ?? new Set();
        this.#unclaimed.set(index, entries.add(entry));
      }
    }
  }

  /** Fills `leftOut` with the owed calls whose enclosing call has succeeded in a later attempt. */
  #collectLeftOut(): void {
    for (const parent of [...this.entries.values()].filter((each) => each.outcome === "result")) {
      for (const child of this.#listUnclaimed(byParent(parent.call))) {
        if (child.owed >= Owed.CALL && child.token < parent.token) this.leftOut.add(child);
      }
    }
  }

  /**
   * Binds each recorded error that an effect in `happened` has followed. `writerToken` is the token of the last page's run.
   * That run saved the page before its last effect, and so could not know whether the effect would happen.
   */
  #bindRecorded(pages: Page[], writerToken: number, happened: Map<string, number>): void {
    // The last effect is enough, unless the error is that effect's own doubt. Then the effect before it decides.
    const latest = listReachedEffects(pages, writerToken, happened).slice(-2);
    for (const entry of [...this.entries.values()].filter(hasFailed)) {
      const lastTryToken = happened.get(entry.call) ?? 0;
      const wasRetriedWithoutJournal = lastTryToken > writerToken && !entry.doubt;
      // A model request's error is not stored, and the error of a call that an older worker has retried is obsolete.
      if (entry.request || wasRetriedWithoutJournal) {
        entry.bound = false;
      } else if (entry.token === writerToken) {
        const others = entry.doubt ? latest.filter(({ call }) => call !== entry.call) : latest;
        entry.bound ||= others.some(({ at }) => at > entry.ended);
      }
    }
  }

  /** Drops the unbound failures of a retry loop that has succeeded, so that a replay succeeds at its first try. */
  #dropUnboundTries(): void {
    // For the label of each dropped try, that of the success which takes its place.
    const replacements = new Map<string, string>();
    for (const [entry, success] of this.findRecovered({ needsEqualArguments: true })) {
      if (entry.bound) continue;
      // The success takes the failed try's place, so that the handler's first call finds it.
      success.after = entry.after;
      success.task = entry.task;
      success.site = entry.site;
      success.late_ms = entry.late_ms;
      success.elapsed_ms = entry.elapsed_ms;
      if (success.token === entry.token) success.started = entry.started;
      replacements.set(entry.label, success.label);
      this.entries.delete(entry.label);
    }
    for (const entry of this.entries.values()) entry.task = replacements.get(entry.task) ?? entry.task;
  }

  /**
   * Binds the tries before a success with their key once any effect has followed it, even a rejected one. The handler
   * must come back to that effect with the same result.
   */
  #bindKeyedTries(pages: Page[], token: number): void {
    const times = pages.filter((page) => page.token === token).flatMap((page) => Object.values(page.effects));
    const lastEffectAt = times.reduce((last, at) => Math.max(last, at), 0);
    for (const [entry, success] of this.findRecovered()) {
      entry.bound ||= entry.series !== "" && success.token === token && success.ended < lastEffectAt;
    }
  }

  /** Returns the first unclaimed entry with the call's stamp. Nothing else finds a displaced entry. */
  findStamped(group: string, keyed: { digest(): string }): Entry | undefined {
    const [first] = this.#listUnclaimed(group).size ? this.#listUnclaimed(byStamp(group, keyed.digest())) : [];
    return first;
  }

  /** Returns, in order, the recorded calls that an unchanged handler makes without any new outcome. */
  listExpected(): Entry[] {
    // New work is itself expected, but its outcome is unknown, and so is every call that follows it.
    const withUnknownOutcome = new Set<string>();
    const unexpected = new Set<string>();
    for (const entry of inOrder(this.recorded.keys(), "started")) {
      const mayNotStart = withUnknownOutcome.has(entry.after) || unexpected.has(entry.task);
      if (mayNotStart) unexpected.add(entry.label);
      if (mayNotStart || isNewWork(entry)) withUnknownOutcome.add(entry.label);
    }
    return [...this.recorded.keys()].filter((each) => !unexpected.has(each.label));
  }

  /** Returns the first unclaimed entry that was called at this place. */
  find(group: string, location: TaskLocation): Entry | undefined {
    // Two tasks may both call `draft()`. Each gets its own result back, by the call that came before it.
    const ofTask = this.#listUnclaimed(byPlaceInTask(group, location.predecessorLabel, location.prerequisiteLabel));
    // Prefer the same line of code: a skipped try of a retry loop has the same predecessor as the call after the loop.
    for (const entry of ofTask) if (entry.site === location.site && !entry.displaced) return entry;
    for (const entry of ofTask) if (this.#mayClaim(entry, location)) return entry;
    // Last, accept the entry of another task, because the work list may have shrunk. That goes by the order of the
    // calls, which is reliable only if no plain `await` has delayed them.
    if (location.isLate) return undefined;
    for (const entry of this.#listUnclaimed(byPlace(group, location.predecessorLabel))) {
      if (!entry.late_ms && this.#mayClaim(entry, location)) return entry;
    }
    return undefined;
  }

  /** Returns an entry that followed an earlier call of this task, as when a deploy has inserted a call in between. */
  findNearby(group: string, location: TaskLocation): Entry | undefined {
    if (!this.#listUnclaimed(group).size) return undefined;
    for (const earlier of location.walkBack()) {
      for (const entry of this.#listUnclaimed(byPlace(group, earlier.predecessorLabel))) {
        if (this.#mayClaim(entry, location)) return entry;
      }
    }
    // The task may have waited for another task than before, such as at a semaphore.
    return [...this.#listUnclaimed(group)].find(
      (each) => each.task === location.prerequisiteLabel && this.#mayClaim(each, location),
    );
  }

  /** Returns whether a call may take the entry. An entry that is reserved for an item needs the same line of code. */
  #mayClaim(entry: Entry, location: TaskLocation): boolean {
    if (this.#isWithheld(entry)) return false;
    return entry.site === location.site || !this.#isReservedForLaterItem(entry, location);
  }

  /** Returns the most likely entry for a call whose place has changed, with the code or with the work list. */
  guess(group: string, location: TaskLocation): Entry | undefined {
    const nearby = this.findNearby(group, location);
    if (nearby) return nearby;
    for (const entry of this.#listUnclaimed(group)) {
      if (this.#isWithheld(entry)) continue;
      if (!this.#isReservedForLaterItem(entry, location)) return entry;
      if (this.#hasComeToItem(entry, location)) return entry;
    }
    return undefined;
  }

  /** Returns whether the call seems to be for the later item of the work list for which `entry` is reserved. */
  #hasComeToItem(entry: Entry, location: TaskLocation): boolean {
    const recordedPredecessor = this.entries.get(entry.after);
    // For example, the item used to follow the previous item's fallback, which is no longer needed.
    const isSameLine = entry.site === location.site;
    const followsOtherLine = recordedPredecessor?.site !== location.predecessor?.site;
    if (isSameLine && followsOtherLine) return true;

    // In a pool of tasks, another task takes the item while the recorded task is busy with a retry.
    const isPredecessorReached = recordedPredecessor?.token === this.token;
    return isPredecessorReached && !location.isRetry;
  }

  /**
   * Returns whether the entry is reserved for a later item of the work list. An item that is tried again may make new
   * calls of a step that all items share, and those must not get the later items' results.
   */
  #isReservedForLaterItem(entry: Entry, location: TaskLocation): boolean {
    const isRetriedCallItself = entry.outcome === "retry" && entry.after === location.predecessorLabel;
    if (isRetriedCallItself) return false;
    // A task that retries must also leave alone the calls of other tasks, which only ran beside its error.
    const owedMin = location.isRetry ? Owed.BESIDE : Owed.CALL;
    return this.#sharedByItems.has(entry.group) && entry.owed >= owedMin;
  }

  /** Takes a recorded entry for a call of this attempt, so that no other call finds it. */
  claim(entry: Entry): void {
    entry.displaced = false;
    entry.behind = "";
    for (const index of indexesOf(entry)) {
      const entries = this.#unclaimed.get(index);
      entries?.delete(entry);
      if (entries?.size === 0) this.#unclaimed.delete(index);
    }
  }

  listUnclaimedOf(group: string): Entry[] {
    return [...this.#listUnclaimed(group)];
  }

  isUnclaimed(entry: Entry): boolean {
    return this.#listUnclaimed(entry.group).has(entry);
  }

  /** Returns whether a step's number belongs to a recorded call that has not come yet. */
  isReserved(group: string, number: number): boolean {
    return this.#listUnclaimed(byNumber(group, number)).size > 0;
  }

  /** Returns the unclaimed entries inside a call. */
  listChildren(parent: Entry): Entry[] {
    const unclaimed = this.#listUnclaimed(byParent(parent.call));
    const children = inOrder(unclaimed, "ended").filter((each) => !this.leftOut.has(each));
    if (!hasFailed(parent)) return children;
    // A child that ended after the parent's failure belongs to the parent's next try.
    return children.filter((each) => compare(each, parent, "ended") < 0);
  }

  add(group: string): Entry {
    const entry = newEntry(`${this.token}.${++this.events}`, group);
    this.entries.set(entry.label, entry);
    return entry;
  }

  /** Records where a call starts, and returns the count of events. A recorded outcome keeps its order until `end`. */
  start(entry: Entry, location: TaskLocation): number {
    entry.after = location.predecessorLabel;
    entry.task = location.prerequisiteLabel;
    entry.site = location.site;
    if (!isNewWork(entry)) return ++this.events;
    // New work may be saved before it has an outcome. `end` gives it a provisional order, and queues it for saving.
    entry.outcome = "open";
    this.end(entry);
    return entry.started;
  }

  /** Records that the handler gets the entry's outcome now. `started` is what `start` has returned, if known. */
  end(entry: Entry, started = 0): void {
    entry.token = this.token;
    entry.ended = ++this.events;
    entry.started = started || entry.ended;
    entry.owed = Owed.NO;
    this.#unsaved.add(entry);
    if (hasFailed(entry) && !entry.bound) this.#unbound.add(entry);
    // Without concurrency or identical steps, the keys alone lead a replay to its results.
    this.needsSaving ||= this.isConcurrent || entry.number > 0;
  }

  /** Queues a changed entry, so that it is saved before the next effect. */
  amend(entry: Entry): void {
    this.#unsaved.add(entry);
    this.needsSaving = true;
  }

  /** Ends the entry of a call inside a replayed call, as if this attempt had made it. */
  endChild(child: Entry, parent: Entry): void {
    const { owed } = child;
    this.end(child);
    this.noteEffect(child.call);
    if (hasFailed(parent)) child.owed = owed; // The parent may be tried again, so the child stays owed.
  }

  /** Records that the attempt has come to an effect. */
  noteEffect(call: string): void {
    // The time of an effect matters only for binding the errors before it.
    if (!this.#unbound.size) return;
    this.#unsavedEffects[call] = ++this.events;
    this.needsSaving = true;
  }

  noteStop(group: string, call: string): void {
    this.stops.set(group, { token: this.token, call });
    this.needsSaving = true;
  }

  /** Records that the attempt has come to a call before which an earlier one may have stopped. */
  reachStop(group: string): void {
    const isOwnStop = this.stops.get(group)?.token === this.token;
    if (!isOwnStop) this.forgetStop(group);
  }

  forgetStop(group: string): void {
    if (this.stops.delete(group)) this.needsSaving = true;
  }

  /** Binds the errors that the handler got before this count of events. */
  bind(before: number): void {
    // An effect, a request for approval or a hand-over now depends on them, so replays repeat them until `release`.
    // Nothing outside depends on any other error, so its call is tried again.
    for (const entry of this.#unbound) {
      if (entry.ended >= before) return; // The set is in the order of the calls' ends.
      entry.bound = true;
      this.#unbound.delete(entry);
      this.#unsaved.add(entry);
      this.needsSaving = true;
    }
  }

  /** Returns the entries that this attempt has reached, in order. */
  listOwn(): Entry[] {
    return inOrder(this.entries.values(), "ended").filter((each) => each.token === this.token);
  }

  /**
   * Returns the failed tries that the handler itself has repeated until they succeeded, each with that success.
   * An equal key is enough to keep an error, which protects the effects after a retry with a new client.
   */
  findRecovered({ needsEqualArguments = false } = {}): Map<Entry, Entry> {
    const recovered = new Map<Entry, Entry>();
    const nextTries = new Map<string, Entry>();
    // Going backwards lets each failed try inherit the success of the try after it.
    for (const entry of inOrder(this.entries.values(), "ended").reverse()) {
      // The identical call that directly followed this one, or else the next identical one anywhere.
      const later = nextTries.get(byPlace(entry.group, entry.label)) ?? nextTries.get(entry.group);
      nextTries.set(entry.group, entry);
      nextTries.set(byPlace(entry.group, entry.after), entry);
      const isRetriedFailure = later && hasFailed(entry) && !entry.doubt && this.#isNextTry(entry, later);
      if (!isRetriedFailure || (needsEqualArguments && later.series !== entry.series)) continue;
      const lastTry = recovered.get(later) ?? later;
      if (lastTry.outcome === "result") recovered.set(entry, lastTry);
    }
    return recovered;
  }

  /** Returns whether the identical call `later` retries `entry`, and is not concurrent or for another item. */
  #isNextTry(entry: Entry, later: Entry): boolean {
    const overlaps = later.token === entry.token && later.started < entry.ended;
    if (overlaps) return false;
    if (later.after === entry.label) return true;
    if (!entry.bare) return true;
    // A bare step does not name its item. It is a retry if both tries follow identical calls, in a sequential handler.
    if (this.isConcurrent) return false;
    const beforeEntry = this.entries.get(entry.after);
    const beforeLater = this.entries.get(later.after);
    return beforeEntry !== undefined && beforeEntry.group === beforeLater?.group;
  }

  /** Lets the next attempt try these calls again, and makes it owe the calls that have followed them. */
  release(errors: Iterable<Entry>, owed: Owed): void {
    const released = new Set(errors);
    const own = this.listOwn();
    const first = own.findIndex((each) => released.has(each));
    if (first < 0) return;
    for (const entry of own.slice(first)) {
      if (released.has(entry)) markForRetry(entry);
      // A higher `Owed` demands more, and an earlier release may have set one.
      entry.owed = Math.max(entry.owed, released.has(entry) ? Owed.BESIDE : owed);
      this.#unsaved.add(entry);
    }
  }

  /** Forgets an error, so that its call is tried again. Unlike `release`, this makes no call owed. */
  discardError(entry: Entry): void {
    markForRetry(entry);
    this.#unbound.delete(entry);
    this.#unsaved.add(entry);
  }

  /** Returns the unsaved changes. An attempt's first page has the whole journal. */
  takePage(): Page {
    const page = {
      token: this.token,
      concurrent: this.isConcurrent,
      answers: this.answers,
      bypassed: { ...this.bypassed },
      uncounted: this.isUncounted,
      effects: this.#unsavedEffects,
      entries: [...this.#unsaved],
      withheld: this.withheld,
      stopped_before: Object.fromEntries(this.stops),
    };
    this.#unsaved.clear();
    this.#unsavedEffects = {};
    this.needsSaving = false;
    return page;
  }

  #listUnclaimed(index: string): ReadonlySet<Entry> {
    return this.#unclaimed.get(index) ?? NO_ENTRIES;
  }
}

const byPlace = (group: string, after: string) => `${group}@${after}`;
const byPlaceInTask = (group: string, after: string, task: string) => `${group}@${after}/${task}`;
const byNumber = (group: string, number: number) => `${group}#${number}`;
const byStamp = (group: string, stamp: string) => `${group}=${stamp}`;
const byParent = (id: string) => `>${id}`;

/** Returns, in order, the effects in `happened` that a run came to. `at` is the run's count of events at that time. */
function listReachedEffects(pages: Page[], token: number, happened: Map<string, number>) {
  const ownPages = pages.filter((page) => page.token === token);
  const reachedAt = new Map(ownPages.flatMap((page) => Object.entries(page.effects)));
  const effects = [...reachedAt].map(([call, at]) => ({ call, at }));
  return effects.filter(({ call }) => happened.has(call)).sort((a, b) => a.at - b.at);
}

/** Returns the names under which an unclaimed entry can be found. */
function indexesOf(entry: Entry): string[] {
  const { group, after, task, number, inside } = entry;
  const indexes = [group, byPlace(group, after), byPlaceInTask(group, after, task)];
  if (entry.stamp) indexes.push(byStamp(group, entry.stamp));
  if (inside) indexes.push(...inside.split("/").map(byParent));
  if (holdsNumber(entry)) indexes.push(byNumber(group, number));
  return indexes;
}

/** Orders entries by the last attempt that has reached them, newest first, and then by that attempt's events. */
function compare(one: Entry, other: Entry, event: "started" | "ended"): number {
  return other.token - one.token || one[event] - other[event];
}

/** Orders entries by when they were first called. A label is "TOKEN.EVENT". */
function compareLabels(one: Entry, other: Entry): number {
  const part = ({ label }: Entry, at: number) => Number(label.split(".")[at]);
  return part(one, 0) - part(other, 0) || part(one, 1) - part(other, 1);
}

function inOrder(entries: Iterable<Entry>, event: "started" | "ended"): Entry[] {
  return [...entries].sort((one, other) => compare(one, other, event));
}

function markForRetry(entry: Entry): void {
  entry.outcome = "retry";
  entry.error = "";
  entry.patches = "";
  entry.bound = false;
  entry.doubt = false;
}
