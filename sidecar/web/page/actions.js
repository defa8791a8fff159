// Operator actions on jobs, leases and the cluster. Each action shows a preview first, and most offer an undo.

import { access, call, canAct, freshId, isAllowed, listAll } from "./api.js";
import { button, checkbox, choice, confirmAction, field, showNotice, warning } from "./dialog.js";
import { differences } from "./differences.js";
import { author, fullName, h, jobName, pluralize } from "./dom.js";
import { duration, renderTime } from "./units.js";

const HOUR = 3_600_000;

// To end or replace a switch needs the role that has set it, which only the sidecar knows.
export const canResume = (of) => isAllowed("ClearSwitch", of.switchId, () => (of.scope ? of : getSwitch(of)));
export const canStop = ({ tenant, name, switchId }, role) =>
  canAct(role) && (!switchId || isAllowed("SetSwitch", [tenant, name, switchId], () => ({ tenant, job: name })));

// A deleted job, whose holds remain, has no revision. A paused or draining job can still be killed.
export function stopButton(job, reload, subject = fullName(job), role = "OPERATOR") {
  if (!job.revision || job.switchMode === "SWITCH_MODE_KILL" || !canStop(job, role)) return false;
  if (job.switchId) return button("Kill…", () => stop(job, reload, { KILL: MODES.KILL }), subject);
  return button("Stop…", () => stop(job, reload), subject);
}

function describeQueuedWork(mode) {
  if (mode === "KILL")
    return "All queued work is cancelled, including triggered and one-shot work. Resuming does not run it, but you can then retry it. A group of triggers waits until its events are retried or given up.";
  return "Triggered, backfilled, retried and one-shot work stays queued, and starts when you resume. Other occurrences that have not started are skipped.";
}

const MODES = {
  KILL: "Kill: interrupt active runs and cancel queued work",
  DRAIN: "Drain: finish started occurrences, including retries",
  PAUSE: "Pause: start no new runs or retries",
};

// Open the dialog that stops a job. If `job` is null, the user chooses a tenant or the whole fleet.
export async function stop(job, reload, modes = MODES) {
  const { teams = [] } = job ? {} : await call("OverviewService.GetOverview", { pageSize: 1 });
  const scopes = {
    ...(!access.ofTenant && { "": "The whole fleet" }),
    ...Object.fromEntries(teams.map((team) => [team.tenant, `All jobs of ${team.tenant}`])),
  };
  const fields = [!job && field("Scope", choice("tenant", scopes)), field("Mode", choice("mode", modes))].filter(
    Boolean,
  );
  confirmAction({
    question: job ? `Stop ${fullName(job)}?` : "Stop jobs?",
    submitLabel: "Stop",
    outcomeText: job ? `${fullName(job)} is stopped.` : "The jobs are stopped.",
    reload,
    needsReason: false,
    fields,
    preview: async ({ tenant, mode }) => {
      const check = !job && (await call("AccessService.CheckAccess", { call: "SetSwitch", jobTenant: tenant }));
      if (check.reason) throw new Error(`You may not stop these jobs: ${check.reason}.`);
      const now = job && (await call("JobService.GetJob", { tenant: job.tenant, name: job.name })).job;
      const activeRuns = now ? (now.running ?? 0) : await countTenantRuns(tenant);
      const queueSize = now ? `The queue has ${pluralize(now.pending ?? 0, "occurrence")}. ` : "";
      const effectOnLeaders =
        mode === "KILL"
          ? "Leaders stop too, and no lease is granted."
          : "Leaders continue, but no standby takes over. Plain leases are still granted.";
      return [
        `${pluralize(activeRuns, "active run")} will ${mode === "KILL" ? "be interrupted" : "continue"}.`,
        `${queueSize}${describeQueuedWork(mode)}`,
        job ? await nextDue(job) : effectOnLeaders,
        "Recurring occurrences that become due in the meantime are skipped, and you can backfill them later.",
        `New triggers are rejected${mode === "PAUSE" ? ", but those with a key or a group are queued" : ""}.`,
      ];
    },
    perform: async (by, { tenant = job?.tenant, mode }) => {
      let scope = "SWITCH_SCOPE_FLEET";
      if (job) scope = "SWITCH_SCOPE_JOB";
      else if (tenant) scope = "SWITCH_SCOPE_TENANT";
      return setSwitch({ ...by, scope, tenant, job: job?.name ?? "", mode: `SWITCH_MODE_${mode}` });
    },
  });
}

