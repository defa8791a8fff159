/**
 * Reports the calls of a run to the cluster, which shows them to people.
 *
 * A report never changes a run: nothing waits for its response, and nothing here throws into a handler. Changes are
 * sent once a second, and ahead of the run's final report. If too many pile up, the oldest are dropped. One call is
 * fatal: the innermost that was running at an interrupt, or else whose error has ended the handler.
 */

import { AMOUNT_MAX, type Amount } from "../../base/amounts.js";
import { now } from "../../base/clock.js";
import { maskError } from "../../base/codec/secrets.js";
import { describeArguments, errorText, shorten } from "../../base/descriptions.js";
import { ApprovalRejected, Indefinite, RunEnded, Unavailable } from "../../base/errors.js";
import type { Run as RunMessage } from "../../base/generated/tenure/v1/job_pb.js";
import { CallKind, CallNotice, CallState } from "../../base/generated/tenure/v1/job_pb.js";
import { formatStack, listCauses, type Site } from "../../base/stacks.js";
import { isHandedOver, isWaiting } from "../../base/suspensions.js";
import type { Session } from "../../session/connection/types.js";
import { inCallSpan } from "./tracing.js";

const isRejection = (error: unknown): boolean => error instanceof ApprovalRejected;

const INTERVAL_MS = 1_000;
/** A shorter wait cannot be told from the round trip to the cluster, and is left out. */
const WAIT_MIN_MS = 250;
const CALLS_MAX = 1000;
const UNSENT_BYTES_MAX = 8e5;
const CALL_OVERHEAD_BYTES = 100;
const KEY_BYTES_MAX = 512;
const ERROR_BYTES_MAX = 1024;

/** How a call is shown. Its `input` and its `site` appear only after a failure. */
export interface Shown {
  kind: CallKind;
  name: string;
  detail?: string;
  key?: string;
  input?: unknown;
  site?: Site;
}

/** One call, as people see it. */
export class Entry {
  number = 0;
  state = CallState.RUNNING;
  notice = CallNotice.UNSPECIFIED;
  keyed = false;
  endedAt: number | undefined;
  failure = { error: "", arguments: "", traceback: "" };
  readonly cost: Amount = { micros: 0, tokens: 0 };
  readonly depth: number;
  /** True for a tool, until its own step or effect starts and takes over this entry. */
  isWrapper = false;

  constructor(
    readonly log: CallLog,
    readonly shown: Shown,
    readonly parent?: Entry,
    readonly startedAt = now(),
  ) {
    this.depth = parent ? parent.depth + 1 : -1;
  }

  get sites(): Site[] {
    return [this.shown.site ?? {}, ...(this.parent?.sites ?? [])];
  }

  /** The step or effect that stores this call's result: the call itself, or the nearest around it. */
  get storingCall(): Entry | undefined {
    return this.shown.key ? this : this.parent?.storingCall;
  }

  isInside(other: Entry): boolean {
    return this.parent === other || (this.parent?.isInside(other) ?? false);
  }

  charge(unit: keyof Amount, amount: number): void {
    this.cost[unit] = Math.min(this.cost[unit] + amount, AMOUNT_MAX);
    if (amount) this.log.publish(this);
  }

  /** Describes why the call did not finish. Its first failure stands. */
  fail(error: unknown, state = this.log.stateAfter(error)): void {
    const isAlreadyDescribed = this.state === CallState.FAILED || this.state === state;
    if (!isAlreadyDescribed) {
      const text = shorten(errorText(error), ERROR_BYTES_MAX);
      const traceback = formatMasked(error, this.sites);
      this.state = state;
      this.failure = { error: text, arguments: describeArguments(this.shown.input), traceback };
    }
    this.log.noteError(this, error);
  }

  end(): void {
    if (this.state === CallState.RUNNING) this.state = CallState.DONE;
    this.endedAt = this.endedAt ?? now();
    this.shown.input = undefined;
    this.log.running.delete(this);
    this.log.publish(this);
  }
}

