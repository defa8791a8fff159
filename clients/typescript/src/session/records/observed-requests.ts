/**
 * Observes the HTTP requests of an effect through Node's diagnostics channels. An error alone can hide a doubt: `fetch`
 * does not throw for a 500, and neither a followed redirect nor an SDK's earlier tries leave a trace in the error.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe } from "node:diagnostics_channel";
import { type EventEmitter, errorMonitor } from "node:events";
import { classifyError, outcomeOfStatus } from "./error-outcomes.js";
import { type Caller, ConcurrentWrites, noteWrite } from "./queued-writes.js";
import { identityOf, isIdempotent, isIncidental, kindOf, type Outgoing, originOf } from "./request-kinds.js";
import {
  allowsReturn,
  hasSucceeded,
  isClearlyRejected,
  isOpen,
  isUnclear,
  isUnknownWrite,
  isWrite,
  mustBeResent,
  NO_ANSWER,
  type Request,
  withoutIncidental,
} from "./request-states.js";

interface Answer {
  statusCode: number;
  headers: unknown;
}

interface Message {
  request: EventEmitter & Outgoing & { destroyed?: boolean; res?: Answer | null };
  response: Answer;
  error: unknown;
}

/** The longest wait for the requests that are open when an effect returns. It can only avoid a doubt. */
export const OPEN_WAIT_MS = 5_000;

/** Steps and effects can be nested. A request belongs to the innermost one. */
const current = new AsyncLocalStorage<RequestLog>();
const observed = new WeakMap<object, { entry: Request; onEnd: () => void }>();
const currentListener = new AsyncLocalStorage<(status: number) => void>();
const statusListeners = new WeakMap<object, ((status: number) => void) | undefined>();
let subscribed = false;

export class RequestLog {
  /** The requests that have started in the call's context while its function ran. */
  readonly all: Request[] = [];
  /** The errors of nested effects. */
  readonly nestedErrors = new Set<unknown>();
  /** The errors that have ended a wait for a limit or a budget. Other calls may get the same from a shared signal. */
  readonly waitErrors = new Set<unknown>();
  /** True if a queue may have mixed up this call's requests with others, so that their rejections prove nothing. */
  mayBeMixedUp = false;
  /** The writes of other calls that may be this call's own, and had not succeeded when it ended. */
  #queued: Request[] = [];
  /** The writes that have started after the function's end, while an enclosing call still ran. */
  readonly #late: Request[] = [];
  #hasEnded = false;
  #hasCommand = false;
  readonly #outer = current.getStore();
  readonly #inner: RequestLog[] = [];

  constructor(private readonly caller?: Caller) {}