export const pause = (job, reload) => stop(job, reload, { PAUSE: MODES.PAUSE });

// Set a switch, and return the undo, which ends only that switch.
async function setSwitch(request) {
  const reason = request.reason.trim() || "(no reason given)"; // as in the CLI, because the API requires one
  const { tenant, switchId } = (await call("SwitchService.SetSwitch", { ...request, reason })).switch;
  return ["Resume", (undo) => call("SwitchService.ClearSwitch", { ...undo, tenant, switchId })];
}

// Return the switch that stops a job or a lease. One that the tenant does not have is the fleet's.
export async function getSwitch({ tenant, switchId }) {
  const get = (request) => call("SwitchService.GetSwitch", request);
  const found = await get({ tenant, switchId }).catch((error) => {
    if (error.status !== 404) throw error;
    return get({ switchId });
  });
  return found.switch;
}

async function countTenantRuns(tenant) {
  const { teams = [] } = await call("OverviewService.GetOverview", { tenant });
  return teams.reduce((sum, team) => sum + Number(team.runs ?? 0), 0);
}

async function nextDue(job) {
  const { due = [] } = await call("JobService.PreviewJob", { tenant: job.tenant, name: job.name, count: 1 });
  return due.length > 0 && h("span", null, "The next occurrence is due ", renderTime(due[0].dueWallMs), ".");
}

// Open the dialog that ends a switch.
export function resume(each, reload) {
  const what = each.job ? jobName(each) : each.tenant || "the whole fleet";
  const of = { tenant: each.tenant, switchId: each.switchId };
  confirmAction({
    question: `Resume ${what}?`,
    submitLabel: "Resume",
    outcomeText: `Resumed ${what}.`,
    reload,
    preview: async () => {
      const now = await getSwitch(each);
      const stoppedBy = `It was stopped by ${author(now.identity, now.actor)} ${now.reason ? `with the reason “${now.reason}”` : "without giving a reason"}.`;
      if (now.ofLease) return [stoppedBy, "Its replicas can elect a leader again."];
      return [
        stoppedBy,
        `${pluralize(Number(now.suppressed ?? 0), "occurrence")} skipped so far. Resuming does not run skipped occurrences.`,
        Number(now.cancelled) > 0 &&
          `The kill cancelled ${pluralize(Number(now.cancelled), "queued occurrence")}. Resuming does not run cancelled work, but you can then retry it.`,
        now.mode !== "SWITCH_MODE_KILL" && "Work that is still queued will start.",
        each.job && (await nextDue({ tenant: each.tenant, name: each.job })),
      ];
    },
    perform: async (by) => {
      const { widerSwitchId } = await call("SwitchService.ClearSwitch", { ...by, ...of });
      if (widerSwitchId) return `The switch has ended, but the wider switch ${widerSwitchId} still stops ${what}.`;
      const { scope, tenant, job, mode } = each;
      return ["Stop again", (undo) => call("SwitchService.SetSwitch", { ...undo, scope, tenant, job, mode })];
    },
  });
}

export function trigger(job, reload) {
  let key;
  confirmAction({
    question: `Run ${fullName(job)} now?`,
    submitLabel: "Run",
    outcomeText: `${fullName(job)} is triggered.`,
    reload,
    preview: async () => {
      const now = (await call("JobService.GetJob", { tenant: job.tenant, name: job.name })).job;
      return [
        h(
          "b",
          { class: "warning" },
          "Warning: this creates a new occurrence with new keys. It could repeat the effects of earlier ones, such as emails that they sent. To repair an occurrence, use Retry instead.",
        ),
        now.workers
          ? `${pluralize(now.workers, "agent")} with ${pluralize(now.freeSlots ?? 0, "free slot")}.`
          : "No agent serves this job. The occurrence will wait for one.",
        now.running
          ? `The job already has ${pluralize(now.running, "active run")}, so the new occurrence may have to wait.`
          : "The job will run once, in addition to its schedule.",
      ];
    },
    perform: async (by) => {
      // A trigger key outlasts a request id. The tab keeps it until a success, so that no repeat triggers twice.
      const pending = `tenure-trigger ${job.tenant}/${job.name}`;
      key ??= sessionStorage.getItem(pending) ?? freshId();
      sessionStorage.setItem(pending, key);
      const request = { ...by, tenant: job.tenant, name: job.name, key };
      const { occurrence, repeated } = await call("JobService.TriggerJobOnce", request);
      sessionStorage.removeItem(pending);
      if (repeated) return `An earlier try has triggered ${fullName(job)}, so this one has added nothing.`;
      return canAct() && ["Undo", (undo) => cancelOccurrences(job, [occurrence], undo)];
    },
  });
}

