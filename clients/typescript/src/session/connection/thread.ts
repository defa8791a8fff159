/**
 * The thread that keeps one session attached (requirements 2 and 10 to 12). The main thread terminates it.
 *
 * A stream that breaks is replaced at once. A stream that stalls or drains stays open until its successor has attached,
 * because closing it could cut the session to its grace period. Until then the successor carries nothing but its attach,
 * so its end cuts nothing. On one direct socket, it is dialed once per stall, after half the TTL.
 *
 * To *attach* binds the session to a stream, and the *link* is the stream that carries it now. Each attach has a higher
 * *generation*. A sidecar that sees a stream end may *cut* the session: shorten it from its TTL to a grace period.
 */

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { workerData } from "node:worker_threads";
import { Client } from "@grpc/grpc-js";
import { now } from "../../base/clock.js";
import { type Attached, type ConnectResponse, DisconnectRule } from "../../base/generated/tenure/v1/session_pb.js";
import { Beat } from "./beat.js";
import { dialTimeoutMs, metadataOf, openChannel, probe, socketId, unreachable } from "./channel.js";
import { type Failure, LatestFailures, retryDelayMs } from "./failures.js";
import { checkLevel } from "./level.js";
import type { Answer, Post, ThreadData, ToThread } from "./messages.js";
import { Operations } from "./operations.js";
import type { Address } from "./options.js";
import { OwnCalls } from "./own-calls.js";
import { Stream } from "./stream.js";
import { TermState } from "./term-state.js";
import { Validity } from "./validity.js";
import { Watchdog } from "./watchdog.js";

/** Timers stop while the machine is suspended, so the clock is read at least this often. */
const TICK_MS = 500;
/** A refusal this soon after a direct stream broke shows that the sidecar's exit broke it. */
const EXIT_NOTICED_MS = 250;
/** An exiting process may close its streams before its listener, so one probe is not enough. */
const EXIT_PROBE_EVERY_MS = 25;
const UNANSWERED_MAX = 16;
/** As `Link.keptAliveAt`, this makes the next tick send a keepalive. */
const LONG_AGO = Number.NEGATIVE_INFINITY;

const { settings, port, safeUntil, addressIndex, hasHadSession } = workerData as ThreadData;
const { addresses, ttlMs, tenant, info } = settings;
const keepAliveMs = Math.min(ttlMs / 3, 5_000);
const stallMs = Math.min(Math.max(ttlMs / 5, 200), 3_000);
const post: Post = (message) => port.postMessage(message);

interface Link {
  readonly stream: Stream;
  readonly index: number;
  readonly generation: bigint;
  readonly rule: DisconnectRule;
  /** The times at which the keepalives without an answer were sent. */
  readonly unanswered: Map<bigint, number>;
  readonly beat: Beat;
  keptAliveAt: number;
  /** When the last confirmed renewal was sent. */
  confirmedAt: number;
  /** Whether a second stream was dialed since then. */
  hasRedialed: boolean;
  /** When the latest result of an operation arrived. */
  answeredAt?: number;
  draining: boolean;
}

interface Ending {
  /** True if the cluster may still have the session. */
  readonly needsClosing: boolean;
}

class Keeper {
  private readonly validity = new Validity(safeUntil);
  private readonly operations: Operations = new Operations(
    (message) => this.route(message),
    () => this.wake(),
  );
  private readonly ownCalls = new OwnCalls((call) => this.operations.submit(call));
  private readonly watchdog = new Watchdog(ttlMs, post, this.ownCalls.call, () => this.leaveQueues());
  /** The terms that leaders campaign for, by the numbers of their calls. */
  private readonly campaigns = new Map<number, TermState>();
  private readonly ended = new AbortController();
  private sessionId = "";
  private openingId = randomUUID();
  private generation = 0n;
  private keepAliveId = 0n;
  private link: Link | undefined;
  private nextIndex = addressIndex;
  private dialing = false;
  /** The time of the warning that no sidecar answers, until one does. */
  private outageWarnedAt: number | undefined;
  private timer: NodeJS.Timeout | undefined;
  private immediate: NodeJS.Immediate | undefined;

  start(): void {
    port.on("message", (messages: ToThread[]) => {
      for (const message of messages) this.handle(message);
    });
    this.tick();
  }

  private handle(message: ToThread): void {
    if (message.type === "call") {
      if (message.term) this.campaigns.set(message.call, new TermState(message.term));
      this.operations.submit(message);
    } else if (message.type === "abandon") {
      this.campaigns.delete(message.call);
      this.operations.abandon(message.call);
    } else if (message.type === "watch") {
      this.watchdog.watch(message.name, message.work);
    } else {
      this.watchdog.onPong();
    }
  }