  /** True if a request of this call or a nested one has an unclear outcome. */
  get hasDoubt(): boolean {
    const requests = [...this.#deciding, ...this.#queued, ...this.#late];
    return requests.some(isUnclear) || this.#inner.some((log) => log.hasDoubt);
  }

  /** True if a request that is more than a read was not clearly rejected, or if a command was started. */
  get hasWritten(): boolean {
    return this.#hasCommand || this.all.some((each) => each.kind === "write" && !isClearlyRejected(each));
  }

  /** True if a write was redirected, and none has a success of its own. */
  get hasOnlyRedirectedWrites(): boolean {
    const answered = this.all.filter((each) => isWrite(each) && each.status !== NO_ANSWER && each.status < 400);
    return answered.length > 0 && answered.every((each) => each.status >= 300);
  }

  /** True if no command was started, and every deciding request was clearly rejected. That includes having none. */
  get allRejected(): boolean {
    return !this.#hasCommand && !this.#queued.length && this.#deciding.every(isClearlyRejected);
  }

  /** True if the function has sent a write, or has got no further than a failed login. */
  get hasTriedToAct(): boolean {
    if (this.all.some(isWrite)) return true;
    if (this.all.some((each) => each.kind === "read")) return false;
    // Every request was a login.
    return this.all.length > 0 && !this.all.some(hasSucceeded);
  }

  /** The last write or login, if no deciding request has succeeded. Logins decide only if nothing else was sent. */
  get failedWrite(): Request | undefined {
    const queued = withoutIncidental(this.#queued);
    const ignored = queued.find(mustBeResent);
    if (ignored && !queued.some(allowsReturn)) return ignored;
    let requests = withoutIncidental(this.#deciding.length ? this.#deciding : this.all);
    // The success of a stray does not make up for the failure that the function has seen.
    if (requests.some((each) => !each.isStray)) requests = requests.filter((each) => !each.isStray);
    if (requests.some(allowsReturn)) return undefined;
    return requests.findLast((each) => each.kind !== "read");
  }

  /** A write with an unknown outcome, of which no repeat has succeeded. */
  get unconfirmedWrite(): Request | undefined {
    return (
      this.all.find((each) => isUnknownWrite(each) && !this.#isConfirmed(each)) ?? this.#queued.find(isUnknownWrite)
    );
  }

  /** True if a write may have happened twice: its outcome is unknown, and a repeat of it has succeeded. */
  get mayHaveRepeated(): boolean {
    return this.all.some((each) => isUnknownWrite(each) && !each.isIdempotent && this.#isConfirmed(each));
  }

  /** The requests that decide the outcome: the writes, or else the reads, because some services act on a GET. */
  get #deciding(): Request[] {
    const writes = this.all.filter(isWrite);
    return writes.length ? writes : this.all.filter((each) => each.kind === "read");
  }

  /** Returns whether a repeat of the write has succeeded, or has found that the resource is already deleted. */
  #isConfirmed(write: Request): boolean {
    // Often only the length of a body is known, so the next message of a queue looks like a repeat.
    if (write.repeats.some((each) => each.isStray)) return false;
    const isGone = ({ method, status }: Request) => method === "DELETE" && (status === 404 || status === 410);
    return write.repeats.some((each) => hasSucceeded(each) || isGone(each));
  }

  /** Runs `work`, and collects its requests in this log. */
  observe<T>(work: () => T | PromiseLike<T>): Promise<T> {
    if (!subscribed) RequestLog.subscribe();
    if (this.#outer) this.#outer.#inner.push(this);
    const concurrent = this.caller ? new ConcurrentWrites(this.caller) : undefined;
    try {
      const result = Promise.resolve(current.run(this, work));
      result.then(
        () => this.#end(concurrent, true),
        () => this.#end(concurrent, false),
      );
      return result;
    } catch (error) {
      this.#end(concurrent, false);
      throw error;
    }
  }

  #end(concurrent: ConcurrentWrites | undefined, hasReturned: boolean): void {
    this.#hasEnded = true;
    for (const each of this.all) each.isStray = isOpen(each);
    if (!concurrent) return;
    if (!this.all.some(isWrite) && !this.#enclosesEffect) this.#queued = concurrent.claim(hasReturned);
    this.mayBeMixedUp = this.#queued.length > 0 || concurrent.hasStrayBeside(this.all);
  }

  get #enclosesEffect(): boolean {
    return this.#inner.some((log) => log.caller || log.#enclosesEffect);
  }

  /** The writes and logins whose answers the verdict on a returned function still lacks. */
  get open(): Request[] {
    return [...this.all, ...this.#queued].filter((each) => each.kind !== "read" && isOpen(each));
  }

  /** Waits until the open requests have ended, or for `OPEN_WAIT_MS`. */
  async waitForOpen(): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    const timeout = new Promise((done) => {
      timer = setTimeout(done, OPEN_WAIT_MS);
    });
    await Promise.race([Promise.all(this.open.map((each) => each.open?.ended)), timeout]);
    clearTimeout(timer);
  }

  /** Lists `error` as nested in the enclosing effects, so that they do not take this effect's `NotDone` as theirs. */
  disown(error: unknown): void {
    for (let log = this.#outer; log; log = log.#outer) log.nestedErrors.add(error);
  }

  /** Notes that the innermost call starts a command, which may do anything. */
  static noteCommand(): void {
    const log = current.getStore();
    if (log) log.#hasCommand = true;
  }

  /** Notes that `error` has ended a wait. It proves nothing for the calls around one that may have acted. */
  static noteWaitError(error: unknown): void {
    for (let log = current.getStore(); log?.allRejected; log = log.#outer) log.waitErrors.add(error);
  }

  /** Runs `send`, and reports the status of each of its requests. `fetch` itself shows only the last of a redirect. */
  static reportStatuses<T>(onStatus: (status: number) => void, send: () => T): T {
    if (!subscribed) RequestLog.subscribe();
    return currentListener.run(onStatus, send);
  }

  /** Starts following the requests of undici and `node:http`, once for the process. */
  private static subscribe(): void {
    subscribed = true;
    const on = (name: string, listener: (message: Message) => void): void =>
      subscribe(name, (message) => listener(message as Message));
    const noteStart = ({ request }: Message): void => {
      statusListeners.set(request, currentListener.getStore());
      const log = current.getStore();
      if (log) log.#add(request);
    };
    on("undici:request:create", noteStart);
    on("http.client.request.start", noteStart);
    on("undici:request:headers", noteAnswer);
    on("http.client.response.finish", noteAnswer);
    on("undici:request:error", ({ request, error }) => noteError(request, error));
  }

  /** Adds a request to this log, and to the failed writes that it repeats. */
  #add(request: Message["request"]): void {
    const { all } = this;
    const kind = kindOf(request);
    if (kind === "telemetry" || kind === "tunnel") return;
    const entry: Request = {
      kind,
      method: request.method,
      origin: originOf(request),
      identity: identityOf(request),
      isIdempotent: isIdempotent(request),
      isIncidental: isIncidental(request),
      status: NO_ANSWER,
      rejected: false,
      open: undefined,
      isStray: this.#hasEnded,
      repeats: [],
    };
    follow(request, entry);
    if (kind === "write") noteWrite(entry, this.caller, all);
    if (this.#hasEnded) {
      if (kind === "write" && this.#isInRunningCall) this.#late.push(entry);
      return;
    }
    for (const earlier of all.filter(isUnknownWrite)) {
      if (!earlier.open && earlier.identity && earlier.identity === entry.identity) earlier.repeats.push(entry);
    }
    all.push(entry);
  }

  get #isInRunningCall(): boolean {
    const outer = this.#outer;
    return outer !== undefined && (!outer.#hasEnded || outer.#isInRunningCall);
  }
}

/** Runs a wait for a limit or a budget. Whatever ends it, the request that was to follow has not been sent. */
export async function beforeRequest<T>(wait: () => Promise<T>): Promise<T> {
  try {
    return await wait();
  } catch (error) {
    RequestLog.noteWaitError(error);
    throw error;
  }
}

/** Keeps `entry` open until the request has its answer or fails. */
function follow(request: Message["request"], entry: Request): void {
  const ended = new Promise<void>((onEnd) => observed.set(request, { entry, onEnd }));
  entry.open = { ended, isDestroyed: () => request.destroyed === true };
  // For `node:http`. Unlike a listener for "error", this does not mark the error as handled.
  request.once?.(errorMonitor, (error) => noteError(request, error));
  // It reports the start only after the whole body is sent, and a server may answer before that.
  if (request.res) noteAnswer({ request, response: request.res });
}

function noteAnswer({ request, response: { statusCode, headers } }: Omit<Message, "error">): void {
  const isFinal = statusCode >= 200;
  if (!isFinal) return;
  statusListeners.get(request)?.(statusCode);
  noteEnd(request, { status: statusCode, rejected: outcomeOfStatus(statusCode, headers ?? {}) === "notDone" });
}

function noteError(request: object, error: unknown): void {
  noteEnd(request, { status: NO_ANSWER, rejected: classifyError(error) === "notDone" });
}

function noteEnd(request: object, outcome: Pick<Request, "status" | "rejected">): void {
  const found = observed.get(request);
  if (!found) return;
  Object.assign(found.entry, outcome, { open: undefined });
  found.onEnd();
  observed.delete(request);
}