/** The run whose calls are reported. */
export interface ReportedRun {
  readonly session: Session;
  readonly message: RunMessage;
  /** Returns whether the run is deferred if its handler throws `error`. */
  isDeferredBy(error: unknown): boolean;
}

/** Carries the innermost call across `await`. It is the current run's storage, because each further one slows promises. */
interface CallStorage {
  getStore(): { entry?: Entry } | undefined;
  run<T>(store: { entry?: Entry }, work: () => T): T;
}

export class CallLog {
  readonly running = new Set<Entry>();
  /** Stands for the handler's own code, and is sent only if it is fatal. */
  readonly #handler = new Entry(this, { kind: CallKind.HANDLER, name: "handler" });
  /** The changed calls, with their sizes. */
  readonly #unsent = new Map<Entry, number>();
  /** The innermost call that has thrown each error. Of thrown values that are no objects, only the last is kept. */
  readonly #thrown = new WeakMap<object, Entry>();
  /** A finished call for each kind of notice. */
  readonly #samples = new Map<string, Entry>();
  #lastPrimitiveBox: { value?: unknown } = {};
  #unsentBytes = 0;
  #pendingRequests = 0;
  #count = 0;
  #fatal: Entry | undefined;
  #timer: NodeJS.Timeout | undefined;
  #isClosed = false;

  constructor(
    private readonly context: ReportedRun,
    private readonly storage: CallStorage,
  ) {}

  /** The innermost call of the calling code. */
  get current(): Entry {
    const entry = this.storage.getStore()?.entry;
    return entry?.log === this ? entry : this.#handler;
  }

  start(shown: Shown, parent = this.current, startedAt = now()): Entry {
    const entry = new Entry(this, shown, parent, startedAt);
    entry.number = ++this.#count;
    this.running.add(entry);
    this.publish(entry);
    return entry;
  }

  /** Attributes the calls and costs of `work` to `entry`. */
  inside<T>(entry: Entry, work: () => T): T {
    const run = this.storage.getStore();
    return run ? this.storage.run({ ...run, entry }, work) : work();
  }

  /** Runs and reports a step, an effect or a model's turn. A tool's own step or effect reuses the tool's entry. */
  record<T>(shown: Shown, work: () => Promise<T>): Promise<T> {
    const { current } = this;
    const { isWrapper } = current;
    const entry = isWrapper ? current : this.start(shown);
    const run = async (): Promise<T> => {
      try {
        const value = await this.inside(entry, work);
        // An interrupt has marked the call, but it has finished in the grace period.
        if (entry.state === CallState.UNFINISHED) {
          entry.state = CallState.DONE;
          entry.failure.error = "";
        }
        return value;
      } catch (error) {
        entry.fail(error);
        throw error;
      } finally {
        if (!isWrapper) entry.end();
      }
    };
    if (!isWrapper) return inCallSpan(entry, run);
    // This is a tool's own step or effect. It takes over the tool's entry and span, so that people see one call.
    entry.isWrapper = false;
    entry.shown.kind = shown.kind;
    entry.shown.key = shown.key;
    return run();
  }

  /** Awaits `work`, and reports it as a wait if it lasts for `minMs`. */
  async waiting<T>(name: string, work: Promise<T>, minMs = WAIT_MIN_MS): Promise<T> {
    const parent = this.current;
    const startedAt = now();
    let entry: Entry | undefined;
    const show = (): void => {
      entry = this.start({ kind: CallKind.WAIT, name }, parent, startedAt);
    };
    const timer = setTimeout(show, minMs).unref();
    try {
      return await work;
    } catch (error) {
      entry?.fail(error);
      throw error;
    } finally {
      clearTimeout(timer);
      entry?.end();
    }
  }

