/**
 * What one call inside a tool changes in its loop's state. That is stored with the call's outcome, and includes the
 * changes of the calls inside it. If it cannot be stored or restored, only a later attempt is held.
 *
 * Comparing the state with a snapshot after each slice (changes/slices.ts) gives a *patch*. An object is *shared* if
 * other runs use it too, and is then never restored.
 */

import { callId } from "../base/codec/keys.js";
import { attachChanges } from "../base/codec/results.js";
import { VALUE_BYTES_MAX } from "../base/codec/values.js";
import { errorText, quoted } from "../base/descriptions.js";
import { warnOnce } from "../base/log.js";
import { Differences, pathTo } from "./changes/differences.js";
import { fieldOf, listChangedFields } from "./changes/fields.js";
import { type Cause, type Changes, type Key, listOmissions, type Omission, type Patch } from "./changes/patches.js";
import type { ChangingCall, LoopState } from "./changes/restorer.js";
import { inSlice, observe } from "./changes/slices.js";
import { isInExposed, routeTo, Snapshot, type Visit } from "./changes/snapshots.js";
import { Unrestored } from "./changes/unrestored.js";
import { show } from "./facts.js";
import type { OmittedChanges } from "./omitted-changes.js";
import type { RunState } from "./state.js";

export class Recording implements ChangingCall {
  /** The enclosing calls, and then this one. */
  readonly lineage: readonly Recording[];
  hasReturned = false;
  /** Why the changes cannot be stored, or "". */
  whyLost = "";
  readonly #patches: Patch[] = [];
  #snapshot: Snapshot | undefined;
  #isRunning = false;
  #hasResult = false;
  #hasChangedShared = false;
  #unrestored: Unrestored | undefined;
  #isBlind = false;
  /** What a replay leaves out, and the fields that it also lacks if the changes are lost. */
  readonly #omissions: Omission[] = [];
  readonly #changedFields: Key[][] = [];

  constructor(
    private readonly state: RunState,
    readonly about: { key: string; name: string; detail: string },
    readonly loop: LoopState,
    readonly parent: Recording | undefined,
    readonly omitted: OmittedChanges,
  ) {
    this.lineage = [...(parent?.lineage ?? []), this];
  }

  get hasChanges(): boolean {
    return this.#patches.length > 0;
  }

  /** True once the call has returned, and its changes are stored with its result or with an enclosing call's. */
  get isSaved(): boolean {
    return this.lineage.some((each) => each.hasReturned && each.#hasResult && !each.whyLost);
  }

  /** Restores the changes of this loop's replayed calls, so that this call's function sees them when it starts. */
  async catchUp(): Promise<void> {
    const { replay, restorer } = this.state;
    await replay.order.waitForReads();
    restorer.restore((call) => call.loop.key === this.loop.key, { isAheadOfWork: true });
    // Each tool call has a `loop` object of its own, so this selects the calls inside the same tool call.
    const isEarlierInTool = (call: ChangingCall) => call.loop === this.loop;
    await settleChanges(this.state, isEarlierInTool);
  }

  /** Runs the call's function, and collects the changes that it makes. */
  record<T>(work: () => T | PromiseLike<T>): Promise<T> {
    this.state.restorer.loops.set(this.about.key, this.loop.key);
    this.#isRunning = true;
    return observe(this, work);
  }

  startSlice(): void {
    this.#forEachRunning((call) => {
      call.#refreshSnapshot();
      if (call.#snapshot) call.#unrestored ??= new Unrestored(call.#snapshot);
    });
  }

  endSlice(): void {
    this.state.restorer.slice++;
    this.#forEachRunning((call) => call.#addPatch(this));
  }

