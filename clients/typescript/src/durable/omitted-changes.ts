/**
 * Warns of one call's omitted changes when it ends, and holds its replay for them.
 *
 * changes/omissions.ts has the rules. A change that a call only may have made keeps its notice:
 *   * A context that is too large to compare is mostly a catalogue to read, and nothing can read `#private` fields.
 *   * Job scope is the author's word that a result from another occurrence is enough.
 */

import { callId } from "../base/codec/keys.js";
import { quoted } from "../base/descriptions.js";
import { CallNotice, CallState } from "../base/generated/tenure/v1/job_pb.js";
import { warnOnce } from "../base/log.js";
import type { Entry } from "../jobs/reporting/call-log.js";
import { watchFields } from "./changes/arguments.js";
import { readPart } from "./changes/containers.js";
import { digestField } from "./changes/fields.js";
import { type Caller, explain, type Field, findField, nameFields } from "./changes/omissions.js";
import { type Changes, listOmissions, type Omission } from "./changes/patches.js";
import { Plan } from "./changes/plans.js";
import { nameField, SwitchedFields } from "./changes/switched-fields.js";
import { decideUnrestored } from "./decisions.js";
import { adviseVaries } from "./explanations.js";
import type { Named } from "./facts.js";
import { holdPath } from "./holds.js";
import type { Inputs } from "./inputs/inputs.js";
import type { RunState } from "./state.js";

/** Of the stored omissions of one call, as JSON. */
const LENGTH_MAX = 20_000;
const ADVISED_MAX = 5;
/** An older client has stored this as the changes of a step that changed a private or secret part of an argument. */
const UNNAMED = '{"occurrence":"","token":0}';

/** Returns a promise that holds the occurrence and rejects, or nothing if the handler may continue. */
export function holdUnlessAccepted(state: RunState, about: Named, why: string): Promise<never> | undefined {
  if (decideUnrestored(state.facts, about.key).action !== "hold") return undefined;
  return holdPath(state, about, why, "state").then((error) => Promise.reject(error));
}

interface Subject {
  about: Named;
  caller: Caller;
  isNested: boolean;
  given: readonly unknown[];
  /** An effect's `this`, which is also the first of `given`. */
  self: object | undefined;
  inputs: Inputs | undefined;
  roots: readonly object[];
  isStep: boolean;
}

export class OmittedChanges {
  /** True if the encoded changes have only the digests of the inputs. */
  hasOnlyInputs = false;
  /** The digests that an effect's record has, and that its result needs not. */
  recordedInputs = "";
  readonly #entry: Entry;
  #omissions: Omission[] = [];
  #compareArguments: ((roots: readonly object[]) => Omission[]) | undefined;
  #switched: SwitchedFields | undefined;
  #whyLost = "";
  #isMerged = false;
  #hasChangedInputs = false;

  constructor(
    private readonly state: RunState,
    private readonly call: Subject,
  ) {
    this.#entry = state.context.callLog.current;
  }

