/**
 * What one attempt knows about its own steps and effects: how they nest, who has made them, and which were rejected.
 *
 * A call is *rejected* if Tenure has made it throw, and not the user's function. The attempt then cannot succeed.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { invalid } from "../base/arguments.js";
import { now } from "../base/clock.js";
import { RecentHashes } from "../base/codec/hashes.js";
import { callId } from "../base/codec/keys.js";
import { errorText, quoted } from "../base/descriptions.js";
import {
  ApprovalRejected,
  type InvalidArgument,
  LimitReached,
  OverBudget,
  RecordFailed,
  RecordUnknown,
} from "../base/errors.js";
import type { CallKind } from "../base/generated/tenure/v1/job_pb.js";
import type { OlderReading } from "../base/inputs/older-digests.js";
import type { RunContext } from "../jobs/context.js";
import type { CallObserver } from "../jobs/extensions.js";
import { unwrap } from "../jobs/failures.js";
import { isRun, toolContexts } from "../jobs/marks.js";
import type { Calls } from "../jobs/unawaited.js";
import { Approvals } from "./approvals.js";
import type { Call, Callee, OpenCall, RunUserCode, TakenNumbers } from "./calls.js";
import type { LoopState } from "./changes/restorer.js";
import { Restorer } from "./changes/restorer.js";
import { decideAfterStop } from "./decisions.js";
import type { Facts } from "./facts.js";
import { HandOver } from "./hand-overs.js";
import type { Failures } from "./keyed-tries.js";
import { Notices } from "./notices.js";
import { Path } from "./path.js";
import { StepScan } from "./read-ahead.js";
import { Replay } from "./replay.js";
import { UnfinishedCalls } from "./unfinished-calls.js";

const DEPTH_MAX = 60;
/** Makes the account treat a finished call like a failed try, whose cost the next attempt needs again. */
const PAID_AGAIN = Symbol();

/** The handler, or one invocation of a step's or an effect's function. */
export interface Scope {
  readonly state: RunState;
  /** The innermost enclosing call that has an entry in the journal. */
  readonly journaled?: OpenCall | undefined;
  /** Set inside a tool that has a context. */
  readonly loop?: LoopState | undefined;
  /** True inside any tool. */
  readonly isInLoop?: boolean | undefined;
  /** The ids of the enclosing calls, outermost first. */
  readonly inside: readonly string[];
  /** For each kind of identical steps, the numbers of those that are running or have returned. */
  readonly taken: Map<string, TakenNumbers>;
}

/** The error of a call, and the ids of the calls that enclose it. */
interface Failure {
  readonly error: unknown;
  readonly inside: readonly string[];
}

const scopes = new AsyncLocalStorage<Scope>();

export class RunState {
  /** Stands for this attempt, without keeping it in memory. */
  readonly id = Symbol();
  readonly keyedFailures: Failures = new Map();
  /** Explains a call that a fallback keeps from being tried again. */
  keptError = "";
  readonly path: Path;
  readonly facts: Facts;
  readonly approvals: Approvals;
  readonly handOver: HandOver = new HandOver(this);
  readonly replay: Replay;
  readonly stepScan: StepScan;
  readonly notices: Notices;
  readonly restorer: Restorer;
  readonly unfinished = new UnfinishedCalls();
  /** The ids of the tool calls whose errors the model was told. It may try their work again. */
  readonly abandoned = new Set<string>();
  /** The ids of the calls directly around an effect that an operator has settled as done. */
  readonly aroundSettled = new Set<string>();
  /** The effects that still run, or have failed and may have happened. A tool that ends around one stops its loop. */
  readonly uncertainEffects = new Map<string, Failure>();
  /** The steps that this attempt has stored or replayed, by key. */
  readonly storedSteps = new Set<string>();
  /** The end of each running step's latest call, by key. The next call with that key waits for it. */
  readonly stepEnds = new Map<string, Promise<void>>();
  /** For each effect, the fingerprint of the arguments that it was done with, and the digests of its inputs. */
  readonly effectArguments = new Map<string, [fingerprint: string, inputs: string]>();
  /** The identities that effects have given their own arguments by changing them. */
  readonly mutated = new Set<string>();
  /** The steps that every attempt repeats for their size, by key, each with the id of the call around it. */
  readonly paidAgain = new Map<string, string | undefined>();
  readonly hashes = new RecentHashes();
  readonly #root: Scope = { state: this, inside: [], taken: new Map() };
  readonly #firstCallees = new Map<string, Callee>();
  readonly #rejected = new Map<unknown, Failure>();

