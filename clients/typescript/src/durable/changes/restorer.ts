/**
 * Restores the changes of an attempt's replayed calls.
 *
 * Rules
 *   * A patch is *due* when its call returns, or a call with a later patch. Patches apply in the order in which they
 *     were made, and each only once to the same object.
 *   * A due patch overwrites another value than it has found, such as the time at which the handler started.
 *   * It waits instead if that value came from an unfinished call, which may run again. Once nothing is left to wait for,
 *     it may still append. Any other difference is a conflict, because `= 2` and `+= 1` look alike.
 *   * An object that other runs share is left alone.
 *
 * A *stamp* says when a patch was made: by which run, and in which slice (slices.ts). A *route* lists the containers
 * from a root down to the edited one. An edit *overlaps* if it has replaced an unfinished call's value.
 */

import { Omissions } from "./omissions.js";
import { type Edit, listOmissions, type Omission, type Patch } from "./patches.js";
import { Conflict, Plan } from "./plans.js";
import { claim } from "./sharing.js";
import type { Owner } from "./slices.js";
import { inSlice } from "./slices.js";

/** The key of a tool's loop, and the live contexts of that tool and of those that enclose it. */
export interface LoopState {
  readonly key: string;
  readonly roots: readonly object[];
  readonly firstValues: FirstValues;
}

/** The plain values that each context had before its first tool, by depth (models/loops/shared-data.ts). */
export type FirstValues = WeakMap<object, Map<number, unknown>>;

/** A call whose changes are recorded or restored. call-changes.ts implements it. */
export interface ChangingCall extends Owner {
  readonly about: { key: string; name: string; detail: string };
  readonly loop: LoopState;
  readonly parent: ChangingCall | undefined;
  readonly lineage: readonly ChangingCall[];
  readonly hasReturned: boolean;
  readonly isSaved: boolean;
  readonly omitted: {
    add(omissions: Omission[]): void;
    showNotice(): void;
    holdIfIncomplete(): Promise<never> | undefined;
  };
  noteSkipped(omissions: Omission[]): void;
}

/** The patches of one call that are not applied yet. */
export interface Backlog {
  readonly call: ChangingCall;
  readonly token: number;
  readonly patches: Patch[];
}

type Stamp = readonly [token: number, slice: number];

/** What this attempt has done to one container. */
interface History {
  /** The stamps of the patches that it or its parts have got. */
  readonly stamps: Set<string>;
  /** For each key that running calls have changed: those whose changes a replay may still lack. */
  readonly writes: Map<unknown, Set<ChangingCall>>;
  /** The last run whose positions in this sequence are no longer right. */
  shiftedToken: number;
}

export class Restorer {
  slice = 0;
  /** The loop in which each call was first made, by the call's key. */
  readonly loops = new Map<string, string>();
  readonly omissions = new Omissions();
  /** The calls of which an edit was skipped after they had returned. */
  readonly incomplete = new Set<ChangingCall>();
  readonly #run = Symbol();
  readonly #backlogs = new Set<Backlog>();
  readonly #histories = new WeakMap<object, History>();
  /** Every patch up to this stamp is due. */
  #dueUpTo: Stamp = [0, 0];
  /** The replayed patch whose edits the enclosing calls are recording as theirs. */
  #applying: Patch | undefined;

  constructor(readonly token: number) {}

