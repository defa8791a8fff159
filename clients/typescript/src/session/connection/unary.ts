/** Makes unary calls, and repeats them with the same request id while that is safe (requirements 4, 5 and 7). */

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { setImmediate, setTimeout as sleep } from "node:timers/promises";
import {
  type DescMessage,
  type DescMethod,
  type DescMethodServerStreaming,
  type DescMethodUnary,
  fromBinary,
  type MessageInitShape,
  type MessageShape,
  toBinary,
} from "@bufbuild/protobuf";
import { Client, connectivityState } from "@grpc/grpc-js";
import { now } from "../../base/clock.js";
import { AgentClosed, Indefinite, SessionLost, Unavailable } from "../../base/errors.js";
import { CallQueue, isQueued } from "./call-queue.js";
import { type Limits, metadataOf, openChannel, sendUnary, unreachable } from "./channel.js";
import {
  afterDoubt,
  type Failure,
  isOverload,
  isReadOnly,
  LatestFailures,
  retryDelayMs,
  timedOut,
  toError,
} from "./failures.js";
import { checkLevel } from "./level.js";
import type { Address, Settings } from "./options.js";
import { encodeRequest, timeoutOf } from "./requests.js";
import type { CallOptions, Session } from "./types.js";

/** Keeps a caller from spinning while the sidecar rejects its streams. */
const AFTER_STREAM_MS = 500;
/** An overloaded sidecar is left only after this many tries of a call, because a new connection is more work. */
const OVERLOADED_TRIES = 4;
/** The tries that start in one iteration of the event loop, so that thousands of waits leave time for releases. */
const STARTS_MAX = 64;

const isTransient = ({ kind }: Failure): boolean => kind === "Unavailable" || kind === "Indefinite";

/** A call about one budget first tries the session's stream, where it costs a sidecar far less. */
const fitsStream = ({ localName }: DescMethod, { name, tenant }: Record<string, unknown>): boolean =>
  (localName === "setBudget" || localName === "listBudgets") && !!name && !tenant;

export class UnaryCalls {
  private index = 0;
  private starts = 0;
  private turn = Promise.resolve();
  private client: Client | undefined;
  private dialing: Promise<Client | Failure> | undefined;
  private readonly running = new Set<AbortController>();
  private readonly queues = new Map<string, CallQueue>();

  constructor(
    private readonly settings: Settings,
    private readonly findSession: () => Session | undefined,
  ) {}

  /** Sends later calls to this address. Calls in progress finish where they are. */
  moveTo(index: number): void {
    if (index === this.index) return;
    this.index = index;
    this.dropClient();
  }

  /** Rejects all calls in progress, and closes the channel. */
  close(reason: AgentClosed): void {
    for (const stop of this.running) stop.abort(reason);
    this.dropClient();
  }

