/** `run.command`: a command whose process group stops with its run. */

import { spawn } from "node:child_process";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { invalid } from "../../base/arguments.js";
import { now } from "../../base/clock.js";
import { RunEnded } from "../../base/errors.js";
import type { Attempt } from "../attempt.js";
import { showLeftovers } from "./leftover-processes.js";

const POLL_MS = 20;
/** How long a command's children may take to exit after it, as the filter in `exec > >(tee log)` does. */
const SETTLE_MS = 500;
/** The time to stop a command if the cluster has given no grace period. SIGKILL follows after a share of that time. */
const OWN_GRACE_MS = 5_000;
const SIGTERM_SHARE = 0.4;
/** Zombies stay in their group if nothing reaps them, as in a container without init. So this wait has a limit. */
const KILLED_MS = 1_000;
/** The signal number that delivers nothing. */
const CHECK_EXISTS = 0;

export interface CommandOptions {
  cwd?: string;
  /** Replaces the agent's environment. */
  env?: Record<string, string | undefined>;
  /** The command's standard input, which is empty by default. */
  input?: string | Uint8Array;
  /** Returns standard output and error as UTF-8 text. By default, the command shares those of the agent. */
  captureOutput?: boolean;
  /** Rejects unless the exit status is 0. The error has the fields of the result. */
  check?: boolean;
}

export interface CommandResult {
  /** The exit status, or null if `signal` ended the command. */
  status: number | null;
  signal: string | null;
  stdout: string;
  stderr: string;
}

/** Runs a command beside a watcher process, which keeps it from outliving this one. */
export async function runCommand(
  attempt: Attempt,
  signal: AbortSignal,
  argv: readonly string[],
  options: CommandOptions,
) {
  if (process.platform === "win32")
    throw invalid("argv", "run.command needs process groups, which Windows lacks. Use WSL");
  const [program, ...rest] = Array.isArray(argv) ? argv : [];
  if (!program) throw invalid("argv", 'run.command uses no shell. Pass an array, such as ["sh", "-c", script]');
  // The watcher kills the group when its input closes: if this process dies, the kernel closes it.
  const script = 'read group && { read _; kill -s KILL -- "-$group"; }';
  const watcher = spawn("/bin/sh", ["-c", script], { detached: true, stdio: ["pipe", "ignore", "ignore"] });
  await once(watcher, "spawn");
  const watch = (group: number) => watcher.stdin.on("error", () => {}).write(`${group}\n`);
  return supervise(attempt, signal, [program, ...rest], options, watch).finally(() => {
    watcher.kill("SIGKILL");
    // A service manager signals every process of a unit, and so the watcher too.
    if (watcher.signalCode) throw new RunEnded("the command got a stop signal", { reason: "RUN_INTERRUPTED" });
  });
}

/** Spawns the command in a process group of its own, and stops that group when the command exits or the run ends. */
async function supervise(
  attempt: Attempt,
  signal: AbortSignal,
  argv: [string, ...string[]],
  options: CommandOptions,
  watch: (group: number) => void,
): Promise<CommandResult> {
  const [program, ...rest] = argv;
  const { cwd, env, input, captureOutput, check } = options;
  const bytes = Buffer.from(input ?? "");
  const output = captureOutput ? "pipe" : "inherit";
  attempt.throwIfEnded();
  const child = spawn(program, rest, { cwd, env, detached: true, stdio: ["pipe", output, output] });
  if (child.pid) watch(child.pid);
  await once(child, "spawn");
  const chunks = [child.stdout, child.stderr].map((stream) => stream?.toArray().catch(() => []));
  child.stdin?.on("error", () => {}).end(bytes); // The command need not read its input.

  const isWanted = () => !signal.aborted && attempt.working;
  // Returns false if the run ends before the condition holds.
  const until = async (condition: () => boolean): Promise<boolean> => {
    while (!condition() && isWanted()) await sleep(POLL_MS);
    return condition();
  };
  const exited = await until(() => child.exitCode !== null || child.signalCode !== null);
  // Even a command that has exited may have left children behind.
  const group = Number(child.pid);
  const settledAt = now() + Math.min(SETTLE_MS, attempt.remainingMs() / 2);
  await until(() => !signalGroup(group, CHECK_EXISTS) || now() >= settledAt);
  if (exited && signalGroup(group, CHECK_EXISTS)) await showLeftovers(attempt, group, isWanted);
  await stopGroup(attempt, group);
  // A process that has left the group can keep the pipes open.
  const isDrained = exited && (await until(() => !child.stdout?.readable && !child.stderr?.readable));
  if (!isDrained) {
    for (const stream of child.stdio) stream?.destroy();
    attempt.throwIfEnded();
  }

  const [stdout = "", stderr = ""] = (await Promise.all(chunks)).map((each) => Buffer.concat(each ?? []).toString());
  const result: CommandResult = { status: child.exitCode, signal: child.signalCode, stdout, stderr };
  if (!check || result.status === 0) return result;
  const ending = result.signal ?? `status ${result.status}`;
  throw Object.assign(new Error(`${JSON.stringify(program)} ended with ${ending}`), result);
}

/** Sends SIGTERM and then SIGKILL to what is left of a process group, and waits until it is gone. */
async function stopGroup(attempt: Attempt, group: number): Promise<void> {
  let killAt = Number.POSITIVE_INFINITY;
  let isAlive = signalGroup(group, "SIGTERM");
  while (isAlive && now() < killAt + KILLED_MS) {
    // A lost run may already continue elsewhere, so its command gets no grace period.
    const ownMs = attempt.lost ? 0 : Math.min(OWN_GRACE_MS, attempt.session.remainingMs());
    const graceMs = attempt.interrupted ? attempt.remainingMs() : ownMs;
    // An interrupt or a lost session can shorten the grace period during this wait.
    killAt = Math.min(killAt, now() + SIGTERM_SHARE * graceMs);
    await sleep(POLL_MS);
    isAlive = signalGroup(group, now() < killAt ? CHECK_EXISTS : "SIGKILL");
  }
}

/** Returns whether the signal has reached any process. */
function signalGroup(group: number, signal: NodeJS.Signals | typeof CHECK_EXISTS): boolean {
  try {
    return process.kill(-group, signal);
  } catch {
    return false;
  }
}