  /** Notes that this run uses the containers. Returns whether another run has one of them. */
  claimAndCheckShared(containers: object[]): boolean {
    let isShared = false;
    for (const container of containers) {
      const isOwn = claim(container, this.#run);
      if (!isOwn) isShared = true;
    }
    return isShared;
  }

  /** Notes the edits of the present slice to the last container of `route`, and marks those that overlap. */
  noteEdits(call: ChangingCall, route: object[], edits: Edit[]): void {
    for (const each of route) this.#historyOf(each).stamps.add(String([this.token, this.slice]));
    const replayedPatchOverlaps = this.#applying?.targets.some((target) => target.edits.some((each) => each.overlaps));
    for (const edit of edits) {
      // A replayed edit keeps the overlap of its patch, and is no new write.
      const overlaps = this.#applying ? replayedPatchOverlaps : this.#noteWrite(call, route.at(-1) as object, edit.key);
      if (overlaps) edit.overlaps = true;
    }
    // A waiting patch may fit the state after this new write.
    if (this.#backlogs.size && !this.#applying) queueMicrotask(() => this.#applyAllThatFit({ includesUndue: true }));
  }

  add(backlog: Backlog): void {
    if (backlog.patches.length) this.#backlogs.add(backlog);
  }

  /** Makes the chosen calls' patches due, and applies the due patches. `isAheadOfWork` also applies others that fit. */
  restore(isChosen: (call: ChangingCall) => boolean, { isAheadOfWork = false } = {}): void {
    for (const backlog of this.#backlogs) {
      if (!isChosen(backlog.call)) continue;
      const last = stampOf(backlog, -1);
      if (compare(last, this.#dueUpTo) > 0) this.#dueUpTo = last;
    }
    this.#applyAllThatFit({ includesUndue: isAheadOfWork });
  }

  /** Gives the waiting patches of the chosen, returned calls their last chance. Returns those that still conflict. */
  settle(isChosen: (call: ChangingCall) => boolean): Backlog[] {
    const listWaiting = () => this.#inOrder().filter(({ call }) => call.hasReturned && isChosen(call));
    for (;;) {
      const hasAppliedOne = listWaiting().some((each) => this.#applyNext(each, { isLastChance: true }));
      if (!hasAppliedOne) return listWaiting();
      // Other patches may now fit in the ordinary way.
      this.#applyAllThatFit({ includesUndue: false });
    }
  }

  /** Drops a call's first remaining patch, which is applied or given up. */
  dropFirstPatch(backlog: Backlog): void {
    backlog.patches.shift();
    if (!backlog.patches.length) this.#backlogs.delete(backlog);
  }

  /** Returns whether the write overlaps that of another call, whose changes are not stored yet. */
  #noteWrite(call: ChangingCall, container: object, key: unknown): boolean {
    const { writes } = this.#historyOf(container);
    const unsaved = [...(writes.get(key) ?? [])].filter((each) => !each.isSaved);
    writes.set(key, new Set([...unsaved, call]));
    return unsaved.some((each) => !call.lineage.includes(each));
  }

  /** Applies patches until none fits. It starts over after each, because one patch can make an earlier one fit. */
  #applyAllThatFit({ includesUndue }: { includesUndue: boolean }): void {
    const advance = (each: Backlog): boolean => {
      if (!includesUndue && !this.#isDue(each)) return false;
      return this.#applyNext(each, { isLastChance: false });
    };
    let hasAdvanced = true;
    while (hasAdvanced) hasAdvanced = this.#inOrder().some(advance);
  }

  #inOrder(): Backlog[] {
    return [...this.#backlogs].sort((one, other) => compare(stampOf(one), stampOf(other)));
  }

  #isDue(backlog: Backlog): boolean {
    return compare(stampOf(backlog), this.#dueUpTo) <= 0;
  }

  /** Applies a call's first remaining patch. Returns false if it has a conflict. */
  #applyNext(backlog: Backlog, { isLastChance }: { isLastChance: boolean }): boolean {
    const { call, token, patches } = backlog;
    const patch = patches[0] as Patch;
    const stamp = String(stampOf(backlog));

    // Check all edits before any is written, so that a conflict leaves the state as it is.
    const isShifted = (sequence: object) => this.#historyOf(sequence).shiftedToken >= token;
    const plan = new Plan(call.loop.roots, isShifted);
    const touched: object[] = [];
    try {
      for (const { path, edits, exposed } of patch.targets) {
        const route = plan.follow(path);
        const isApplied = route.some((each) => this.#historyOf(each).stamps.has(stamp));
        if (isApplied) continue;
        const isShared = this.claimAndCheckShared(route);
        if (isShared || (exposed && route.length < path.length && this.#isDue(backlog))) {
          call.noteSkipped(listOmissions([{ path, edits }], isShared ? "shared" : "hidden"));
          continue;
        }
        const target = plan.find(path);
        for (const edit of edits) {
          // A value that another call has written, then or in this attempt, must not be overwritten.
          const overwrite = this.#isDue(backlog) && !edit.overlaps && !this.#historyOf(target).writes.has(edit.key);
          plan.add(target, edit, { overwrite, append: overwrite || isLastChance });
        }
        touched.push(...route);
      }
    } catch (error) {
      if (error instanceof Conflict) return false;
      throw error;
    }

    // The enclosing calls are running, and store these changes as theirs.
    inSlice(call.parent, () => {
      plan.apply();
      // `noteEdits` reads this when the slice ends, which is before `inSlice` returns.
      this.#applying = patch;
    });
    this.#applying = undefined;
    for (const each of touched) this.#historyOf(each).stamps.add(stamp);
    for (const each of plan.shifted) this.#historyOf(each).shiftedToken = token;
    this.dropFirstPatch(backlog);
    return true;
  }

  #historyOf(container: object): History {
    const history = this.#histories.get(container) ?? { stamps: new Set(), writes: new Map(), shiftedToken: 0 };
    this.#histories.set(container, history);
    return history;
  }
}

/** Returns when a remaining patch was made: by default, the first one. */
const stampOf = ({ token, patches }: Backlog, at = 0): Stamp => [token, patches.at(at)?.slice ?? 0];
const compare = (one: Stamp, other: Stamp): number => one[0] - other[0] || one[1] - other[1];
