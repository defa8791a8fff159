/**
 * Observes the HTTP requests of an effect through Node's diagnostics channels. An error alone can hide a doubt: `fetch`
 * does not throw for a 500, and neither a followed redirect nor an SDK's earlier tries leave a trace in the error.
 */

import { AsyncLocalStorage } from "node:async_hooks";
import { subscribe } from "node:diagnostics_channel";
import { type EventEmitter, errorMonitor } from "node:events";
import { classifyError, isErrorStatus, outcomeOfStatus } from "./error-outcomes.js";
import { identityOf, isIdempotent, type Kind, kindOf, type Outgoing } from "./request-kinds.js";

interface Message {
  request: EventEmitter & Outgoing;
  response: { statusCode: number; headers: unknown };
  error: unknown;
}

interface Request {
  readonly kind: Kind;
  readonly method: string;
  readonly identity: string;
  readonly isIdempotent: boolean;
  /** Any failure after a followed redirect is in doubt. */
  readonly followsRedirect: boolean;
  /** An HTTP status, or `NO_ANSWER`. */
  status: number;
  /** True after a clear rejection or a failure to connect. */
  rejected: boolean;
  hasEnded: boolean;
  /** The equal requests that started after this one had failed. */
  readonly repeats: Request[];
}

/** A function that returns after one of these statuses has usually found that its work was done already. */
const ALREADY_DONE = [404, 409, 410];
const NO_ANSWER = 0;

/** Steps and effects can be nested. A request belongs to the innermost one. */
const current = new AsyncLocalStorage<RequestLog>();
const observed = new WeakMap<object, Request>();
let subscribed = false;

export class RequestLog {
  readonly all: Request[] = [];
  /** The errors of nested effects. */
  readonly nestedErrors = new Set<unknown>();
  #hasCommand = false;
  readonly #outer = current.getStore();
  readonly #inner: RequestLog[] = [];

  /** True if a request of this call or a nested one has an unclear outcome, by the lenient rules of `run.once`. */
  get hasDoubt(): boolean {
    return this.#deciding.some(isUnclear) || this.#inner.some((log) => log.hasDoubt);
  }

  /** True if a request that is more than a read was not clearly rejected, or if a command was started. */
  get hasWritten(): boolean {
    return this.#hasCommand || this.all.some((each) => each.kind === "write" && !isClearlyRejected(each));
  }

  /** True if no command was started, and every deciding request was clearly rejected. That includes having none. */
  get allRejected(): boolean {
    return !this.#hasCommand && this.#deciding.every(isClearlyRejected);
  }

  /** True if the function has sent a write, or has got no further than a failed login. */
  get hasTriedToAct(): boolean {
    if (this.all.some((each) => each.kind === "write")) return true;
    if (this.all.some((each) => each.kind === "read")) return false;
    // Every request was a login.
    return this.all.length > 0 && !this.all.some(hasSucceeded);
  }

  /** The last write or login, if no deciding request has succeeded. Logins decide only if nothing else was sent. */
  get failedWrite(): Request | undefined {
    const requests = this.#deciding.length ? this.#deciding : this.all;
    if (requests.some((each) => hasSucceeded(each) || ALREADY_DONE.includes(each.status))) return undefined;
    return requests.findLast((each) => each.kind !== "read");
  }

  /** A write with an unknown outcome, of which no repeat has succeeded. */
  get unconfirmedWrite(): Request | undefined {
    return this.all.find((each) => isUnknownWrite(each) && !this.#isConfirmed(each));
  }

  /** True if a write may have happened twice: its outcome is unknown, and a repeat of it has succeeded. */
  get mayHaveRepeated(): boolean {
    return this.all.some((each) => isUnknownWrite(each) && !each.isIdempotent && this.#isConfirmed(each));
  }

  /** The requests that decide the outcome: the writes, or else the reads, because some services act on a GET. */
  get #deciding(): Request[] {
    const writes = this.all.filter((each) => each.kind === "write");
    return writes.length ? writes : this.all.filter((each) => each.kind === "read");
  }

  /** Returns whether a repeat of the write has succeeded, or has found that the resource is already deleted. */
  #isConfirmed(write: Request): boolean {
    const isGone = ({ method, status }: Request) => method === "DELETE" && (status === 404 || status === 410);
    return write.repeats.some((each) => hasSucceeded(each) || isGone(each));
  }

  /** Runs `work`, and collects its requests in this log. */
  observe<T>(work: () => T): T {
    if (!subscribed) RequestLog.subscribe();
    if (this.#outer) this.#outer.#inner.push(this);
    return current.run(this, work);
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

  /** Starts following the requests of undici and `node:http`, once for the process. */
  private static subscribe(): void {
    subscribed = true;
    const on = (name: string, listener: (message: Message) => void): void =>
      subscribe(name, (message) => listener(message as Message));
    on("undici:request:create", noteStart);
    on("http.client.request.start", noteStart);
    on("undici:request:headers", noteAnswer);
    on("http.client.response.finish", noteAnswer);
    on("undici:request:error", ({ request, error }) => noteError(request, error));
  }
}

/** Adds a request to the log of the innermost call, and to the failed writes that it repeats. */
function noteStart({ request }: Message): void {
  const all = current.getStore()?.all;
  if (!all) return;
  const kind = kindOf(request);
  if (kind === "telemetry") return;
  const followsRedirect = all.some(({ status }) => status === 307 || status === 308);
  const entry: Request = {
    kind,
    method: request.method,
    identity: identityOf(request),
    isIdempotent: isIdempotent(request),
    followsRedirect,
    status: NO_ANSWER,
    rejected: false,
    hasEnded: false,
    repeats: [],
  };
  for (const earlier of all.filter(isUnknownWrite)) {
    if (earlier.hasEnded && earlier.identity && earlier.identity === entry.identity) earlier.repeats.push(entry);
  }
  all.push(entry);
  observed.set(request, entry);
  // For `node:http`. Unlike a listener for "error", this does not mark the error as handled.
  request.once?.(errorMonitor, (error) => noteError(request, error));
}

function noteAnswer({ request, response: { statusCode, headers } }: Message): void {
  const isFinal = statusCode >= 200;
  if (!isFinal) return;
  noteEnd(request, { status: statusCode, rejected: outcomeOfStatus(statusCode, headers ?? {}) === "notDone" });
}

function noteError(request: object, error: unknown): void {
  noteEnd(request, { status: NO_ANSWER, rejected: classifyError(error) === "notDone" });
}

function noteEnd(request: object, outcome: Pick<Request, "status" | "rejected">): void {
  const entry = observed.get(request);
  if (entry) Object.assign(entry, outcome, { hasEnded: true });
  observed.delete(request);
}

function isUnclear({ status, rejected, followsRedirect }: Request): boolean {
  if (followsRedirect) return true;
  if (rejected || status === 503) return false; // `run.once` takes any 503 for a rejection.
  return status === NO_ANSWER || status >= 300;
}

const isClearlyRejected = ({ rejected, followsRedirect }: Request): boolean => rejected && !followsRedirect;
const hasSucceeded = ({ status }: Request): boolean => status > 0 && !isErrorStatus(status);
const isUnknownWrite = (each: Request): boolean => each.kind === "write" && !each.rejected && !hasSucceeded(each);