  /** Returns the fields of a context that this call and those around it have changed, or undefined if that is unknown. */
  listChangedFields(root: object): Set<string> | undefined {
    inSlice(undefined, () => {}); // This ends the present slice, so that its changes are in the patches.
    const isFullyRecorded = this.lineage.every((call) => call.#hasAllChanges);
    if (!isFullyRecorded || Array.isArray(root)) return undefined;
    return new Set(this.lineage.flatMap((call) => call.#listPatchedFields(root)));
  }

  get #hasAllChanges(): boolean {
    return this.#isRunning && !this.whyLost && !this.#hasChangedShared && !this.#snapshot?.isPartial;
  }

  #listPatchedFields(root: object): string[] {
    const targets = this.#patches.flatMap((patch) => patch.targets);
    return targets.flatMap(({ path, edits }) => {
      const [rootIndex, field] = path;
      if (this.loop.roots[Number(rootIndex)] !== root) return [];
      const editsRootItself = field === undefined;
      return editsRootItself ? edits.map((edit) => String(edit.key)) : [String(field)];
    });
  }

  /** Returns the result to store. Without changes, that is `result` itself. */
  attachTo(result: Uint8Array): Uint8Array {
    this.#hasResult = true;
    const changes = this.encode((text) => attachChanges(result, text).length);
    return attachChanges(result, changes);
  }

  /**
   * Returns the changes as JSON, or why they are lost, or "" if there are none. `measure` returns the bytes that their
   * record would have.
   */
  encode(measure: (text: string) => number): string {
    const { context, restorer, replay } = this.state;
    // The changes of the replayed calls inside this one count as its own, so they are applied first.
    const [conflict] = restorer.settle((call) => call.lineage.includes(this));
    if (conflict) this.whyLost ||= `those of ${show(conflict.call.about)} were not restored`;
    this.#compareUnrestored();
    if (this.#isBlind) this.state.handOver.hasUnstoredChanges = true;
    const named = this.omitted.collect(this.#omissions, { isLost: this.whyLost !== "" });
    if (this.#isBlind) this.omitted.showNotice();
    const isIncomplete = named.length > 0 || this.#isBlind || this.#snapshot?.isPartial === true;
    const isNeeded = this.#patches.length > 0 || this.whyLost !== "" || isIncomplete;
    const { inputs, after } = this.omitted;
    if (!isNeeded && !inputs && !after) return "";

    const origin = { occurrence: callId(context.message.idempotencyKey), token: restorer.token };
    const text = JSON.stringify({
      ...origin,
      patches: this.#patches,
      shared: isIncomplete,
      inputs,
      after,
      omitted: named,
    } satisfies Changes);
    if (measure(text) > VALUE_BYTES_MAX) {
      if (!isNeeded && this.omitted.mayDropInputs) return "";
      this.whyLost ||= "they are too large";
    }
    if (!this.whyLost) return text;

    const why = `the changes of ${show(this.about)} to its context are not stored (${this.whyLost})`;
    context.log.warn(`a later attempt repeats a step, or is held at an effect: ${quoted(why)}. Keep plain data there`);
    replay.noteUnreplayable(why);
    this.omitted.showNotice();
    this.#omit("unstored", this.#changedFields);
    if (!this.#omissions.some((each) => each.cause === "unstored")) this.#omit("unstored", [[0]]);
    const omitted = this.omitted.collect(this.#omissions, { isLost: true });
    return JSON.stringify({ ...origin, lost: this.whyLost, omitted, inputs, after } satisfies Changes);
  }

  /** Takes the changes of a replayed outcome. They are restored when the call returns. */
  load(text: string): void {
    const { context, restorer } = this.state;
    // Two loops can make the same call of an effect. Its function ran once, so only the first loop gets the changes.
    const firstLoop = restorer.loops.get(this.about.key) ?? this.loop.key;
    if (!text || firstLoop !== this.loop.key) return;
    restorer.loops.set(this.about.key, this.loop.key);
    const { occurrence, token, patches, shared, omitted }: Changes = JSON.parse(text);
    // An effect with job scope may have happened in another occurrence, whose state is not this one's.
    if (occurrence !== callId(context.message.idempotencyKey)) return;
    // A named omission is shown only if this attempt lacks it.
    if (shared && !omitted?.length) this.omitted.showNotice();
    if (patches) restorer.add({ call: this, token, patches });
  }

  /** Notes that the caller gets the outcome now. */
  end(): void {
    this.hasReturned = true;
    this.#isRunning = false;
    this.#snapshot = undefined;
    this.#unrestored = undefined;
    this.#patches.length = 0;
    this.state.restorer.restore((call) => call === this);
  }

  /** Notes edits that the replay has left out. */
  noteSkipped(omissions: Omission[]): void {
    if (this.hasReturned) this.state.restorer.incomplete.add(this);
    this.omitted.add(omissions);
  }

  #omit(cause: Cause, paths: Key[][]): void {
    for (const path of paths) this.#omissions.push({ cause, path });
  }

  /** Keeps the edits of a shared object, by which a replay tells whether the object has them. */
  #omitShared(snapshot: Snapshot, visit: Visit): void {
    try {
      const differences = new Differences(snapshot);
      this.#omissions.push(...listOmissions([{ path: pathTo(visit), edits: differences.list(visit) }], "shared"));
      this.#omit("shared", differences.omitted);
    } catch {
      this.#omit("shared", listChangedFields(visit));
    }
  }

  #compareUnrestored(): void {
    if (!this.#unrestored) return;
    const { lost, omitted, isBlind } = this.#unrestored.compare();
    this.#omit("hidden", omitted);
    this.#isBlind = isBlind;
    for (const [visit, key] of lost) {
      const isShared = this.state.restorer.claimAndCheckShared(routeTo(visit).map((each) => each.container));
      this.#omit(isShared ? "shared" : "unstored", [fieldOf(visit, key)]);
      if (isShared) this.#hasChangedShared = true;
      else this.whyLost ||= "a change inside a typed array cannot be stored";
    }
  }

  /** Applies `action` to this call and those around it. A hook must not throw, so an error only loses the changes. */
  #forEachRunning(action: (call: Recording) => void): void {
    for (const call of this.lineage) {
      try {
        if (call.#isRunning && !call.whyLost) action(call);
      } catch (error) {
        call.whyLost = errorText(error);
      }
    }
  }

  /** Brings the snapshot up to date as a slice starts, so that the changes of other calls are not recorded here. */
  #refreshSnapshot(): void {
    const { context, restorer } = this.state;
    const { parent, loop } = this;
    // An enclosing call of the same loop has just refreshed its snapshot.
    if (parent?.loop === loop && !parent.whyLost && parent.#snapshot) {
      this.#snapshot = parent.#snapshot;
      return;
    }
    const isUpToDate = this.#snapshot?.listChanged().length === 0;
    if (isUpToDate) return;

    this.#snapshot = new Snapshot(loop.roots);
    restorer.claimAndCheckShared([...this.#snapshot.visits.values()].map((each) => each.container));
    if (!this.#snapshot.isPartial) return;
    const risk = `the context of ${quoted(this.about.name)} is too large to compare, so a replay may lack changes to it`;
    const warn = () => warnOnce(context.log, risk, `${risk}. Keep large data in a field that starts with "_"`);
    queueMicrotask(warn); // A logger must not run inside a hook.
  }

  /** Adds a patch with what the slice has changed. `writer` is the innermost call of the slice. */
  #addPatch(writer: Recording): void {
    if (!this.#snapshot) return;
    const { restorer } = this.state;
    const differences = new Differences(this.#snapshot);
    const patch: Patch = { slice: restorer.slice, targets: [] };
    for (const visit of this.#snapshot.listChanged()) {
      const route = routeTo(visit).map((each) => each.container);
      const isShared = restorer.claimAndCheckShared(route);
      if (isShared) {
        this.#hasChangedShared = true;
        this.#omitShared(this.#snapshot, visit);
        continue;
      }
      for (const each of listChangedFields(visit)) this.#changedFields.push(each);
      const edits = differences.list(visit);
      if (!edits.length) continue;
      restorer.noteEdits(writer, route, edits);
      patch.targets.push({ path: pathTo(visit), edits, ...(isInExposed(visit) && { exposed: true }) });
    }
    this.#omit("hidden", differences.omitted);
    if (patch.targets.length) this.#patches.push(patch);
  }
}

/** Restores the remaining changes of some calls, or holds the occurrence. */
export async function settleChanges({ restorer }: RunState, isChosen: (call: ChangingCall) => boolean): Promise<void> {
  for (;;) {
    const [conflict] = restorer.settle(isChosen);
    for (const call of restorer.incomplete) {
      restorer.incomplete.delete(call);
      const holding = call.omitted.holdIfIncomplete();
      if (holding) await holding;
    }
    if (!conflict) return;
    const omissions = listOmissions(conflict.patches[0]?.targets ?? [], "misfit");
    restorer.dropFirstPatch(conflict);
    const { omitted } = conflict.call;
    omitted.showNotice();
    omitted.add(omissions);
    await omitted.holdIfIncomplete();
  }
}