  constructor(
    readonly context: RunContext,
    readonly calls: Calls,
    readonly observer: CallObserver,
  ) {
    this.path = new Path(context);
    this.facts = this.path.facts;
    this.approvals = new Approvals(context, this.path);
    this.replay = new Replay(context, this.path);
    this.stepScan = new StepScan(context);
    this.notices = new Notices(context);
    this.restorer = new Restorer(Number(context.message.token));
  }

  get scope(): Scope {
    const scope = scopes.getStore();
    return scope?.state === this ? scope : this.#root;
  }

  /** What is needed to read the inputs of a call from the present scope. A replay restores the state of its loops. */
  get reading(): OlderReading {
    const roots = this.scope.loop?.roots ?? [];
    const isIgnored = (value: object) => isRun(value) || toolContexts.has(value) || roots.includes(value);
    return { ageMs: now() - this.context.receivedAt, isIgnored };
  }

  /** Calls `read`. If an input is unsupported, the attempt fails and starts no fallback, even if it catches the error. */
  readInputs<T>(read: () => T): T {
    try {
      return read();
    } catch (error) {
      this.reject(Symbol(), error);
      this.stopEffects(errorText(error));
      throw error;
    }
  }

  /** Calls a user's function inside the call with this key. */
  enter<T>(key: string, work: () => T, journaled = this.scope.journaled): T {
    this.observer.hasPerformed = true;
    this.context.waits.noteProgress();
    const inside = [...this.scope.inside, callId(key)].slice(0, DEPTH_MAX);
    return scopes.run({ ...this.scope, journaled, inside, taken: new Map() }, work);
  }

  /** Calls `work` in an earlier scope. A framework's callbacks may run in the context of another task. */
  resume<T>(scope: Scope, work: () => T): T {
    return scopes.run(scope, work);
  }

  /**
   * Throws if another function or `this` has made the same call in this attempt. If the call has a key, an
   * equal copy of `this` is no conflict.
   */
  checkSameCallee(call: Call<unknown>, identity: string, hasKey = false): void {
    const { fn, self } = call.callee;
    const first = this.#firstCallees.get(identity) ?? call.callee;
    this.#firstCallees.set(identity, first);
    if (fn !== first.fn) {
      const remedy = "Wrap a function once, outside of loops, and pass what differs as arguments";
      throw conflictError(call, "two functions", remedy);
    }
    if (self === first.self) return;
    const isExcusedCopy = hasKey && call.inputs?.isCopyOfThis(first.self);
    if (isExcusedCopy) return;
    throw conflictError(call, "two objects", "Pass what tells them apart as an argument, or return it from { key }");
  }

  /**
   * Runs a call, and records its error as a rejection if Tenure has caused it. `work` must run the user's code through
   * the function that it is given.
   */
  async watch<T>(
    call: Call<T>,
    kind: CallKind,
    key: string,
    journaled: OpenCall | undefined,
    work: (runUserCode: RunUserCode) => Promise<T>,
  ): Promise<T> {
    const { description, shown } = call;
    const ownErrors = journaled?.ownErrors ?? new Set<unknown>();
    const runUserCode = collectErrorsIn(ownErrors);
    const perform = async (): Promise<T> => {
      this.context.throwIfEnded();
      return await this.#countCost(call, key, () => work(runUserCode));
    };
    const start = () => this.path.whileOpen(key, () => (journaled ? journaled.run(key, perform) : perform()));

    this.forget(key);
    try {
      if (!shown) return await start();
      return await this.context.callLog.record({ kind, key, ...description, ...shown }, start);
    } catch (error) {
      this.#noteIfRejected(key, error, ownErrors);
      if (journaled) this.#noteIfUnfinished(call, key, journaled, error);
      throw error;
    }
  }

