// The dialogs that retry one occurrence, or the occurrences of a group of jobs. A retry continues the same occurrence.
// Its risks are worded in sidecar/story, and arrive with a dry run.

import { access, call, listAll } from "./api.js";
import { checkbox, confirmAction, showNotice, warning } from "./dialog.js";
import { describe, fullName, h, occurrenceUrl, ofTenant, pluralize } from "./dom.js";
import { explainOccurrence } from "./occurrence/doubts.js";
import { effectList, getStory, warnOfLaterEffects } from "./occurrence/effects.js";
import { isResolved } from "./reasons.js";
import { renderTime } from "./units.js";

// Browsers open at most six connections to one host, and the periodic refresh needs one of them.
const CONCURRENCY = 5;
// Each check for the effects of later occurrences reads a whole story.
const CHECKED_MAX = 100;
const SHOWN_MAX = 3;

const describeKept = (which) => `keys, payload and checkpoint. ${which} steps and completed effects are not repeated.`;
const identify = ({ tenant, job, dueWallMs, sequence, attempt = 0 }) => ({ tenant, job, dueWallMs, sequence, attempt });

const isRejection = (error) => (error.inDoubt ? error.final : error.status < 500);
const dryRun = (request) =>
  call("JobService.RetryOccurrence", { ...request, dryRun: true, actor: access.identity, reason: "preview" });

// Give each occurrence its `cautions`. Those that are alike share one dry run, because a group can have thousands.
async function addCautions(rows) {
  const known = new Map();
  for (const row of rows.filter((each) => each.canRetry)) {
    const kind = [row.state, row.repeats, row.restored, Boolean(row.lostSteps), row.progress?.effects > 0].join();
    try {
      if (!known.has(kind)) known.set(kind, await dryRun({ ...identify(row), repeatAtMostOnce: row.repeats }));
      row.cautions = known.get(kind);
    } catch (error) {
      // Missing access or a failing sidecar says nothing about this occurrence.
      if (!isRejection(error) || [401, 403].includes(error.status)) throw error;
      Object.assign(row, { canRetry: false, whyNoRetry: error.message });
    }
  }
  return rows;
}

// Return each of the occurrences' warnings or notes once.
function listCautions(rows, field) {
  return [...new Set(rows.flatMap((row) => row.cautions[field] ?? []))].map((text) => {
    const concerned = rows.filter((row) => row.cautions[field]?.includes(text));
    const jobs = [...new Set(concerned.map((each) => each.job))];
    const others = jobs.length > 1 ? ` and ${jobs.length - 1} more` : "";
    return `${jobs[0]}${others}: ${text}`;
  });
}

// Say which steps a retry drops, and which effects followed the first of them.
function describeDrop({ steps, effects = 0, entries = [] }) {
  function list(kind, total) {
    const names = entries
      .filter((entry) => entry.kind === `PROGRESS_KIND_${kind}`)
      .slice(0, 10)
      .map(describe);
    return `${names.join(", ")}${total > names.length ? ` and ${total - names.length} more` : ""}`;
  }
  return [
    effects > 0 && warning(`${pluralize(Number(effects), "effect")} followed this step: ${list("EFFECT", effects)}.`),
    `${pluralize(Number(steps), "step")} will be dropped and run again: ${list("STEP", steps)}.`,
  ];
}

// Open the dialog that retries the occurrence of `job` that `about` identifies by its due time and sequence number.
// With `fromStep`, the retry drops that step and all later ones.
export async function retry(job, about, reload, fromStep) {
  let found;
  try {
    found = await explainOccurrence({
      tenant: job.tenant,
      job: job.name,
      dueWallMs: about.dueWallMs,
      sequence: about.sequence,
    });
  } catch (error) {
    return showNotice(`Cannot retry: ${error.message}`);
  }
  const { occurrence: row, job: now } = found;
  if (!row?.canRetry)
    return showNotice(
      `Cannot retry: ${row?.whyNoRetry ?? "the occurrence has been retried or removed in the meantime"}.`,
    );
  const repeats = now.spec.delivery === "DELIVERY_AT_MOST_ONCE" && row.mayHaveStarted;
  const request = { ...identify(row), dropFromStep: fromStep?.key, repeatAtMostOnce: repeats };
  confirmAction({
    question: `Retry ${fullName(job)}${fromStep ? ` from ${describe(fromStep)}` : ""}?`,
    submitLabel: "Retry",
    reload,
    fields: [
      repeats && checkbox("repeat", "Start this at-most-once handler again", true),
      row.restored && checkbox("restored", "Retry it although it may have run after the backup", true),
    ].filter(Boolean),
    preview: async () => {
      const story = await getStory(row);
      const { fromStep: dropped, warnings = [], notes = [] } = await dryRun(request);
      const dropLines = dropped ? describeDrop(dropped) : [];
      const kept = describeKept(dropped ? "Earlier" : "Stored");
      const continuation = h(
        "span",
        null,
        "The occurrence that was due ",
        renderTime(row.dueWallMs),
        ` continues with the same ${kept}`,
      );
      const noAgent = !now.workers && "No agent serves this job. The occurrence will wait for one.";
      return [
        story.laterEffects && effectList("Warning", story.laterEffects),
        ...dropLines,
        continuation,
        ...notes,
        ...warnings.map(warning),
        story.cause === "CAUSE_OLD_CLIENTS" && story.advice,
        now.switchId ? `It stays queued until switch ${now.switchId} ends.` : noAgent,
      ];
    },
    perform: async (by) => {
      await call("JobService.RetryOccurrence", { ...by, ...request });
      return "The occurrence is queued again.";
    },
  });
}