  /** Queues the present state of a call. */
  publish(entry: Entry): void {
    // The handler's own entry has no number until `blame` gives it one.
    if (this.#isClosed || !entry.number) return;
    if (entry.notice && (entry.state === CallState.DONE || entry.state === CallState.REUSED)) {
      this.#samples.set(`${entry.notice}/${entry.state}/${entry.keyed}`, entry);
    }
    const { name, detail = "", key = "" } = entry.shown;
    const size = Buffer.byteLength(name + detail + key + Object.values(entry.failure).join("")) + CALL_OVERHEAD_BYTES;
    this.#unsentBytes += size - (this.#unsent.get(entry) ?? 0);
    // Adding the entry anew makes it the newest, and keeps it from being dropped now.
    this.#unsent.delete(entry);
    if (this.#unsentBytes > UNSENT_BYTES_MAX) this.#dropOldest();
    this.#unsent.set(entry, size);
    this.#timer ??= setTimeout(() => this.#sendUnlessBusy(), INTERVAL_MS).unref();
  }

  /** Drops unsent calls, those with a notice last. It frees a tenth of the space, so that sorting is rare. */
  #dropOldest(): void {
    const noticesLast = [...this.#unsent].sort(([a], [b]) => Math.sign(a.notice) - Math.sign(b.notice));
    for (const [oldest, bytes] of noticesLast) {
      if (this.#unsentBytes <= UNSENT_BYTES_MAX * 0.9) break;
      this.#unsent.delete(oldest);
      this.#unsentBytes -= bytes;
    }
  }

  #sendUnlessBusy(): void {
    if (this.#pendingRequests) this.#timer?.refresh();
    else this.send();
  }

  /** Returns the state of a call that has thrown `error`. */
  stateAfter(error: unknown): CallState {
    try {
      if (isHandedOver(error) || isWaiting(error) || this.context.isDeferredBy(error)) return CallState.DEFERRED;
      if (listCauses(error).some((each) => each instanceof RunEnded)) return CallState.UNFINISHED;
    } catch {} // The properties of a user's error can throw.
    return CallState.FAILED;
  }

  /** Remembers for `blame` that this call has thrown `error`, unless a call inside it did so first. */
  noteError(entry: Entry, error: unknown): void {
    const isNewPrimitive = Object(error) !== error && this.#lastPrimitiveBox.value !== error;
    if (isNewPrimitive) this.#lastPrimitiveBox = { value: error };
    const isFromInnerCall = this.#findThrower(error)?.isInside(entry);
    if (!isFromInnerCall) this.#thrown.set(this.#keyOf(error), entry);
  }

  /** Reports the running calls as unfinished at once, because they may never return. */
  interrupt(): void {
    for (const entry of this.#markUnfinished("it was still running when the run had to stop")) {
      if (!this.#fatal || entry.isInside(this.#fatal)) this.#fatal = entry;
    }
    this.send();
  }

  /**
   * Marks the call that the handler's error came from as fatal. Without one, that is the handler itself, unless the run
   * `waits` or is deferred.
   */
  blame(error: unknown, waits: boolean): void {
    const found = this.#fatal ?? this.#findInnermostThrower(error);
    if (found) {
      found.failure.traceback = formatMasked(error, found.sites);
      this.#fatal = found;
    } else {
      this.#handler.fail(error);
      if (waits || this.#handler.state === CallState.DEFERRED) return;
      this.#handler.number = ++this.#count; // Only a numbered entry is sent.
      this.#fatal = this.#handler;
    }
    this.publish(this.#fatal);
  }

  /** The stacks that have led to the call that `blame` has marked. */
  get fatalSites(): Site[] {
    return this.#fatal?.sites ?? [];
  }

  /** Sends the rest. The cluster accepts calls only until the run ends, so this precedes the run's final report. */
  sendLast(succeeded: boolean): void {
    this.#markUnfinished("the attempt ended first");
    if (succeeded && this.#fatal) {
      // The run has survived its interrupt, so this call is sent again without the mark.
      this.publish(this.#fatal);
      this.#fatal = undefined;
    }
    this.send();
  }

  /** Returns the calls that a success repeats. If their own report is lost, the cluster would reject a later one. */
  sampleNotices() {
    return [...this.#samples.values()].filter((each) => !each.failure.error).map((each) => this.#toMessage(each));
  }

  close(): void {
    this.#isClosed = true;
    this.#unsent.clear();
    clearTimeout(this.#timer);
  }

  /** Returns an error's key in `#thrown`. A WeakMap needs an object, so a box stands for the last thrown primitive. */
  #keyOf(error: unknown): object {
    const isLastPrimitive = Object(error) !== error && this.#lastPrimitiveBox.value === error;
    return isLastPrimitive ? this.#lastPrimitiveBox : Object(error);
  }

  #findThrower(error: unknown): Entry | undefined {
    return this.#thrown.get(this.#keyOf(error));
  }

  #findInnermostThrower(error: unknown): Entry | undefined {
    let found: Entry | undefined;
    // A rejection is no incident, so it must not take the blame for another error beside it.
    const members = listCauses(error).flatMap((each) => (each instanceof AggregateError ? each.errors : []));
    const isOnlyRejection = members.every((each) => listCauses(each).some(isRejection));
    for (const cause of listCauses(error)) {
      const entry = this.#findThrower(cause);
      if (!entry || (isRejection(cause) && !isOnlyRejection)) continue;
      if (!found || entry.isInside(found)) found = entry;
    }
    return found;
  }

  /** Marks the running calls as unfinished, and returns them. */
  #markUnfinished(why: string): Entry[] {
    const stopped = [...this.running].filter((each) => each.state === CallState.RUNNING);
    for (const entry of stopped) {
      entry.fail(why, CallState.UNFINISHED);
      this.publish(entry);
    }
    return stopped;
  }

  /** Sends the changed calls in batches. A batch that gets no answer is queued again. */
  send(): void {
    const { session, message } = this.context;
    const entries = [...this.#unsent.keys()];
    clearTimeout(this.#timer);
    this.#unsent.clear();
    this.#timer = undefined;
    this.#unsentBytes = 0;
    while (entries.length) {
      const batch = entries.splice(0, CALLS_MAX);
      const calls = batch.map((entry) => this.#toMessage(entry));
      const requeueIfUnanswered = (error: unknown): void => {
        const isUnanswered = error instanceof Unavailable || error instanceof Indefinite;
        if (!isUnanswered) return;
        for (const entry of batch) this.publish(entry);
      };
      this.#pendingRequests++;
      void session
        .call("reportCalls", { runId: message.runId, token: message.token, calls })
        .catch(requeueIfUnanswered)
        .then(() => this.#pendingRequests--);
    }
  }

  #toMessage(entry: Entry) {
    const { number, state, depth, startedAt, endedAt = now(), cost, failure } = entry;
    const { kind, name, detail, key = "" } = entry.shown;
    return {
      number,
      kind,
      state,
      name,
      detail,
      ...failure,
      key: Buffer.byteLength(key) > KEY_BYTES_MAX ? "" : key,
      depth: Math.max(depth, 0),
      offsetMs: BigInt(Math.round(startedAt - this.#handler.startedAt)),
      durationMs: BigInt(Math.round(endedAt - startedAt)),
      cost: cost.micros || cost.tokens ? { usdMicros: BigInt(cost.micros), tokens: BigInt(cost.tokens) } : undefined,
      notice: entry.notice,
      keyed: entry.keyed,
      fatal: entry === this.#fatal,
    };
  }
}

function formatMasked(error: unknown, sites: Site[]): string {
  const stack = formatStack(error, sites);
  return shorten(maskError(stack), Math.max(Buffer.byteLength(stack), ERROR_BYTES_MAX));
}