  async call<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions,
  ): Promise<MessageShape<O>> {
    options.signal?.throwIfAborted();
    const bytes = this.encode(method, request);

    // The timeout, the caller's signal and `close` all end the tries through `stop`.
    const timeoutMs = timeoutOf(options, this.settings);
    const stop = new AbortController();
    const abort = () => stop.abort();
    options.signal?.addEventListener("abort", abort);
    this.running.add(stop);
    const isOnStream = fitsStream(method, request) && !!this.findSession();
    const queue = this.queueOf(method.localName, isOnStream);
    const leftMs = queue ? await queue.enter(timeoutMs, stop.signal) : timeoutMs;
    const expiresAt = now() + leftMs;
    const timer = setTimeout(abort, leftMs);

    const failures = new LatestFailures();
    let inDoubt = false;
    let cause = leftMs ? undefined : queue?.problem;
    try {
      for (let tries = 0; leftMs && !stop.signal.aborted; tries++) {
        const { index } = this;
        const session = !tries && isOnStream && this.findSession();
        const answer = await (session
          ? this.tryOnStream(session, method, bytes, { timeoutMs: leftMs, signal: stop.signal })
          : this.tryOnce(method, bytes, { signal: stop.signal, expiresAt }, tries));
        if (Buffer.isBuffer(answer) || !isTransient(answer)) queue?.noteAnswer();
        else if (queue && answer.kind === "Unavailable") queue.problem = answer;
        if (Buffer.isBuffer(answer)) return fromBinary(method.output, answer);
        inDoubt ||= answer.kind === "Indefinite";
        if (stop.signal.aborted) break;
        if (!isTransient(answer)) throw toError(inDoubt ? afterDoubt(answer) : answer);
        cause = failures.add(index, answer);
        // The delay grows only after each round through all addresses.
        const delayMs = retryDelayMs(answer, Math.floor(tries / this.settings.addresses.length));
        if (now() + delayMs >= expiresAt) break;
        await sleep(delayMs, undefined, { signal: stop.signal }).catch(() => {});
      }
    } finally {
      clearTimeout(timer);
      options.signal?.removeEventListener("abort", abort);
      this.running.delete(stop);
      if (leftMs) queue?.leave();
    }

    // No try has succeeded. If any may have taken effect, the client's own error must say so.
    options.signal?.throwIfAborted();
    if (stop.signal.reason instanceof AgentClosed) {
      const message = `the agent was closed during ${method.localName}; it may have happened`;
      throw inDoubt ? new Indefinite(message, { reason: "CLIENT_CLOSED" }) : stop.signal.reason;
    }
    if (cause?.reason && !inDoubt) throw toError(cause);
    throw toError(timedOut(method.localName, timeoutMs, inDoubt, cause));
  }

  /**
   * Reads a stream on the channel of the latest call, until a message `isWanted`. It also returns when the stream ends,
   * at the timeout and on an abort, and leaves it to the next call to report a failure.
   */
  async waitForMessage<I extends DescMessage, O extends DescMessage>(
    method: DescMethodServerStreaming<I, O>,
    request: MessageInitShape<I>,
    isWanted: (message: MessageShape<O>) => boolean,
    options: CallOptions,
  ): Promise<void> {
    if (options.signal?.aborted) return;
    if (!this.client) return sleep(AFTER_STREAM_MS);
    const stream = this.client.makeServerStreamRequest(
      `/${method.parent.typeName}/${method.name}`,
      (bytes: Buffer) => bytes,
      (bytes) => fromBinary(method.output, bytes),
      this.encode(method, request),
      metadataOf(this.settings),
    );
    const stop = new AbortController();
    const abort = () => stop.abort();
    stream.on("data", (message) => isWanted(message) && abort());
    stream.on("error", () => {}); // The status follows.
    stream.on("status", () => setTimeout(abort, AFTER_STREAM_MS).unref());
    options.signal?.addEventListener("abort", abort);
    this.running.add(stop);
    await sleep(timeoutOf(options, this.settings), undefined, { signal: stop.signal }).catch(() => {});
    this.running.delete(stop);
    options.signal?.removeEventListener("abort", abort);
    stream.cancel();
  }

  private queueOf(method: string, isOnStream: boolean): CallQueue | undefined {
    const key = isOnStream ? `${method} on the stream` : method;
    if (isQueued(method) && !this.queues.has(key)) this.queues.set(key, new CallQueue(isOnStream));
    return this.queues.get(key);
  }

  /** Encodes a request, and fills in an empty tenant and request id. */
  private encode(method: DescMethod, request: object): Buffer {
    const filled: Record<string, unknown> = { ...request };
    if (method.input.field.tenant) filled.tenant ||= this.settings.tenant;
    if (method.input.field.requestId) filled.requestId ||= randomUUID();
    return Buffer.from(encodeRequest(method.localName, method.input, filled));
  }

  /** Makes one try on the stream. It has the call's request id, so a later try cannot apply the change again. */
  private async tryOnStream(session: Session, method: DescMethodUnary, request: Buffer, options: CallOptions) {
    const name = method.localName as "setBudget" | "listBudgets";
    try {
      const response = await session.call(name, fromBinary(method.input, request) as object, options);
      return Buffer.from(toBinary(method.output, response));
    } catch (error) {
      const { message = "", reason = "", facts, retryDelayMs } = Object(error);
      const isUnanswered = error instanceof Indefinite || options.signal?.aborted;
      if (isUnanswered || [Unavailable, SessionLost, AgentClosed].some((each) => error instanceof each)) {
        const kind = isUnanswered && !isReadOnly(name) ? "Indefinite" : "Unavailable";
        return { kind, message, reason, facts, retryDelayMs } as Failure;
      }
      this.queueOf(name, true)?.noteAnswer();
      throw error;
    }
  }

  /** Makes one try, and returns the response or the failure. If the sidecar fails, later tries use the next address. */
  private async tryOnce(method: DescMethodUnary, request: Buffer, limits: Limits, tries: number) {
    const { signal } = limits;
    if (++this.starts % STARTS_MAX === 0) this.turn = this.turn.then(() => setImmediate());
    await this.turn;
    // Share a connection that is being opened. A thousand calls that start together would otherwise open one each.
    for (let isFirst = true; this.dialing && !signal.aborted; isFirst = false) {
      const shared = await Promise.race([this.dialing, once(signal, "abort").then(() => undefined)]);
      // If the sidecar has answered, they would all get the same answer. Otherwise they share one more dial.
      if (shared && !(shared instanceof Client) && !(isFirst && shared.reason === "NO_SIDECAR")) return shared;
    }
    const { index, settings } = this;
    // A channel that has lost its connection is replaced, so that a failure to connect is never in doubt.
    if (this.client?.getChannel().getConnectivityState(false) !== connectivityState.READY) this.dropClient();
    // This is a client, or the failure to connect.
    const opened = this.client ?? (await this.dial(settings.addresses[index] as Address, limits));
    let answer: Buffer | Failure;
    if (opened instanceof Client) {
      // A new channel is kept only if calls still go to its address, and no other call has opened one first.
      if (index === this.index && !signal.aborted) this.client ??= opened;
      answer = await sendUnary(opened, method, request, settings, limits);
      if (opened !== this.client) opened.close();
    } else {
      answer = opened;
    }

    const failed =
      !Buffer.isBuffer(answer) && isTransient(answer) && (!isOverload(answer) || (tries + 1) % OVERLOADED_TRIES === 0);
    // If the index has changed, a concurrent call has already moved on.
    if (failed && index === this.index) this.moveTo((index + 1) % settings.addresses.length);
    return answer;
  }

  private dial(address: Address, limits: Limits) {
    const { signal } = limits;
    if (signal.aborted) return unreachable(address, "no answer to a connection attempt");
    const dialing = openChannel(address, this.settings, signal)
      .then((opened) => (opened instanceof Client ? checkLevel(opened, address, this.settings, limits) : opened))
      .finally(() => {
        if (this.dialing === dialing) this.dialing = undefined;
      });
    this.dialing = dialing;
    return dialing;
  }

  dropClient(): void {
    this.client?.close();
    this.client = undefined;
  }
}