  /** Takes a snapshot of the arguments, before the call's function runs. */
  watchArguments(): void {
    const { given, self } = this.call;
    if (!given.length || this.#compareArguments) return;
    this.#compareArguments = watchFields(given.map((each) => (each === self ? undefined : each)));
    this.#switched = self && new SwitchedFields(self);
  }

  /** The digests to store beside the outcome, if any. */
  get inputs(): string | undefined {
    const digests = this.#hasChangedInputs ? this.call.inputs?.digestUnchanged() : this.call.inputs?.digests;
    return digests && digests !== this.recordedInputs ? digests : undefined;
  }

  /** A step can run again. An effect must keep its result, and its record has the digests of its arguments. */
  get mayDropInputs(): boolean {
    return !this.call.isStep;
  }

  /** Runs the function of a call that has no loop's context. */
  invoke<T>(work: () => T | PromiseLike<T>): T | PromiseLike<T> {
    return this.#switched ? this.#switched.watch(work) : work();
  }

  /** Returns the omissions to store: these, and those in the arguments. Warns of them unless the changes are lost. */
  collect(inContext: Omission[], { isLost = false } = {}): Omission[] {
    const omissions = shorten([...inContext, ...(this.#compareArguments?.(this.call.roots) ?? [])]);
    this.#warn(omissions, { isLost, isShown: true });
    return omissions;
  }

  /** An enclosing call's replay skips this one, so then only a notice from now can make that success doubtful. */
  #warn(all: Omission[], { isLost = false, isShown = false }): void {
    const { context, replay, handOver, restorer } = this.state;
    const { about } = this.call;
    this.#hasChangedInputs ||= all.some((each) => each.cause === "argument");
    const omissions = all.filter((each) => !this.#isExcused(each));
    const fields = omissions.map((each) => this.#find(each));
    for (const each of fields) restorer.omissions.made.add(each, about.key);
    if (!fields.length || isLost) return;

    handOver.hasUnstoredChanges = true;
    // A trial replay then meets the hold before anybody approves a call that rests on this state.
    if (omissions.some((each) => each.cause !== "shared")) {
      replay.noteUnreplayable(`${about.name} has changed ${nameFields(fields)}`);
    }
    const warning = quoted(this.#explain(fields, "A replay that lacks the change is held for review"));
    warnOnce(context.log, warning, warning);
    if (isShown) this.showNotice();
  }

  #explain(fields: Field[], consequence: string): string {
    const own = fields.flatMap(({ omission }) => this.#findOwnField(omission) ?? []);
    const names = [...new Set(own)].slice(0, ADVISED_MAX).map((each) => `this.${each}`);
    const advice = names.length ? `. If the change does not matter, ${adviseVaries(names)}` : "";
    return `${this.call.about.name} ${explain(fields, consequence + advice, this.#whyLost)}`;
  }

  /** Returns the field of `this` that an omission is in. */
  #findOwnField({ cause, path: [root, field = ""] }: Omission): string | undefined {
    return cause === "argument" && this.call.inputs?.hasThis && root === 0 ? String(field) : undefined;
  }

  #isExcused(omission: Omission): boolean {
    const field = this.#findOwnField(omission);
    return field !== undefined && Boolean(this.call.inputs?.mayLose(field));
  }

  /** Returns the switched fields to store, if there are any, and warns of them. */
  collectSwitched(): Changes["switched"] {
    const switched = this.#switched?.find(this.call.roots) ?? {};
    const fields = Object.keys(switched).map(nameField);
    this.#warn(fields.map(inThis), { isShown: this.call.isNested });
    return fields.length ? switched : undefined;
  }

  /** Returns the stored changes of a call that has no loop's context, or "" if there are none. */
  encode(): string {
    const { context, restorer } = this.state;
    const omitted = this.collect([]);
    const switched = this.collectSwitched();
    const { inputs } = this;
    this.hasOnlyInputs = !omitted.length && !switched;
    if (this.hasOnlyInputs && !inputs) return "";
    const occurrence = callId(context.message.idempotencyKey);
    return JSON.stringify({
      occurrence,
      token: restorer.token,
      patches: [],
      shared: omitted.length > 0,
      omitted,
      switched,
      inputs,
    } satisfies Changes);
  }

  /** Notes that the caller gets a result with changes. */
  noteResult(): void {
    const { omissions } = this.state.restorer;
    const { about, caller } = this.call;
    this.#isMerged = omissions.isMerged(about.key, caller);
    omissions.callers.set(about.key, caller);
  }

  /** Takes the stored changes of an outcome that is replayed. An older client may have named no fields. */
  load(text: string): void {
    const { given, self, roots } = this.call;
    const { occurrence, patches = [], lost = "", shared, omitted, switched }: Changes = JSON.parse(text);
    const lacking = switched && self ? new SwitchedFields(self).listLacking(switched).map(inThis) : [];
    if (text === UNNAMED) {
      const first = given.findIndex((each) => typeof each === "object");
      this.add([{ cause: "argument", path: [first] }]);
    } else if (occurrence !== callId(this.state.context.message.idempotencyKey)) {
      if (patches.length || lost || shared || lacking.some((each) => !this.#isExcused(each))) this.showNotice();
    } else {
      this.add(lacking);
      this.#whyLost = lost;
      this.add(omitted ?? (lost || shared ? [{ cause: lost ? "unstored" : "hidden", path: [0] }] : []));
      if (!roots.length) this.add(patches.flatMap((each) => listOmissions(each.targets, "misfit")));
    }
  }

  /** Returns the inputs that differ from those of a stored outcome, or else from those of an effect's record. */
  listOtherInputs(text: string, placement?: { inputs: string; arguments: string }): string[] {
    const { inputs } = this.call;
    if (!inputs) return [];
    const { inputs: stored }: Partial<Changes> = JSON.parse(text || "{}");
    const digests = stored || placement?.inputs;
    return digests ? inputs.listOther(digests) : inputs.listOtherArguments(placement?.arguments ?? "");
  }

  add(omissions: Omission[]): void {
    this.#omissions = this.#omissions.concat(omissions);
  }

  /** Like `holdUnlessAccepted`, for the changes that the handler's objects lack now. */
  holdIfIncomplete(): Promise<never> | undefined {
    const { made, accepted } = this.state.restorer.omissions;
    const { about, isStep } = this.call;
    const lacking = this.#omissions.splice(0).filter((each) => !this.#isPresent(each) && !this.#isExcused(each));
    const fields = lacking.map((each) => this.#find(each)).filter((each) => !made.has(each, about.key));
    if (!fields.length) return undefined;
    this.showNotice();
    if (this.#isMerged || (isStep && fields.every((each) => accepted.has(each)))) return undefined;

    const consequence = "Accepting continues without that change: the old value stays, even if it is undefined";
    const holding = holdUnlessAccepted(this.state, about, this.#explain(fields, consequence));
    if (!holding && isStep) for (const each of fields) accepted.add(each);
    return holding;
  }

  #isPresent({ path, digest, edit, wasEmpty }: Omission): boolean {
    if (wasEmpty) return this.call.self !== undefined && readPart(this.call.self, path[1]) != null;
    if (digest) return digestField(this.call.given, path) === digest;
    return edit !== undefined && new Plan(this.call.roots, () => false).has(...edit);
  }

  #find(omission: Omission): Field {
    return findField(omission.cause === "argument" ? this.call.given : this.call.roots, omission);
  }

  /** Reports that the result is from a person or a lookup, so that the call's changes are unknown. */
  reportUnknown(): void {
    this.#entry.state = CallState.REUSED;
    this.showNotice();
  }

  showNotice(): void {
    this.state.notices.add(CallNotice.STATE_NOT_RESTORED, this.call.about, this.#entry);
  }
}

const inThis = (field: string): Omission => ({ cause: "argument", path: [0, field] });

/** Returns the distinct omissions. If they are too large to store, returns those of the objects around them. */
function shorten(omissions: Omission[]): Omission[] {
  const distinct = [...new Map(omissions.map((each) => [JSON.stringify(each), each])).values()];
  if (JSON.stringify(distinct).length <= LENGTH_MAX) return distinct;
  const hasValues = distinct.some((each) => each.edit || each.digest);
  const longest = distinct.reduce((most, each) => Math.max(most, each.path.length), 0);
  return shorten(distinct.map(({ cause, path }) => ({ cause, path: hasValues ? path : path.slice(0, longest - 1) })));
}