async function cancelOccurrences(job, occurrences, by) {
  const { tenant, name } = job;
  // A backfill reports only its due times (the entries with `what`), without sequence numbers.
  const isBackfill = (each) => each.what || each.origin === "OCCURRENCE_ORIGIN_BACKFILL";
  const keyOf = (each) => `${each.dueWallMs}/${isBackfill(each) ? "backfill" : (each.sequence ?? 0)}`;
  const wanted = new Set(occurrences.map(keyOf));
  const listInState = (state) =>
    listAll("JobService.ListOccurrences", { tenant, job: name, state: `OCCURRENCE_STATE_${state}` }, "occurrences");
  const lists = await Promise.all(["PENDING", "RUNNING", "RETRYING"].map(listInState));
  const ours = lists.flat().filter((row) => wanted.has(keyOf(row)));
  // An occurrence that has ended is left as it is, so a repeat needs no request id.
  const { actor, reason } = by;
  for (const { dueWallMs, sequence } of ours)
    await call("JobService.InterruptRun", { tenant, job: name, dueWallMs, sequence, actor, reason });
  if (!ours.length) return "Nothing is left to cancel.";
  return `The undo has cancelled ${pluralize(ours.length, "occurrence")}. Finished ones are unchanged.`;
}

// Open the dialog that rolls a job back. Revision 0 means the previous revision.
export async function rollBack(job, revision, reload) {
  const { revisions = [] } = await call("JobService.ListJobRevisions", { tenant: job.tenant, name: job.name });
  const isRequested = (each) => Number(each.revision) === Number(revision);
  const isOlderThanCurrent = (each) => Number(each.revision) < Number(revisions[0].revision);
  const target = revisions.find(revision ? isRequested : isOlderThanCurrent);
  if (!target) return showNotice(`No older revision of ${fullName(job)} is available.`);
  confirmAction({
    question: `Roll ${fullName(job)} back to revision ${target.revision}?`,
    submitLabel: "Roll back",
    outcomeText: `${fullName(job)} is rolled back.`,
    reload,
    preview: async () => {
      const now = (await call("JobService.GetJob", { tenant: job.tenant, name: job.name })).job;
      return [
        h(
          "span",
          null,
          `That revision was created by ${author(target.identity, target.actor)} `,
          renderTime(target.wallMs),
          target.reason ? `: “${target.reason}”.` : ".",
        ),
        ...differences(now.spec, target.spec),
        "Active runs continue unchanged.",
      ];
    },
    perform: async (by) => {
      const done = await call("JobService.RollbackJob", {
        ...by,
        tenant: job.tenant,
        name: job.name,
        toRevision: target.revision,
      });
      return [
        "Undo",
        (undo) =>
          call("JobService.RollbackJob", {
            ...undo,
            tenant: job.tenant,
            name: job.name,
            toRevision: done.fromRevision,
          }),
      ];
    },
  });
}

export function interrupt(run, reload) {
  confirmAction({
    question: `Interrupt this run of ${jobName(run)}?`,
    submitLabel: "Interrupt",
    outcomeText: "The run was asked to stop.",
    reload,
    preview: async () => {
      const now = (await call("JobService.GetRun", { tenant: run.tenant, runId: run.runId })).run;
      return [
        `${now.agent || now.sessionId} on ${now.host || "an unknown host"} will be asked to stop. Its later writes will be rejected.`,
        `Without an interrupt, the run may continue for ${duration(Number(now.remainingMs ?? 0))}. The job's next occurrence runs as scheduled.`,
      ];
    },
    perform: async (by) => {
      await call("JobService.InterruptRun", { ...by, tenant: run.tenant, runId: run.runId });
      return "Once the run has stopped, Retry continues its occurrence.";
    },
  });
}

