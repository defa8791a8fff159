/** An agent's connection to the cluster: one session at a time, and unary calls. */

import type { DescMessage, DescMethodUnary, MessageInitShape, MessageShape } from "@bufbuild/protobuf";
import { now } from "../../base/clock.js";
import { AgentClosed, Indefinite, Unavailable } from "../../base/errors.js";
import { SessionService } from "../../base/generated/tenure/v1/session_pb.js";
import type { Logger } from "../../base/log.js";
import { LateOutcomes } from "./late-outcomes.js";
import { type ConnectionOptions, requireSupported, type Settings, toSettings } from "./options.js";
import { timeoutOf } from "./requests.js";
import { type SessionHost, ThreadSession } from "./session.js";
import type { CallOptions, Connection, LateOutcome, Session, Work } from "./types.js";
import { UnaryCalls } from "./unary.js";

const CLOSE_TIMEOUT_MS = 2_000;

/** Checks the options' values. `Agent` checks their names and types. Nothing is dialed before the first call. */
export function createConnection(name: string, options: ConnectionOptions, log: Logger): SidecarConnection {
  return new SidecarConnection(toSettings(name, options), log);
}

const closed = (): AgentClosed => new AgentClosed("the agent has been closed", { reason: "CLIENT_CLOSED" });

export class SidecarConnection implements Connection, SessionHost {
  readonly tenant: string;
  readonly lateOutcomes: LateOutcomes;
  addressIndex: number | undefined;
  readonly work = new Map<string, Work>();
  readonly calls: UnaryCalls;
  private current: ThreadSession | undefined;
  /** The sessions that have ended here, but that the cluster may still keep, and whether each has expired. */
  private readonly unclosed = new Map<string, boolean>();
  private closing: Promise<void> | undefined;
  private finished = false;

  constructor(
    readonly settings: Settings,
    readonly log: Logger,
  ) {
    this.tenant = settings.tenant;
    this.calls = new UnaryCalls(settings, () => (this.current?.takesBudgets ? this.current : undefined));
    this.lateOutcomes = new LateOutcomes(log);
  }

  get problem(): Connection["problem"] {
    return this.current?.problem;
  }

  watch(name: string, work: Work | undefined): void {
    if (work) this.work.set(name, work);
    else this.work.delete(name);
    this.current?.watch(name, work);
  }

  async session(options: CallOptions = {}): Promise<Session> {
    requireSupported(this.settings.addresses);
    const expiresAt = now() + timeoutOf(options, this.settings);
    // Usually two rounds: one opens the session, and the next returns it if it is still valid.
    let left = options;
    for (;;) {
      options.signal?.throwIfAborted();
      if (this.closing) throw closed();
      if (this.current?.remainingMs()) return this.current;
      if (!this.current || this.current.signal.aborted) this.current = new ThreadSession(this);
      await this.current.opened(left);
      left = { ...options, timeoutMs: expiresAt - now() };
    }
  }

  async unary<I extends DescMessage, O extends DescMessage>(
    method: DescMethodUnary<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions = {},
  ): Promise<MessageShape<O>> {
    if (this.closing) throw closed();
    requireSupported(this.settings.addresses);
    return this.calls.call(method, request, options);
  }

  /** Closes the connection for good. Without `releases`, the session expires as after a crash. */
  close({ releases = true } = {}): Promise<void> {
    this.closing ??= Promise.resolve().then(async () => {
      await this.current?.close({ releases });
      this.finished = true;
      this.lateOutcomes.giveUp(closed().message);
      this.calls.close(closed());
    });
    return this.closing;
  }

  /** Ends the session and closes the channel. Unary calls in progress finish, and a later call connects again. */
  async disconnect(): Promise<void> {
    await this.current?.close();
    this.calls.dropClient();
  }

  /** Moves unary calls to the sidecar that now carries the session, and sends what has waited for one. */
  attached(addressIndex: number): void {
    this.addressIndex = addressIndex;
    this.calls.moveTo(addressIndex);
    this.sendLate();
    for (const [sessionId, expired] of this.unclosed) void this.retire(sessionId, expired);
  }

  reportLate(outcome: LateOutcome): void {
    this.lateOutcomes.add(outcome);
    this.sendLate();
  }

  /**
   * Sends the late outcomes.
   * If the session has ended, opens a new one, which an idle or stopping agent would not do.
   */
  sendLate(): void {
    if (this.closing) this.lateOutcomes.giveUp(closed().message);
    if (!this.lateOutcomes.size) return;
    // If a session is still being opened, `attached` calls this again.
    if (this.current?.remainingMs()) this.lateOutcomes.sendIn(this.current);
    else if (this.current?.signal.aborted) this.current = new ThreadSession(this);
  }

  /** Closes a session in the cluster (requirement 9). Without an answer, this is repeated after the next attach. */
  async retire(sessionId: string, expired: boolean): Promise<void> {
    if (this.finished) return;
    this.unclosed.delete(sessionId);
    const request = { sessionId, requestId: `close-${sessionId}`, expired };
    await this.calls
      .call(SessionService.method.closeSession, request, { timeoutMs: CLOSE_TIMEOUT_MS })
      .catch((error) => {
        if (error instanceof Unavailable || error instanceof Indefinite) this.unclosed.set(sessionId, expired);
      });
  }
}