  /** Passes an answer to the thread that has made the call, and a leader's grant to the watchdog too. */
  private route(answer: Answer): void {
    if (this.ownCalls.deliver(answer)) return;
    const term = this.campaigns.get(answer.call);
    this.campaigns.delete(answer.call);
    if (term && answer.type === "result" && answer.outcome.case === "acquireLease") {
      this.watchdog.followGrant(answer.lease ?? "", answer.outcome.value.token, term);
    }
    post(answer);
  }

  /** Cancels the campaigns of a blocked loop. The main thread repeats them when it reads their failures. */
  private leaveQueues(): void {
    const failure: Failure = { kind: "Indefinite", message: "the event loop was blocked", reason: "CLIENT_TIMEOUT" };
    for (const call of this.campaigns.keys()) {
      post({ type: "failure", call, failure });
      this.operations.abandon(call);
      // A grant may already be on its way, and the watchdog must then pass it on.
      setTimeout(() => this.campaigns.delete(call), ttlMs);
    }
  }

  /** Schedules a tick. Everything that happens before it goes into one message. */
  private wake(): void {
    this.immediate ??= setImmediate(() => this.tick());
  }

  /** Sends what is due, starts dialing if a new stream is needed, and schedules the next tick. */
  private tick(): void {
    clearTimeout(this.timer);
    this.immediate = undefined;
    if (!this.checkAlive()) return;
    const { link } = this;
    const dueAt = link ? this.send(link) : Number.POSITIVE_INFINITY;
    // A failure in this thread is meant to be unhandled: it ends the thread, and with it the session.
    if (!this.dialing && this.needsStream()) void this.reattach();
    const waitMs = Math.min(dueAt, this.validity.safeUntil) - now();
    this.timer = setTimeout(() => this.tick(), Math.min(Math.max(waitMs, 1), TICK_MS));
  }

  /** Ends the session if it may have expired. Returns whether it still lasts. */
  private checkAlive(): boolean {
    if (now() >= this.validity.safeUntil) this.lose("no renewal was confirmed in time", { needsClosing: true });
    return !this.ended.signal.aborted;
  }

  /** Returns when the stream counts as stalled, unless its oldest open keepalive is answered first. */
  private stallsAt(link: Link): number {
    const [oldest] = link.unanswered.values();
    return (oldest ?? Number.POSITIVE_INFINITY) + stallMs;
  }

  private needsStream(): boolean {
    const { link } = this;
    if (!link) return true;
    const isStalled = now() >= this.stallsAt(link);
    if (addresses.length > 1) return isStalled || link.draining;
    // A second stream to the same sidecar helps only if the first is stuck, which one that delivers results is not.
    const isDirect = link.rule === DisconnectRule.GRACE;
    const stuckAt = Math.max(link.confirmedAt + ttlMs / 2, (link.answeredAt ?? Number.NEGATIVE_INFINITY) + stallMs);
    return isStalled && (!isDirect || (!link.hasRedialed && now() >= stuckAt));
  }

  /** Sends what is due, and returns the time at which to look again. */
  private send(link: Link): number {
    const stalled = now() >= this.stallsAt(link);
    // A stalled stream gets keepalives more often, so that its recovery is noticed soon.
    const dueAt = () =>
      link.keptAliveAt + (stalled ? stallMs / 2 : link.beat.intervalMs(link.keptAliveAt, keepAliveMs));
    if (now() >= dueAt()) this.sendKeepAlive(link);

    const wakeAt = stalled ? dueAt() : Math.min(dueAt(), this.stallsAt(link));
    for (;;) {
      if (now() < this.operations.opensAt) return Math.min(wakeAt, this.operations.opensAt);
      const message = this.operations.nextMessage();
      if (!message.operations.length && !message.cancelledIds.length) return wakeAt;
      link.stream.write(message);
    }
  }

  private sendKeepAlive(link: Link): void {
    link.keptAliveAt = now();
    this.keepAliveId += 1n;
    link.unanswered.set(this.keepAliveId, link.keptAliveAt);
    // Only the latest keepalives are remembered.
    link.unanswered.delete(this.keepAliveId - BigInt(UNANSWERED_MAX));
    link.stream.write({ keepAlive: { id: this.keepAliveId }, acknowledgedId: this.operations.acknowledgedId() });
  }

  /** Dials the addresses in turn until no new stream is needed. The delay grows after each round. */
  private async reattach(): Promise<void> {
    this.dialing = true;
    const failures = new LatestFailures();
    for (let tries = 0; this.checkAlive() && this.needsStream(); tries++) {
      // Skip the sidecar whose stream is stalled or draining.
      if (this.nextIndex === this.link?.index) this.nextIndex = (this.nextIndex + 1) % addresses.length;
      const failure = await this.dial(this.nextIndex);
      if (!failure) break;
      this.dialFailed(failures.add(this.nextIndex, failure));
      this.nextIndex = (this.nextIndex + 1) % addresses.length;
      await sleep(retryDelayMs(failure, Math.floor(tries / addresses.length)));
    }
    this.dialing = false;
    this.wake();
  }