export const listMembers = (group) =>
  listAll(
    "OverviewService.GetOverview",
    { tenant: group.example.tenant, groupId: group.groupId, pageSize: 500 },
    "jobs",
  );

// List all holds of jobs with stopped groups of triggers. A group needs all its events, whatever their states are.
async function listHeld(group) {
  const filter = { tenant: group.example.tenant, jobPrefix: group.jobPrefix, heldOnly: true };
  const members = group.groupId ? await listMembers(group) : [group.example];
  const jobs = new Map(members.map((job) => [job.name, job]));
  const rows = await listAll("JobService.ListOccurrences", filter, "occurrences");
  return rows
    .filter((row) => jobs.has(row.job))
    .reverse()
    .map((row) => addJobFacts(row, jobs.get(row.job)));
}

const addJobFacts = (row, { atMostOnce, switchId }) => ({
  ...row,
  repeats: Boolean(atMostOnce && row.mayHaveStarted),
  paused: Boolean(switchId),
});

// List the occurrences that have failed, been missed or been held since each job of the group began to need attention.
async function listOccurrences(group) {
  if (group.example.stoppedGroups && group.example.cause === "JOB_CAUSE_HELD") return listHeld(group);
  const filter = {
    tenant: group.example.tenant,
    jobPrefix: group.jobPrefix,
    heldOnly: group.example.cause === "JOB_CAUSE_HELD",
    endedSinceWallMs: group.sinceWallMs,
  };
  const listInState = (state) => listAll("JobService.ListOccurrences", { ...filter, state }, "occurrences");
  const [members, ...rows] = await Promise.all([listMembers(group), ...group.retryStates.map(listInState)]);
  const jobs = new Map(members.map((job) => [job.name, job]));
  // A job can be in several groups: one for its failures, and one for each reason of its holds. No group counts
  // an occurrence that was given up or rejected.
  const examples = new Set(members.map((job) => occurrenceUrl({ ...job, job: job.name })));
  const reasons = new Set(
    rows
      .flat()
      .filter((row) => examples.has(occurrenceUrl(row)))
      .map((row) => row.reason),
  );
  function hasSameCause(row) {
    if (filter.heldOnly) return reasons.has(row.reason) && !row.progress?.effectsInDoubt;
    return !row.held && !row.rejected && !isResolved(row);
  }
  const isRecent = (row) => Number(row.endedWallMs) >= Number(jobs.get(row.job).sinceWallMs);
  const own = rows.flat().filter((row) => jobs.has(row.job) && hasSameCause(row) && isRecent(row));
  // A backfill shares its key with the scheduled occurrence, so only the newer of the two is retried.
  const newestByKey = new Map(own.reverse().map((row) => [`${row.job}/${row.idempotencyKey}`, row]));
  return [...newestByKey.values()].map((row) => addJobFacts(row, jobs.get(row.job)));
}

// Call `send` for each item, and return the rejections. Stop if the cluster does not answer.
export async function sendAll(items, send, progress) {
  // The workers share one iterator, so each item is sent once.
  const queue = items.entries();
  const rejections = [];
  let done = 0;
  let failure = null;
  const work = async () => {
    for (const [index, item] of queue) {
      try {
        await send(item, index);
      } catch (error) {
        if (isRejection(error)) rejections.push(error);
        else failure = error;
      }
      if (failure) return;
      progress(++done, items.length);
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, work));
  if (failure) throw new Error(`only ${done} of ${items.length} were answered, because ${failure.message}`);
  return rejections;
}