const PERIODS = { 1: "the last hour", 3: "the last 3 hours", 24: "the last 24 hours", 168: "the last 7 days" };
// Why a backfill leaves out due times whose work may be undone, and the request field that includes them.
const LEFT_OUT = {
  forgotten: ["may have run, but no longer in the history", "repeatForgotten"],
  restored: ["may have run after the restored backup was taken", "repeatForgotten"],
  at_most_once: ["may have started, and the job is at_most_once", "repeatAtMostOnce"],
  effect_in_doubt: ["an effect is in doubt"],
  held: ["held for review"],
};
const REPEATS = {
  repeatForgotten: "Also run due times whose outcome is unknown. This can repeat their work",
  repeatAtMostOnce: "Start this at-most-once handler again",
};

// Open the dialog that backfills one history entry (`row`) or, without an entry, a period that the user chooses.
export function backfill(job, reload, row) {
  const now = Date.now();
  // One entry can stand for a range of due times.
  const rowStart = row && (Number(row.firstDueWallMs) || row.dueWallMs);
  function request({ hours, repeatForgotten, repeatAtMostOnce }) {
    const from = row ? rowStart : now - hours * HOUR;
    const to = row ? Number(row.dueWallMs) + 1 : now;
    return {
      tenant: job.tenant,
      name: job.name,
      fromWallMs: String(from),
      toWallMs: String(to),
      repeatForgotten: Boolean(repeatForgotten),
      repeatAtMostOnce: Boolean(repeatAtMostOnce),
    };
  }
  const onlyCreated = (due) => due.filter((each) => each.what === "created");
  const confirmations = h("div", { class: "fields" });
  confirmAction({
    question: `Backfill ${fullName(job)}?`,
    submitLabel: "Backfill",
    outcomeText: "The backfill is queued.",
    reload,
    fields: [...(row ? [] : [field("Period", choice("hours", PERIODS))]), confirmations],
    preview: async (values) => {
      const { due = [] } = await call("JobService.BackfillJob", {
        ...request(values),
        dryRun: true,
        actor: access.identity,
        reason: "preview",
      });
      const leftOut = [];
      for (const [what, [why, flag]] of Object.entries(LEFT_OUT)) {
        const count = due.filter((each) => each.what === what).length;
        if (!count) continue;
        leftOut.push(`${count} left out: ${why}.`);
        // A checkbox stays once it is offered, so that the user can untick it again.
        if (flag && !confirmations.querySelector(`[name=${flag}]`)) confirmations.append(checkbox(flag, REPEATS[flag]));
      }
      const created = onlyCreated(due);
      const unneeded = due.filter((each) => !LEFT_OUT[each.what]).length - created.length;
      if (!created.length)
        return leftOut.length
          ? ["Nothing will run.", ...leftOut]
          : ["Nothing to backfill: every occurrence has succeeded, is running or is waiting."];
      return [
        h(
          "span",
          null,
          `${pluralize(created.length, "occurrence")} will run, one after another: from `,
          renderTime(created[0].dueWallMs),
          " to ",
          renderTime(created.at(-1).dueWallMs),
          ".",
        ),
        unneeded > 0 && `${unneeded} more have already succeeded, are running or are waiting.`,
        ...leftOut,
      ];
    },
    perform: async (by, values) => {
      const { due = [] } = await call("JobService.BackfillJob", { ...by, ...request(values) });
      return ["Undo", (undo) => cancelOccurrences(job, onlyCreated(due), undo)];
    },
  });
}

