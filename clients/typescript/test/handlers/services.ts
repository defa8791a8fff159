/** The outside world of a generated handler, as in chaos/handlers/services.py. */

import { NotDone, NotNow } from "../../src/index.js";
import { type Case, checksum, type Effect, functionOf, type Step, type Turn } from "./trees.js";

interface Event {
  attempt: number;
  kind: string;
  function?: string;
  site?: string;
  value?: string;
  answer?: string;
}

export interface RefundRecord {
  key: string;
  fingerprint: Uint8Array;
  result?: Uint8Array;
}

export class Rejection extends NotDone {}
export class Timeout extends Error {}

const ERRORS: Record<string, (answer: string) => Error> = {
  reject: (answer) => new Rejection(answer),
  defer: (answer) => new NotNow({ reason: answer, cause: new Rejection(answer) }),
  lose: (answer) => new Timeout(answer),
  time_out: (answer) => new Timeout(answer),
};

/** Unwraps an answer that cannot be stored. */
export const readAnswer = (result: unknown): string => String(typeof result === "function" ? result() : result);

/** The state that outlives an attempt. */
export class Services {
  readonly events: Event[] = [];
  readonly visits = new Map<string, number>();
  readonly refunds = new Map<string, RefundRecord>();
  answers = 0;
  moments = 0;
  /** The failed attempts since the operator's last retry, which the double does not count. */
  failures = 0;

  constructor(readonly plan: Case) {}
}

/** One attempt's access to the services. Once it is killed, they never answer. */
export class Process {
  #isDead = false;

  constructor(
    readonly services: Services,
    readonly attempt: number,
    private readonly onKill: () => void,
    private readonly onStop: () => void,
  ) {}

  note(kind: string, fields: Partial<Event> = {}): void {
    if (!this.#isDead) this.services.events.push({ attempt: this.attempt, kind, ...fields });
  }

  kill(): Promise<never> {
    this.note("killed");
    this.#isDead = true;
    this.onKill();
    return new Promise(() => {});
  }

  passMoment(): Promise<never> | undefined {
    if (this.#isDead) return this.kill();
    const moment = ++this.services.moments;
    if (this.services.plan.stops?.includes(moment)) {
      this.note("stopping");
      this.onStop();
    }
    return this.services.plan.kills.includes(moment) ? this.kill() : undefined;
  }

  countTicks(what: string): number {
    return checksum(`${this.services.plan.timing} ${this.attempt} ${what}`) % 4;
  }

  /** Returns a new answer, or throws it as an error. An answer that must not be stored is wrapped in a function. */
  request(node: Step | Effect | Turn, site: string, value: string): unknown {
    if (this.#isDead) return this.kill();
    const call = { function: functionOf(node), site, value };
    const fault = this.#takeFault(node, site);
    const number = ++this.services.answers;
    if (fault === "kill_before") return this.kill();
    if (node.kind === "effect" && ["", "lose", "kill_after"].includes(fault)) {
      this.note("received", { ...call, answer: `ok${number}` });
    }
    if (fault === "kill_after") return this.kill();
    const toError = ERRORS[fault];
    const answer = `${toError ? fault : "ok"}${number}`;
    this.note("answered", { ...call, answer });
    if (toError) throw toError(answer);
    if (fault !== "unstorable") return answer;
    this.note("unstorable", call);
    return () => answer;
  }

  #takeFault(node: Step | Effect | Turn, site: string): string {
    const key = `${functionOf(node)} ${site}`;
    const visit = this.services.visits.get(key) ?? 0;
    this.services.visits.set(key, visit + 1);
    return site.endsWith(node.victim) ? (node.faults[visit] ?? "") : "";
  }

  findReceipt(node: Effect, site: string, value = ""): string | undefined {
    const received = this.services.events.filter((each) => each.kind === "received" && each.site === site);
    return received.find((each) => each.function === functionOf(node) && (node.keyed || each.value === value))?.answer;
  }

  async end(): Promise<void> {
    const ending = this.#isDead ? "kill" : this.services.plan.endings.shift();
    if (ending === "kill") await this.kill();
    if (ending) throw ending === "defer" ? new NotNow({ reason: "own" }) : new Rejection("own");
  }
}
