/**
 * Watches an agent's leaders and jobs from the session's thread, which runs even while the main loop is blocked.
 *
 * It reports stalls, takes no work for a blocked loop, and releases the leases of stalled or unstarted terms. The main
 * thread reports each term that has to stop, so the other terms are only checked while that thread does not respond.
 */

import { writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { now } from "../../base/clock.js";
import { TermEnd } from "../../base/generated/tenure/v1/election_pb.js";
import { logByFamily, silent } from "../../base/log.js";
import type { Post } from "./messages.js";
import { isUnanswered } from "./requests.js";
import { listStalls } from "./stalls.js";
import { TermState } from "./term-state.js";
import type { Session, Work } from "./types.js";
import { WaitingRuns } from "./waiting-runs.js";

const CHECK_MS = 250;
const POLL_MS = 1_000;
const WARN_AFTER_MS = 5_000;
const STALL_MAX_MS = 366 * 86_400_000;
const STANDARD_ERROR = 2;
const HAND_BACK = {
  error: "not started: the event loop was blocked",
  retryable: true,
  workerStopped: true,
  nothingDone: true,
  spent: {},
};

const formatSince = (time: number): string => `${((now() - time) / 1_000).toFixed(1)} s`;

export class Watchdog {
  readonly runs = new WaitingRuns();
  readonly #work = new Map<string, Work>();
  /** The work that can stall while the loop runs: the jobs, and the terms that have to stop. */
  readonly #suspects = new Map<string, Work>();
  /** The latest grant of each leader, unless it is being passed on. */
  readonly #grants = new Map<string, { token: bigint; term: TermState; grantedAt: number }>();
  readonly #log = { ...silent, warn: (message: string) => this.#warn(message) };
  #isStarted = false;
  /** The ping that the main thread has not answered yet. */
  #ping: { sentAt: number; isLogged?: true; hasLeftQueues?: true } | undefined;
  /** The stalls that the cluster has, as JSON. Unset if that is unknown. */
  #reported: string | undefined = "[]";
  /** The announcement that may have replaced the worker's own, as JSON. Empty if it is unconfirmed. */
  #announced: string | undefined;

  constructor(
    private readonly ttlMs: number,
    private readonly post: Post,
    private readonly call: Session["call"],
    private readonly leaveQueues: () => void,
  ) {}

  watch(name: string, work: Work | undefined): void {
    this.#suspects.delete(name);
    if (!work) {
      this.#work.delete(name);
      this.#grants.delete(name);
      return;
    }
    this.#work.set(name, work);
    this.#inspect(name, work);
    if (this.#isStarted) return;
    this.#isStarted = true;
    setInterval(() => this.#checkLoop(), CHECK_MS);
    void repeat(() => this.#reportStalls());
    void repeat(() => this.#announceSlots());
  }

  onPong(): void {
    const ping = this.#ping;
    this.#ping = undefined;
    if (ping?.isLogged) this.#warn(`the event loop was blocked for ${formatSince(ping.sentAt)}, and runs again`);
  }

  /** Follows a leader's grant until its function has ended or the lease has passed on. */
  followGrant(name: string, token: bigint, term: TermState): void {
    this.#grants.set(name, { token, term, grantedAt: now() });
  }

  #inspect(name: string, work: Work): void {
    const running = work.kind === "leader" && work.term ? new TermState(work.term) : undefined;
    if (work.kind === "jobs" || running?.stoppedAt || running?.phase === "stalled") this.#suspects.set(name, work);
    const grant = this.#grants.get(name);
    if (!grant || work.kind === "jobs") return;
    const { token, term, grantedAt } = grant;
    const limitMs = Math.max(this.ttlMs, work.heartbeatMs);
    // While the loop runs, a term that has not started only waits for its turn.
    if (this.#blockedSince(limitMs) && now() - grantedAt >= limitMs && term.advance("granted", "not_started")) {
      const message = `leader ${JSON.stringify(name)} could not start within ${limitMs / 1_000} s, so its lease passes on`;
      logByFamily(this.#log, "warn", name, "not started", message);
      void this.#release(name, token, TermEnd.NOT_STARTED);
    } else if (term.phase === "stalled") {
      this.#grants.delete(name);
      void this.#passOnStalled(name, token, term);
    }
  }

  /** Releases the lease once a standby waits, unless the function ends within a TTL. */
  async #passOnStalled(name: string, token: bigint, term: TermState): Promise<void> {
    const isStalled = (): boolean => term.phase === "stalled";
    await sleep(this.ttlMs);
    for (; isStalled(); await sleep(POLL_MS)) {
      const lease = (await this.call("getLease", { name }).catch(() => undefined))?.lease;
      if (lease && !lease.holders.some((each) => each.token === token)) return;
      if (!lease?.waiterCount || !isStalled()) continue;
      const risk = "Only its fencing token protects against its writes now";
      const problem = `leader ${JSON.stringify(name)} has missed its heartbeat and has not stopped`;
      logByFamily(this.#log, "warn", name, "stalled", `${problem}, so its lease passes on. ${risk}`);
      return this.#release(name, token, TermEnd.STALLED);
    }
  }

  async #release(name: string, token: bigint, end: TermEnd): Promise<void> {
    await untilAnswered(() => this.call("releaseLease", { name, token, end }));
  }

  #checkLoop(): void {
    const ping = this.#ping;
    for (const [name, work] of ping ? this.#work : this.#suspects) this.#inspect(name, work);
    if (!ping) {
      this.#ping = { sentAt: now() };
      this.post({ type: "ping" });
    } else if (!ping.isLogged && this.#blockedSince(Math.min(WARN_AFTER_MS, this.ttlMs / 2))) {
      ping.isLogged = true;
      const problem = `the event loop has been blocked for ${formatSince(ping.sentAt)}, so no leader or handler can start or stop`;
      this.#warn(`${problem}. Use asynchronous calls, or move long computations to a worker thread`);
    } else if (!ping.hasLeftQueues && this.#blockedSince(this.ttlMs)) {
      ping.hasLeftQueues = true;
      this.leaveQueues();
    }
  }

  /** Returns the time since which the loop is blocked, if that has lasted at least `ms`. */
  #blockedSince(ms: number): number | undefined {
    return this.#ping && now() - this.#ping.sentAt >= ms ? this.#ping.sentAt : undefined;
  }

  async #reportStalls(): Promise<void> {
    const blockedSince = this.#blockedSince(this.ttlMs);
    const found = listStalls((blockedSince ? this.#work : this.#suspects).values(), blockedSince, this.ttlMs);
    const text = JSON.stringify(found);
    if (text === this.#reported) return;
    const stalls = found.map(({ since, ...stall }) => ({
      ...stall,
      durationMs: BigInt(Math.ceil(Math.min(now() - since, STALL_MAX_MS))),
    }));
    this.#reported = undefined;
    await this.call("reportStalls", { stalls });
    this.#reported = text;
  }

  /** Announces 0 slots while the loop is blocked, and afterwards repeats the worker's latest announcement. */
  async #announceSlots(): Promise<void> {
    const worker = this.#work.get("");
    const own = worker?.kind === "jobs" && worker.announcement;
    const isBlocked = this.#blockedSince(this.ttlMs) !== undefined;
    if (!own || (!isBlocked && this.#announced === undefined)) return;
    const request = isBlocked ? { ...own, slots: 0 } : own;
    const text = JSON.stringify(request);
    if (text !== this.#announced) {
      this.#announced = "";
      await this.call("serveJobs", request);
      this.#announced = text;
    } else if (isBlocked) {
      // Only now is it certain that the next attempts go elsewhere.
      for (const run of this.runs.takeAll()) void untilAnswered(() => this.call("failRun", { ...run, ...HAND_BACK }));
    } else {
      this.#announced = undefined;
    }
  }

  /** Writes to standard error while the loop is blocked, because the logger and `console` both need that loop. */
  #warn(message: string): void {
    if (this.#ping?.isLogged) {
      try {
        writeSync(STANDARD_ERROR, `tenure: ${message}\n`);
        return;
      } catch {
        // The stream is closed or full, so the logger gets the message later.
      }
    }
    this.post({ type: "log", level: "warn", message });
  }
}

/** Repeats a call until the cluster has accepted or rejected it. */
async function untilAnswered(call: () => Promise<unknown>): Promise<void> {
  while (await call().then(() => false, isUnanswered)) await sleep(POLL_MS);
}

/** Repeats a check for the life of the thread. The next round retries a call that has failed. */
async function repeat(check: () => Promise<void>): Promise<never> {
  for (;;) {
    await sleep(CHECK_MS);
    await check().catch(() => sleep(POLL_MS));
  }
}
