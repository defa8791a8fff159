/**
 * Keeps a request's time in a queue out of the timeout of OpenAI's and Anthropic's SDKs.
 *
 * Their timer starts before `fetch`. After nine minutes in a queue, it would cut off a paid request after one, and the
 * SDK would send that again. The timer shares its signal with the caller's cancellation, so only its time identifies it.
 *
 * A second timer gives the body what is left of the timeout, which may be nothing. It starts when `fetch` returns, so it
 * cannot cut off a body that is in memory by then.
 */

import { now } from "../../base/clock.js";
import type { RunContext } from "../../jobs/context.js";
import { TIMER_MAX_MS } from "../../session/replica.js";
import { isFromStainlessSdk } from "../providers/rejections.js";

/** OpenAI's SDK states only a timeout that was passed with the request. */
const DEFAULT_TIMEOUT_S = 600;
/** A timeout within the usual wait for a limit is the caller's deadline, for example before a fallback. */
const DEADLINE_MAX_MS = 60_000;
/** How much earlier the SDK may have started its timer, and how much it may have rounded the stated timeout down. */
const EARLY_MS = 5_000;
const ROUNDING_MS = 1_000;

export class SdkTimeout {
  /** Stands for the caller's signal. */
  readonly signal: AbortSignal | undefined;
  readonly #own = new AbortController();
  readonly #startedAt = now();
  readonly #timeoutMs: number;
  #sentAt: number | undefined;
  #mayFire = true;
  #hasFired = false;
  #timer: NodeJS.Timeout | undefined;

  /** A stream is left alone. Its timer ends with the headers, and the SDKs drop a stream whose signal has aborted. */
  constructor(
    private readonly context: RunContext,
    private readonly given: AbortSignal | undefined,
    headers: Headers,
    isStream: boolean,
  ) {
    this.#timeoutMs = Number(headers.get("x-stainless-timeout") ?? DEFAULT_TIMEOUT_S) * 1_000;
    this.signal = given;
    const isLong = this.#timeoutMs > DEADLINE_MAX_MS && this.#timeoutMs + ROUNDING_MS < TIMER_MAX_MS;
    if (!given || given.aborted || isStream || !isLong || !isFromStainlessSdk(headers)) return;
    this.signal = this.#own.signal;
    given.addEventListener("abort", () => this.#onAbort(), { once: true });
    // Timers fire in their order even after a blocked loop, so any abort after this one is the caller's.
    this.#timer = setTimeout(() => this.end(), this.#timeoutMs + ROUNDING_MS).unref();
  }

  get queuedMs(): number {
    return (this.#sentAt ?? now()) - this.#startedAt;
  }

  /** True if the body must be read under this timeout, because the queue has shortened the SDK's time for it. */
  get mustCoverBody(): boolean {
    return this.signal === this.#own.signal && this.queuedMs > ROUNDING_MS;
  }

  noteSent(): void {
    this.#sentAt = now();
    if (this.#hasFired) this.#restart();
  }

  /** Call this when the response or an error has arrived. */
  end(): void {
    this.#mayFire = false;
    clearTimeout(this.#timer);
    this.context.cancellation.removeEventListener("abort", this.#abort);
  }

  readonly #abort = (): void => this.#own.abort(this.given?.reason);

  #onAbort(): void {
    const { cancellation } = this.context;
    this.#hasFired = this.#mayFire && !cancellation.aborted && now() - this.#startedAt >= this.#timeoutMs - EARLY_MS;
    if (!this.#hasFired) {
      this.#abort();
      return;
    }
    // The SDK's signal is used up, and can no longer pass on a kill.
    cancellation.addEventListener("abort", this.#abort);
    this.#restart();
  }

  #restart(): void {
    clearTimeout(this.#timer);
    if (this.#sentAt === undefined) return;
    this.#timer = setTimeout(this.#abort, Math.max(this.#sentAt + this.#timeoutMs - now(), 0));
  }
}