// Return the preview's warnings about effects that later occurrences of the same jobs have made.
export async function listLaterEffects(rows) {
  const started = rows.filter((row) => row.attempt > 0);
  const found = [];
  await sendAll(
    started.slice(0, CHECKED_MAX),
    async (row, index) => {
      found[index] = await warnOfLaterEffects(row, `Warning for ${row.job}`);
    },
    () => {},
  );
  const warnings = found.filter(Boolean);
  return [
    ...warnings.slice(0, SHOWN_MAX),
    warnings.length > SHOWN_MAX &&
      `The same warning applies to ${pluralize(warnings.length - SHOWN_MAX, "other occurrence")}.`,
    started.length > CHECKED_MAX &&
      `Only the first ${CHECKED_MAX} were checked for effects that later occurrences have made.`,
  ];
}

// Open the dialog that retries a group's occurrences. Those that could repeat work need a ticked checkbox.
export function retryGroup(group, reload) {
  const confirmations = h("div", { class: "fields" });
  let rows = null;
  let laterEffects = null;
  const isConfirmed = (row, values) => (!row.repeats || values.repeat) && (!row.restored || values.restored);
  const choose = (values) => rows.filter((row) => row.canRetry && isConfirmed(row, values));
  confirmAction({
    question: `Retry ${pluralize(Number(group.count), "job")}${ofTenant(group.example.tenant)}?`,
    submitLabel: "Retry all",
    reload,
    fields: [confirmations],
    preview: async (values) => {
      rows ??= await addCautions(await listOccurrences(group));
      laterEffects ??= await listLaterEffects(rows.filter((row) => row.canRetry));
      const count = (flag) => rows.filter((row) => row.canRetry && row[flag]).length;
      if (!confirmations.children.length)
        confirmations.append(
          ...[
            count("repeats") &&
              checkbox("repeat", `Include ${pluralize(count("repeats"), "occurrence")} of at-most-once jobs`),
            count("restored") &&
              checkbox(
                "restored",
                `Include ${pluralize(count("restored"), "occurrence")} that may have run after the backup`,
              ),
          ].filter(Boolean),
        );
      const chosen = choose(values);
      const names = [...new Set(chosen.map((row) => row.job))].sort();
      const paused = chosen.filter((row) => row.paused).length;
      const blocked = rows.filter((row) => !row.canRetry);
      if (!chosen.length) {
        if (rows.length > blocked.length) throw new Error("These occurrences need the confirmation above.");
        throw new Error(
          `Nothing can be retried: ${blocked[0]?.whyNoRetry ?? "the group has changed in the meantime"}.`,
        );
      }
      const otherJobs = names.length > 3 ? ` and ${(names.length - 3).toLocaleString("en")} more` : "";
      return [
        `${pluralize(chosen.length, "occurrence")} of ${pluralize(names.length, "job")} will continue: ${names.slice(0, 3).join(", ")}${otherJobs}.`,
        `Each keeps its ${describeKept("Stored")}`,
        ...listCautions(chosen, "notes"),
        ...laterEffects,
        paused > 0 && `${paused} of them will stay queued until their pause ends.`,
        blocked.length > 0 &&
          `${pluralize(blocked.length, "occurrence")} cannot be retried. For ${blocked[0].job}, ${blocked[0].whyNoRetry}.`,
        ...listCautions(chosen, "warnings").map(warning),
      ];
    },
    perform: async (by, values, progress) => {
      const chosen = choose(values);
      const rejections = await sendAll(
        chosen,
        (row, index) =>
          call("JobService.RetryOccurrence", {
            ...by,
            ...identify(row),
            requestId: `${by.requestId}-${index}`,
            repeatAtMostOnce: row.repeats,
          }),
        progress,
      );
      const left = rows.length - chosen.length;
      return `${pluralize(chosen.length - rejections.length, "occurrence")} queued again.${left ? ` ${left} left out.` : ""}${describeRejections(rejections)}`;
    },
  });
}

export function describeRejections(rejections) {
  const [doubtful, rejected] = [true, false].map((inDoubt) => rejections.filter((each) => each.inDoubt === inDoubt));
  return [
    doubtful.length ? ` For ${doubtful.length} more, an earlier try may have taken effect.` : "",
    rejected.length ? ` ${rejected.length} rejected, the first because ${rejected[0].message}.` : "",
  ].join("");
}
