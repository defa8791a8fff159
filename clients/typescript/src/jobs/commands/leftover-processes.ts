/** Finds the processes that outlive a command, and reports them to the cluster. */

import { readdir, readFile } from "node:fs/promises";
import { shorten } from "../../base/descriptions.js";
import { CallKind, CallNotice } from "../../base/generated/tenure/v1/job_pb.js";
import type { Attempt } from "../attempt.js";

const REPORTED_MAX = 10;
const COMMAND_BYTES_MAX = 100;

/** Gives a notice for each process of a group that is about to be killed. */
export async function showLeftovers(attempt: Attempt, group: number, isWanted: () => boolean): Promise<void> {
  for (const [pid, command] of await listRunning(group, isWanted)) {
    const detail = shorten(command, COMMAND_BYTES_MAX);
    const key = `process ${pid}`;
    const entry = attempt.callLog.start({ kind: CallKind.HANDLER, name: "leftover process", detail, key });
    entry.notice = CallNotice.LEFTOVER_PROCESS;
    entry.end();
  }
}

/** Returns programs by pid. It omits zombies, which stay in their group in a container without init. */
async function listRunning(group: number, isWanted: () => boolean): Promise<Map<number, string>> {
  const pids = (await readdir("/proc").catch(() => [])).map(Number).filter(Boolean);
  if (!pids.length) return new Map([[-group, "its process group"]]);
  const found = new Map<number, string>();
  for (const pid of pids) {
    if (found.size === REPORTED_MAX || !isWanted()) break;
    const read = (file: string) => readFile(`/proc/${pid}/${file}`, "utf8").catch(() => "");
    const stat = await read("stat");
    const [state, , itsGroup] = stat.slice(stat.lastIndexOf(")") + 2).split(" ");
    if (Number(itsGroup) !== group || state === "Z") continue;
    found.set(pid, (await read("cmdline")).replace(/[\p{Cc} ].*/su, "")); // Its arguments may hold a password.
  }
  return found;
}