  #noteIfUnfinished({ description, shown }: Call<unknown>, key: string, journaled: OpenCall, error: unknown): void {
    const { inside, journaled: parent } = this.scope;
    const isInDoubt = this.facts.doubts.has(key);
    const isRefusal = (each: unknown) => each instanceof OverBudget || each instanceof LimitReached;
    const causes = [error, (error as Error | undefined)?.cause].flatMap((each) => unwrap(each, this.context.providers));
    const isRefused = !parent && journaled.ownErrors.has(error) && causes.some(isRefusal);
    if (!(journaled.isUnknown || isInDoubt || isRefused)) return;
    this.unfinished.add({ ...description, key, error, inside, site: shown?.site, isInDoubt }, journaled.location);
  }

  async #countCost<T>(call: Call<T>, key: string, work: () => Promise<T>): Promise<T> {
    let value: T | undefined;
    try {
      await this.observer.saving(key, async () => {
        value = await work();
        const wrapsRepeat = call.isWrapper && [...this.paidAgain.values()].some((id) => id === callId(key));
        if (wrapsRepeat || this.paidAgain.has(key)) throw PAID_AGAIN;
      });
    } catch (error) {
      if (error !== PAID_AGAIN) throw error;
    }
    return value as T;
  }

  /** Records a call's error as a rejection, unless the handler may catch that error and still succeed. */
  #noteIfRejected(key: string, error: unknown, ownErrors: Set<unknown>): void {
    const isStoredAnswer = error instanceof RecordFailed || error instanceof ApprovalRejected;
    const mayBeCaught = ownErrors.has(error) || isStoredAnswer;
    // If the run has ended, any error may be due to the abort, so the end itself is recorded as the rejection.
    const ended = this.context.findStop();
    if (ended || !mayBeCaught) this.reject(key, ended ?? error);
  }

  /** Records that Tenure has rejected a call, so that the attempt fails even if the handler catches the error. */
  reject(key: unknown, error: unknown): void {
    this.#rejected.set(key, { error, inside: this.scope.inside });
  }

  /** Drops what an earlier call with this key has left behind, because the call is made again. */
  forget(key: string): void {
    this.#rejected.delete(key);
    this.uncertainEffects.delete(key);
    this.unfinished.forget(key);
  }

  /** Returns the first rejection that still stands: of the whole attempt, or of the calls inside the one with `key`. */
  findRejection(key?: string): Failure | undefined {
    for (const each of this.#rejected.values()) if (!key || each.inside.includes(callId(key))) return each;
    return undefined;
  }

  throwIfRejected(key?: string): void {
    const rejection = this.findRejection(key);
    if (rejection) throw rejection.error;
  }

  /** Lets no further effect start, because the handler gets an error that an undisturbed run would not get. */
  stopEffects(why: string): void {
    this.facts.whyNoEffects ||= why;
    this.facts.claimHold(why); // The handler now leaves its path for a known reason, which needs no second hold.
  }

  get hasStoppedEffects(): boolean {
    return Boolean(this.facts.whyNoEffects);
  }

  /** Throws after `stopEffects`. An effect that has begun may finish, with the calls inside it. */
  throwIfStopped(what: string): void {
    const isInEffect = this.approvals.hasBegun(this.scope.inside);
    const { action, why } = decideAfterStop(this.facts, { isInEffect });
    if (action === "run") return;
    throw new RecordUnknown(`${what} has not started, because ${why}`, { reason: "RECORD_UNKNOWN" });
  }
}

/** Returns the error for two different calls that share a key. */
export function conflictError({ name, description }: Call<unknown>, what: string, remedy: string): InvalidArgument {
  const problem = `${quoted(name)} (${quoted(description.detail)}) was called with ${what}, which would share one result`;
  return invalid("key", `${problem}. ${remedy}`);
}

function collectErrorsIn(errors: Set<unknown>): RunUserCode {
  return async (code) => {
    try {
      return await code();
    } catch (error) {
      errors.add(error);
      throw error;
    }
  };
}
