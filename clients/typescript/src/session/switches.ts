/** Guards, which subject work outside of runs to the kill switches. */

import { checkOptions, jobName } from "../base/arguments.js";
import { AgentClosed, SwitchedOff } from "../base/errors.js";
import type { SwitchesChanged } from "../base/generated/tenure/v1/session_pb.js";
import { type Switch, SwitchMode, SwitchScope } from "../base/generated/tenure/v1/switch_pb.js";
import type { Connection, Session } from "./connection/types.js";

/** The protection of work outside a run by the kill switches. `agent.guard` creates it. */
export interface Guard extends AsyncDisposable {
  /** Aborts with `SwitchedOff` on a kill, and when the session ends, because a kill could then go unnoticed. */
  readonly signal: AbortSignal;
  /** True if the work may continue. This reads the clock, so it is correct even after a blocked event loop. */
  readonly valid: boolean;
  /** Stops watching the switches. */
  close(): void;
}

export interface GuardOptions {
  /** Stops waiting for a sidecar. */
  signal?: AbortSignal;
}

/** A mode that this client does not know counts as a kill. */
export const kills = (each: Switch): boolean => each.mode !== SwitchMode.PAUSE && each.mode !== SwitchMode.DRAIN;

export const appliesTo = (each: Switch, job?: string): boolean => each.scope !== SwitchScope.JOB || each.job === job;

/** Calls `listener` with the switches that apply to a name, at once and after each change. Returns an unsubscribe. */
export function watchSwitches(session: Session, name: string | undefined, listener: (applying: Switch[]) => void) {
  const notify = ({ switches }: SwitchesChanged) => listener(switches.filter((each) => appliesTo(each, name)));
  return session.subscribe((event) => {
    if (event.case === "switches") notify(event.value);
    else if (event.case === "attached" && event.value.switches) notify(event.value.switches);
  }, name);
}

export function switchedOff(subject: string, { switchId, mode: number, actor, reason }: Switch): SwitchedOff {
  const mode = (SwitchMode[number] ?? "kill").toLowerCase();
  const message = `${subject} is switched off (${mode}) by ${JSON.stringify(actor)}: ${JSON.stringify(reason)}`;
  return new SwitchedOff(message, { reason: "SWITCHED_OFF", facts: { switch_id: switchId, mode, actor, reason } });
}

/** Throws `SwitchedOff` if the job, or without one the tenant, is paused, draining or killed. */
export async function openGuard(connection: Connection, job?: string, options: GuardOptions = {}): Promise<Guard> {
  checkOptions(options, "guard", { signal: "signal" });
  const name = job == null ? undefined : jobName(job, connection.tenant);
  const subject = name === undefined ? "this tenant" : `job ${JSON.stringify(name)}`;
  const session = await connection.session(options);
  const stopped = new AbortController();
  let isOpen = true;
  let hasStarted = false;

  // The listener is called at once, while `hasStarted` is false, and then after each change.
  const unsubscribe = watchSwitches(session, name, (applying) => {
    // Any switch keeps work from starting, but only a kill stops it.
    let forbidding = applying.find(kills);
    if (!hasStarted) forbidding ??= applying[0];
    if (forbidding) stopped.abort(switchedOff(subject, forbidding));
  });
  const onSessionEnd = (): void => {
    const cause: unknown = session.signal.reason;
    const message = `whether ${subject} is switched off is unknown, because the session has ended`;
    const unknown = new SwitchedOff(message, { reason: "SWITCH_STATE_UNKNOWN", cause });
    stopped.abort(cause instanceof AgentClosed ? cause : unknown);
  };
  session.signal.addEventListener("abort", onSessionEnd);
  const close = (): void => {
    isOpen = false;
    unsubscribe();
    session.signal.removeEventListener("abort", onSessionEnd);
  };

  const guard: Guard = {
    signal: stopped.signal,
    get valid() {
      if (isOpen && (session.signal.aborted || session.remainingMs() <= 0)) onSessionEnd();
      return isOpen && !stopped.signal.aborted;
    },
    close,
    [Symbol.asyncDispose]: async () => close(),
  };
  if (!guard.valid) {
    close();
    throw stopped.signal.reason;
  }
  hasStarted = true;
  return guard;
}