  /** Ends the session if further dialing cannot help. Otherwise reports the failure, unless a stream is still open. */
  private dialFailed(failure: Failure): void {
    if (failure.kind === "SessionLost") {
      if (this.sessionId) this.lose("the cluster has ended it", { needsClosing: false });
      // An unanswered request may have opened a session that has since ended. A new request id opens a new session.
      this.openingId = randomUUID();
    } else if (failure.reason === "SESSION_TAKEN_OVER") {
      this.lose("another process has taken it over", { needsClosing: false });
    } else if (
      !hasHadSession &&
      !this.sessionId &&
      /^(InvalidArgument|PermissionDenied|NotFound)$/.test(failure.kind)
    ) {
      // This connection has never had a session, so its options are wrong.
      this.end(failure, { needsClosing: false });
    } else if (!this.link) {
      this.operations.problem = failure;
      post({ type: "detached", failure });
      if (this.sessionId) this.warnOncePerOutage(failure);
    }
  }

  private warnOncePerOutage(failure: Failure): void {
    if (this.outageWarnedAt !== undefined) return;
    this.outageWarnedAt = now();
    const left = this.validity.describeRemaining(this.outageWarnedAt);
    const message = `no sidecar answers; leases and runs stay valid for ${left}: ${failure.message}`;
    post({ type: "log", level: "warn", message });
  }

  /** Tries once to attach the session. Returns the failure, if any. */
  private async dial(index: number): Promise<Failure | undefined> {
    const address = addresses[index] as Address;
    // Giving up an attach is pointless while there is nowhere else to go.
    const keepsWaiting = () => addresses.length === 1 && this.link !== undefined;
    const id = socketId(address);
    const client = await openChannel(address, settings, this.ended.signal, keepsWaiting);
    if (!(client instanceof Client)) return client;
    // A cluster's level never falls, so resuming a session needs no check.
    if (!this.sessionId) {
      const limits = { signal: this.ended.signal, expiresAt: now() + dialTimeoutMs(settings) };
      const checked = await checkLevel(client, address, settings, limits);
      if (!(checked instanceof Client)) return checked;
    }

    const stream = new Stream(client, metadataOf(settings));
    const open = this.sessionId ? undefined : { tenant, requestId: this.openingId, info, ttlMs: BigInt(ttlMs) };
    const sentAt = now();
    this.generation += 1n;
    if (this.link) this.link.hasRedialed = true;
    stream.write({ attach: { tenant, sessionId: this.sessionId, generation: this.generation, socketId: id, open } });
    return this.awaitAttached(stream, index, sentAt, keepsWaiting);
  }

  /** Lifts the grace period if nothing listens where the stream has just broken. An exited sidecar cuts no session. */
  private async watchForExit(address: Address, brokeAt: number): Promise<void> {
    while (!this.link) {
      const found = await probe(address, settings, this.ended.signal);
      if (now() - brokeAt > EXIT_NOTICED_MS) return;
      if (typeof found !== "string" && found.refused) return this.validity.sidecarExited(brokeAt);
      await sleep(EXIT_PROBE_EVERY_MS);
    }
  }

  /** Adopts the stream if its first message confirms the attach. Otherwise closes it, and returns the failure. */
  private awaitAttached(
    stream: Stream,
    index: number,
    sentAt: number,
    keepsWaiting: () => boolean,
  ): Promise<Failure | undefined> {
    const address = addresses[index] as Address;
    return new Promise((resolve) => {
      const fail = (failure: Failure) => {
        clearInterval(timer);
        stream.close();
        resolve(failure.reason ? failure : { ...failure, message: `${address.text}: ${failure.message}` });
      };
      const giveUp = () => fail(unreachable(address, "connected, but the sidecar did not attach the session"));
      const timer = setInterval(() => {
        if (!keepsWaiting()) giveUp();
      }, dialTimeoutMs(settings));
      stream.onEnd = fail;
      stream.onMessage = (message) => {
        if (!message.attached?.session) return giveUp();
        clearInterval(timer);
        if (this.checkAlive()) this.adopt(stream, index, message.attached, sentAt);
        stream.onMessage = (next) => this.receive(next);
        this.receive(message);
        resolve(undefined);
      };
    });
  }

