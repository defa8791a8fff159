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
import { THIS } from "../base/inputs/callables.js";
import { warnOnce } from "../base/log.js";
import type { Entry } from "../jobs/reporting/call-log.js";
import type { CallInputs } from "./call-inputs.js";
import { type Caller, explain, type Field, findField, nameFields } from "./changes/omissions.js";
import { type Changes, listOmissions, type Omission } from "./changes/patches.js";
import { Plan } from "./changes/plans.js";
import { decideUnrestored } from "./decisions.js";
import { adviseVaries } from "./explanations.js";
import type { Named } from "./facts.js";
import { holdPath } from "./holds.js";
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

const NARROW_NAME =
  ". Nothing inside such a name is compared, so if it has an amount, add .FIELD for the changed field";

interface Subject {
  about: Named;
  caller: Caller;
  inputs: CallInputs | undefined;
  roots: readonly object[];
  isStep: boolean;
  /** False for an outermost effect, whose change to `this` gets a notice only from a replay that lacks it. */
  isShownAtOnce: boolean;
}

export class OmittedChanges {
  /** True if the encoded changes have only the digests of the inputs. */
  hasOnlyInputs = false;
  /** The digests that an effect's record has, and that its result needs not. */
  recordedInputs = "";
  /** True once the call's function has started. */
  hasRun = false;
  /** The digests of the inputs after the call, if it has changed them. */
  after: string | undefined;
  readonly #entry: Entry;
  #omissions: Omission[] = [];
  #changedInputs: string | undefined;
  #whyLost = "";
  #isMerged = false;

  constructor(
    private readonly state: RunState,
    private readonly call: Subject,
  ) {
    this.#entry = state.context.callLog.current;
  }

  /** The digests to store beside the outcome, if any. */
  get inputs(): string | undefined {
    const digests = this.#changedInputs ?? this.call.inputs?.digests;
    return digests && digests !== this.recordedInputs ? digests : undefined;
  }

  /** A step can run again. An effect must keep its result, and its record has the digests of its arguments. */
  get mayDropInputs(): boolean {
    return !this.call.isStep;
  }

  /** Returns the omissions to store: these, and those in the inputs. Warns of them unless the changes are lost. */
  collect(inContext: Omission[], { isLost = false } = {}): Omission[] {
    const changes = this.hasRun ? this.call.inputs?.findChanges(this.call.roots) : undefined;
    this.#changedInputs = changes?.inputs;
    this.after = changes?.after;
    const omissions = shorten([...inContext, ...(changes?.omitted ?? [])]);
    this.#warn(omissions, { isLost });
    return omissions;
  }

  /** An enclosing call's replay skips this one, so then only a notice from now can make that success doubtful. */
  #warn(omissions: Omission[], { isLost = false }): void {
    const { context, replay, handOver, restorer } = this.state;
    const { about } = this.call;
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
    if (this.call.isShownAtOnce || omissions.some((each) => each.input?.[0] !== THIS)) this.showNotice();
  }

  #explain(fields: Field[], consequence: string): string {
    const { inputs } = this.call;
    const names = [...new Set(fields.flatMap((each) => inputs?.nameVarying(each.omission) ?? []))].slice(
      0,
      ADVISED_MAX,
    );
    const advice = names.length ? `. If the change does not matter, ${adviseVaries(names, inputs?.varies)}` : "";
    const caution = names.some((each) => inputs?.hasFields(each)) ? NARROW_NAME : "";
    return `${this.call.about.name} ${explain(fields, consequence + advice + caution, this.#whyLost)}`;
  }

  /** Returns the stored changes of a call that has no loop's context, or "" if there are none. */
  encode(): string {
    const { context, restorer } = this.state;
    const omitted = this.collect([]);
    const { inputs, after } = this;
    this.hasOnlyInputs = !omitted.length;
    if (this.hasOnlyInputs && !inputs) return "";
    const occurrence = callId(context.message.idempotencyKey);
    return JSON.stringify({
      occurrence,
      token: restorer.token,
      patches: [],
      shared: omitted.length > 0,
      omitted,
      inputs,
      after,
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
    const { inputs, roots } = this.call;
    const changes: Changes = JSON.parse(text);
    const { occurrence, patches = [], lost = "", shared, omitted } = changes;
    const lacking = inputs?.listOlderOmissions(changes) ?? [];
    this.after = changes.after;
    if (text === UNNAMED) {
      const first = inputs?.objects.findIndex((each) => typeof each === "object") ?? -1;
      this.add([{ cause: "argument", path: [first] }]);
    } else if (occurrence !== callId(this.state.context.message.idempotencyKey)) {
      const isLacking = [...lacking, ...(omitted ?? [])].some((each) => !this.#isPresent(each));
      if (patches.length || lost || isLacking || (shared && !omitted?.length)) this.showNotice();
    } else {
      this.add(lacking);
      this.#whyLost = lost;
      this.add(omitted ?? (lost || shared ? [{ cause: lost ? "unstored" : "hidden", path: [0] }] : []));
      if (!roots.length) this.add(patches.flatMap((each) => listOmissions(each.targets, "misfit")));
    }
  }

  /** Returns the inputs that differ from those of a stored outcome, or else from those of an effect's record. */
  listOtherInputs(text: string, placement?: { inputs: string; arguments: string }): string[] {
    return this.call.inputs?.listOther(JSON.parse(text || "{}"), placement) ?? [];
  }

  add(omissions: Omission[]): void {
    this.#omissions = this.#omissions.concat(omissions);
  }

  /** Like `holdUnlessAccepted`, for the changes that the handler's objects lack now. */
  holdIfIncomplete(): Promise<never> | undefined {
    const { made, accepted } = this.state.restorer.omissions;
    const { about, isStep } = this.call;
    const lacking = this.#omissions.splice(0).filter((each) => !this.#isPresent(each));
    const fields = lacking.map((each) => this.#find(each)).filter((each) => !made.has(each, about.key));
    if (!fields.length) return undefined;
    this.showNotice();
    if (this.#isMerged || (isStep && fields.every((each) => accepted.has(each)))) return undefined;

    const consequence = "Accepting continues without that change: the old value stays, even if it is undefined";
    const holding = holdUnlessAccepted(this.state, about, this.#explain(fields, consequence));
    if (!holding && isStep) for (const each of fields) accepted.add(each);
    return holding;
  }

  #isPresent(omission: Omission): boolean {
    const { cause, edit } = omission;
    if (cause === "argument") return this.call.inputs?.lacks(omission, this.after) === false;
    return edit !== undefined && new Plan(this.call.roots, () => false).has(...edit);
  }

  #find(omission: Omission): Field {
    return findField(omission.cause === "argument" ? (this.call.inputs?.objects ?? []) : this.call.roots, omission);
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

/** Returns the distinct omissions. If they are too large to store, returns those of the objects around them. */
function shorten(omissions: Omission[]): Omission[] {
  const distinct = [...new Map(omissions.map((each) => [JSON.stringify(each), each])).values()];
  if (JSON.stringify(distinct).length <= LENGTH_MAX) return distinct;
  const hasValues = distinct.some((each) => each.edit || each.input);
  const longest = distinct.reduce((most, each) => Math.max(most, each.path.length), 0);
  return shorten(distinct.map(({ cause, path }) => ({ cause, path: hasValues ? path : path.slice(0, longest - 1) })));
}