export function killLease(lease, reload) {
  const { tenant, name } = lease;
  confirmAction({
    question: `Kill ${fullName(lease)}?`,
    submitLabel: "Kill",
    outcomeText: `${fullName(lease)} is killed.`,
    reload,
    needsReason: false,
    preview: async () => {
      const { holders = [] } = (await call("LeaseService.GetLease", { tenant, name })).lease;
      const { jobs = [] } = await call("JobService.ListJobs", { tenant, prefix: name, pageSize: 1 });
      const who =
        holders.length === 1
          ? `${holders[0].agent || holders[0].sessionId} on ${holders[0].host || "an unknown host"}`
          : pluralize(holders.length, "holder");
      if (jobs[0]?.name === name)
        return [
          warning(
            "a job has the same name. This kills that job and cancels its queued work. A leader function stops too, but other holders keep the lease.",
          ),
        ];
      return [
        `${who} will be asked to stop.`,
        "Nobody leads until you resume. To let a standby take over, use Release instead.",
      ];
    },
    perform: (by) => setSwitch({ ...by, scope: "SWITCH_SCOPE_JOB", tenant, job: name, mode: "SWITCH_MODE_KILL" }),
  });
}

export function releaseLease(lease, holder, reload) {
  const of = { tenant: lease.tenant, name: lease.name };
  confirmAction({
    question: `Release the lease ${fullName(lease)}?`,
    submitLabel: "Release",
    outcomeText: "The lease is released.",
    reload,
    preview: async () => {
      const now = (await call("LeaseService.GetLease", of)).lease;
      return [
        `${holder.agent || holder.sessionId} on ${holder.host || "an unknown host"} holds the lease. The holder will be notified, and its fencing token will be rejected.`,
        warning(
          "Its code may keep running. Only resources that check the fencing token are protected from its writes.",
        ),
        now.waiterCount
          ? `The queue has ${pluralize(now.waiterCount, "agent")}. The first in the queue gets the lease.`
          : "No agent is waiting for the lease.",
      ];
    },
    perform: async (by) => {
      await call("LeaseService.ReleaseLease", { ...by, ...of, token: holder.token });
      // The undo takes the lease from the agent that has acquired it in the meantime.
      return [
        "Return the lease",
        async (undo) => {
          const { holders = [] } = (await call("LeaseService.GetLease", of)).lease;
          if (holders.some((each) => each.sessionId === holder.sessionId)) return "The agent holds the lease again.";
          const token = holders[0]?.token;
          if (!token) return "The lease is free. The agent will get it when it next requests it.";
          return call("LeaseService.TransferLease", { ...undo, ...of, token, toSessionId: holder.sessionId });
        },
      ];
    },
  });
}

export function retireElection(lease, reload) {
  confirmAction({
    question: `Retire the election ${fullName(lease)}?`,
    submitLabel: "Retire",
    outcomeText: "The election is retired.",
    reload,
    preview: () => [
      "The cluster will forget its terms, and stop reporting that it has no leader.",
      "checkpointBytes" in lease.election &&
        "Its checkpoint will be deleted, so the next leader starts from the beginning.",
      "A replica that campaigns again starts a new election.",
    ],
    perform: async (by) => {
      await call("LeaseService.RetireElection", { ...by, tenant: lease.tenant, name: lease.name });
    },
  });
}

export function transferLeadership(leader, reload) {
  confirmAction({
    question: "Transfer leadership?",
    submitLabel: "Transfer",
    outcomeText: "Leadership is transferred.",
    reload,
    needsReason: false,
    preview: async () => {
      const { peers = [] } = await call("ClusterService.GetStatus");
      return [
        `${leader} is the leader. The most up-to-date follower will take over within moments, without data loss.`,
        peers.some((peer) => !peer.connected || peer.problem) &&
          "A node is unavailable. If another node fails, the cluster may lose its quorum and all jobs would stall.",
      ];
    },
    perform: async (by) => {
      await transfer(by, (now) => now !== leader);
      return ["Transfer back", (undo) => transfer(undo, (now) => now === leader, leader)];
    },
  });
}

// This call has no request id, so a repeat first checks whether an earlier try has moved the leadership.
async function transfer({ actor, reason }, isWanted, toNodeId) {
  const { leaderId, stale } = await call("ClusterService.GetStatus");
  if (stale || !leaderId || !isWanted(leaderId))
    await call("ClusterService.TransferLeadership", { toNodeId, actor, reason });
}