  /** Makes an attached stream carry the session, closes the old one, and notifies the main thread. */
  private adopt(stream: Stream, index: number, attached: Attached, sentAt: number): void {
    const session = attached.session as NonNullable<Attached["session"]>;
    const rule = attached.disconnectRule;
    // A resumed session needs a keepalive at once, because its grace rule starts with the first
    // message after the attach.
    const keptAliveAt = attached.resumed ? LONG_AGO : sentAt;
    const { generation } = this;
    const renewals = { unanswered: new Map(), beat: new Beat(), keptAliveAt, confirmedAt: sentAt };
    const link: Link = { stream, index, generation, rule, ...renewals, hasRedialed: false, draining: false };
    stream.onEnd = (failure) => this.streamEnded(link, failure);
    this.link?.stream.close();
    this.link = link;
    this.sessionId = session.sessionId;
    this.validity.attached(sentAt, Number(session.ttlMs), Number(session.disconnectGraceMs));
    this.operations.resend();
    for (const run of attached.runs) this.watchdog.runs.remember(run);

    if (this.outageWarnedAt !== undefined) {
      const after = ((now() - this.outageWarnedAt) / 1_000).toFixed(1);
      post({ type: "log", level: "info", message: `sidecar ${attached.nodeId} answers after ${after} s` });
    }
    this.outageWarnedAt = undefined;
    this.operations.problem = undefined;

    // The deadline minus the TTL is the cluster time of the session's renewal.
    post({ type: "clock", sentAt, clusterMs: session.deadlineMs - session.ttlMs });
    // The event goes first, so that the switches are known before anybody can use the session.
    post({ type: "event", event: { case: "attached", value: attached } });
    post({ type: "attached", sessionId: session.sessionId, addressIndex: index });
  }

  /** Handles pushes first, because a pushed loss is never newer than a result in the same message. */
  private receive({ pushes, keepAliveAcks, results }: ConnectResponse): void {
    const { link } = this;
    if (!link || !this.checkAlive()) return;
    for (const { kind } of pushes) {
      if (kind.case === "sessionLost") {
        this.lose(`the cluster reports it as ${kind.value.cause}`, { needsClosing: false });
      } else if (kind.case === "queuedId") {
        this.operations.noteQueued(kind.value);
      } else if (kind.case) {
        const run = kind.case === "runAssigned" ? kind.value.run : undefined;
        post({ type: "event", event: kind, baton: run && this.watchdog.runs.add(run) });
      }
      if (kind.case === "draining") link.draining = true;
    }
    for (const ack of keepAliveAcks) {
      const sentAt = link.unanswered.get(ack.id);
      if (sentAt === undefined || this.ended.signal.aborted) continue;
      // An answer also covers all earlier keepalives.
      for (const id of link.unanswered.keys()) if (id <= ack.id) link.unanswered.delete(id);
      this.validity.renewed(sentAt, Math.min(Number(ack.ttlMs), ttlMs));
      this.operations.flow.noteAcknowledgement(sentAt);
      link.confirmedAt = sentAt;
      link.hasRedialed = false;
      link.beat.observe(ack, now());
      post({ type: "clock", sentAt, clusterMs: ack.clusterMs });
    }
    if (results.length) link.answeredAt = now();
    for (const result of results) {
      const isSessionAlive = this.operations.receive(result);
      if (!isSessionAlive) this.lose("the cluster has ended it", { needsClosing: false });
    }
    this.wake();
  }

  /** Decides whether the end of a stream ends the session or starts its grace period. */
  private streamEnded(link: Link, failure: Failure): void {
    this.link = undefined;
    if (failure.kind === "SessionLost") {
      this.lose("the cluster has ended it", { needsClosing: false });
    } else if (failure.reason === "SESSION_TAKEN_OVER") {
      // If this thread has sent a newer attach, that may itself have taken the session from this stream.
      if (link.generation === this.generation) this.lose("another process has taken it over", { needsClosing: false });
    } else if (failure.kind === "InvalidArgument" || failure.kind === "NotFound") {
      this.lose(failure.message, { needsClosing: true });
    } else if (link.rule === DisconnectRule.GRACE) {
      void this.watchForExit(addresses[link.index] as Address, this.validity.disconnected());
      // Dial the same sidecar first, because it has answered last.
      if (!this.dialing) this.nextIndex = link.index;
    }
    this.wake();
  }

  private lose(cause: string, { needsClosing }: Ending): void {
    const message = `session ${this.sessionId} has ended: ${cause}`;
    this.end({ kind: "SessionLost", message, reason: "SESSION_NOT_FOUND" }, { needsClosing });
  }

  private end(failure: Failure, { needsClosing }: Ending): void {
    if (this.ended.signal.aborted) return;
    this.ended.abort();
    this.validity.end();
    this.link?.stream.close();
    post({ type: "ended", failure, needsClosing, unsent: this.operations.listUnsent() });
  }
}

new Keeper().start();
