/** A sidecar for one suite, its candidates, and what an operator sees and does. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { after, before, type TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { LeaseService } from "../../src/base/generated/tenure/v1/lease_pb.js";
import { SwitchMode, SwitchScope, SwitchService } from "../../src/base/generated/tenure/v1/switch_pb.js";
import { Agent, type AgentOptions, type Lease } from "../../src/index.js";
import { createConnection } from "../../src/session/connection/connection.js";
import type { Connection } from "../../src/session/connection/types.js";
import { PATIENT } from "./connections.js";
import { eventually, type Sidecar, startSidecar, tieToThisProcess } from "./sidecar.js";

const AUDIT = { actor: "ann", reason: "a test" };

export const obey = ({ signal }: Lease) => sleep(3_600_000, undefined, { signal });
export const causeOf = (lease: Lease) => lease.signal.reason?.facts.cause;

export function gate(): { opened: Promise<void>; open(): void } {
  let open = (): void => {};
  const opened = new Promise<void>((resolve) => {
    open = resolve;
  });
  return { opened, open };
}

export class Elections {
  sidecar!: Sidecar;
  admin!: Connection;

  constructor() {
    before(async () => {
      this.sidecar = await startSidecar();
      this.admin = createConnection("tests", { address: this.sidecar.operatorAddress, ...PATIENT }, console);
    });
    after(async () => {
      await this.admin.close();
      await this.sidecar.stop();
    });
  }

  /** Starts an agent whose function, by default, ignores its signal and lasts until `finish`. */
  candidate(t: TestContext, name: string, fn?: (lease: Lease, agent: Agent) => unknown, options: AgentOptions = {}) {
    const logger = { info() {}, warn() {}, error() {} };
    const agent = new Agent("tests", { address: this.sidecar.address, ...PATIENT, logger, ...options });
    const terms: Lease[] = [];
    const { opened, open: finish } = gate();
    const stop = new AbortController();
    agent.leader(name, (lease) => {
      terms.push(lease);
      return fn ? fn(lease, agent) : opened;
    });
    void agent.run({ handleSignals: false, signal: stop.signal, finishTimeout: "1m" });
    t.after(() => {
      finish();
      return agent.close();
    });
    return { agent, stop, finish, terms, term: (index = 0) => eventually(() => terms[index]) };
  }

  /** Starts a program of this directory, with the sidecar's address as its first argument. */
  spawn(t: TestContext, program: string, ...args: string[]) {
    const child = spawn(process.execPath, [join(__dirname, program), this.sidecar.address, ...args]);
    tieToThisProcess(child);
    const closed = once(child, "close");
    t.after(() => child.kill("SIGKILL") && closed);
    let output = "";
    child.stderr.on("data", (data) => {
      output += data;
    });
    return { child, closed, says: (text: string) => eventually(() => output.includes(text)) };
  }

  async show(name: string) {
    return (await this.admin.unary(LeaseService.method.getLease, { name })).lease;
  }

  /** Waits for the end of a term, and returns its cause. */
  endOf({ name, token }: Lease) {
    return eventually(async () => (await this.show(name))?.election?.terms.find((each) => each.token === token)?.end);
  }

  standby(name: string): Promise<string> {
    return eventually(async () => (await this.show(name))?.waiters[0]?.sessionId);
  }

  async transfer(name: string) {
    const toSessionId = await this.standby(name);
    const token = (await this.show(name))?.holders[0]?.token;
    return this.admin.unary(LeaseService.method.transferLease, {
      name,
      token,
      toSessionId,
      stopTimeoutMs: 50_000n,
      ...AUDIT,
    });
  }

  release({ name, token }: Lease) {
    return this.admin.unary(LeaseService.method.releaseLease, { name, token, ...AUDIT });
  }

  /** Sets the switch of a job, or else of the tenant. Returns the function that clears it. */
  async setSwitch(mode: "KILL" | "PAUSE", job = "") {
    const scope = job ? SwitchScope.JOB : SwitchScope.TENANT;
    const set = await this.admin.unary(SwitchService.method.setSwitch, {
      scope,
      job,
      mode: SwitchMode[mode],
      ...AUDIT,
    });
    return () => this.admin.unary(SwitchService.method.clearSwitch, { switchId: set.switch?.switchId, ...AUDIT });
  }
}
