/**
 * The backend of docs/guide/customer-tasks.md. Copy this file, and call its functions from your routes.
 *
 * It needs an operator's access token in OPERATOR_TOKEN. Take `customer` from the signed-in session, never from
 * the request.
 */

import { setTimeout as sleep } from "node:timers/promises";
import { Agent, InvalidArgument, NotFound, TenureError } from "tenure";
import { z } from "zod";

export const agent = new Agent("backend", { token: process.env.OPERATOR_TOKEN });

// Accept only these fields, or a customer could change their own budget.
const Payload = z.strictObject({ prompt: z.string(), to: z.email() });
const Task = z.strictObject({
  schedule: z.union([z.string(), z.date()], 'give text such as "0 7 * * *", "every 2h" or "2040-01-31 09:00"'),
  zone: z.string('give the customer\'s time zone, such as "Europe/Berlin"'),
  start: z.union([z.string(), z.date()], 'give text such as "2040-01-31 09:00"').optional(), // when repeating begins
  payload: Payload,
  enabled: z.boolean().optional(),
});
const Changes = Task.extend({ payload: Payload.partial() }).partial();

// Models and forms fill the fields that they leave alone with blanks, which editJob would reject.
function withoutBlanks(value: unknown, name = ""): unknown {
  if (name === "enabled" && (value === false || value === 0)) return value;
  if (value === "None" || (typeof value === "string" && /^\s*(null|undefined)?\s*$/i.test(value))) return undefined;
  if (!value || typeof value !== "object" || value instanceof Date) return value || undefined;
  const fields = Object.entries(value).map(([key, each]) => [key, withoutBlanks(each, key)]);
  const given = fields.filter(([, each]) => each !== undefined);
  return given.length ? Object.fromEntries(given) : undefined;
}

function parse<Shape extends z.ZodObject>(shape: Shape, input: unknown) {
  const { data, error } = shape.safeParse(withoutBlanks(input) ?? {});
  if (!error) return data;
  throw new InvalidArgument(`${z.prettifyError(error)}\nThe fields are ${Object.keys(shape.shape).join(", ")}`);
}

function checked(id: string): string {
  if (typeof id !== "string" || !/^[\w-]{1,40}$/.test(id)) throw new NotFound("no such ID");
  return id;
}
const prefix = (customer: string) => `task:${checked(customer)}:`;
const job = (customer: string, id: string) => prefix(customer) + checked(id);
const budget = (customer: string) => `customer:${checked(customer)}`;

export const signUp = (customer: string) => agent.setBudget(budget(customer), { usd: "5/month" });
export const spending = (customer: string) => agent.getBudget(budget(customer)); // spent.usd, left.usd, resets

const isOnce = (schedule: unknown) => schedule instanceof Date || /^\s*\d{4}-/.test(String(schedule));

function checkStart(schedule: unknown, start: unknown) {
  if (start && isOnce(schedule))
    throw new InvalidArgument("start is for repeating tasks. Give one time only as schedule");
}

// Tell the caller how its input was understood, in terms of the fields that it can set.
async function describe(name: string, given: z.infer<typeof Changes>, hasNewPayload = false) {
  const { scheduleText, nextDue, options, pending, running, warnings: found } = await agent.getJob(name);
  const local = (time: Date) =>
    time.toLocaleString("en-GB", { timeZone: options.zone, dateStyle: "full", timeStyle: "short" });
  const [summary] = scheduleText.split("; "); // such as "Daily at 07:00, Asia/Tokyo"
  const warnings = found
    .filter((each) => !each.startsWith("timeout"))
    .map((each) => each.replaceAll("anchor", "start"));
  for (const field of ["schedule", "start"] as const) {
    const time = options[field];
    const clock = typeof given[field] === "string" && /\d?\d:\d\d/.exec(given[field])?.[0].padStart(5, "0");
    if (clock && time instanceof Date && !local(time).endsWith(clock)) {
      warnings.push(
        `${field}: its offset is not the zone's. If you meant ${clock} in ${options.zone}, omit the offset`,
      );
    }
  }
  if (given.schedule && options.schedule instanceof Date && +options.schedule < Date.now()) {
    warnings.push(`schedule: that time has passed. It is now ${local(new Date())}`);
  }
  if (hasNewPayload && (pending || running)) {
    warnings.push("payload: an unfinished run or its approval request may keep the old one. Cancel it and run again");
  }
  return { when: nextDue ? `${summary}. Next: ${local(nextDue)}` : summary, warnings };
}

export async function create(customer: string, id: string, input: unknown) {
  const task = parse(Task, input);
  checkStart(task.schedule, task.start);
  await agent.applyJob(job(customer, id), {
    ...task,
    expectedRevision: 0, // never overwrite another task
    budget: budget(customer),
    protected: true,
    removeWhenOver: false, // a past reminder stays listed, so that deleteAccount finds it
    owner: "tasks",
    runbookUrl: "https://wiki.example/tasks",
  });
  return describe(job(customer, id), task);
}

export async function edit(customer: string, id: string, input: unknown): ReturnType<typeof describe> {
  const name = job(customer, id);
  const changes = parse(Changes, input);
  const { revision, options: old } = await agent.getJob(name);
  const payload = changes.payload && { ...(old.payload as object), ...changes.payload };
  checkStart(changes.schedule ?? old.schedule, changes.start);
  const reset = isOnce(changes.schedule) ? (["start"] as const) : [];
  try {
    await agent.editJob(name, { ...changes, payload, reset, expectedRevision: revision });
  } catch (error) {
    if (error instanceof TenureError && error.reason === "JOB_REVISION_MISMATCH") return edit(customer, id, input);
    throw error;
  }
  return describe(name, changes, payload && JSON.stringify(payload) !== JSON.stringify(old.payload));
}

export async function* list(customer: string) {
  for await (const { name, nextDue } of agent.listJobs(`${prefix(customer)}*`)) {
    const { schedule, zone, start, payload, enabled } = (await agent.getJob(name)).options;
    yield { id: name.slice(prefix(customer).length), schedule, zone, start, payload, enabled, nextDue };
  }
}

// The browser makes one key for each click, so a repeated request starts nothing.
export const runNow = (customer: string, id: string, key: string) => agent.triggerJob(job(customer, id), { key });
export const history = (customer: string, id: string) => agent.occurrences(job(customer, id)); // use for await

export async function progress(customer: string, ref: string) {
  if (!String(ref).startsWith(prefix(customer))) throw new NotFound("no such run");
  return agent.getOccurrence(ref); // state, checkpoint, error, cost
}
export const result = async (customer: string, ref: string) =>
  agent.waitForResult(await progress(customer, ref), { timeout: 0 });
export const cancel = async (customer: string, ref: string) =>
  agent.cancelOccurrence(await progress(customer, ref), { actor: customer });

export const approvals = async (customer: string) =>
  (await agent.listApprovals(`${prefix(customer)}*`)).filter((each) => each.cause === "action");

export async function decide(customer: string, id: string, approve: boolean) {
  const request = (await approvals(customer)).find((each) => each.id === id);
  if (!request) throw new NotFound("no such request");
  await agent.decideApproval(request, { approve, actor: customer, reason: "the customer's decision" });
}

function ignoreMissing(error: unknown) {
  if (!(error instanceof NotFound)) throw error;
}

export async function erase(customer: string, id: string) {
  await agent.editJob(job(customer, id), { enabled: false }).catch(ignoreMissing);
  for (let tries = 1; ; tries++) {
    for await (const each of history(customer, id)) if (!each.ended || each.held) await cancel(customer, each.ref);
    try {
      return await agent.deleteJob(job(customer, id), { erase: true });
    } catch (error) {
      if (!(error instanceof TenureError) || error.reason !== "RUN_ACTIVE" || tries === 30) throw error;
      await sleep(1_000); // a cancelled run is still stopping
    }
  }
}

// Call this daily, because a past reminder still counts as a job.
export async function erasePastReminders(before = new Date(Date.now() - 3 * 86_400_000)) {
  for await (const { name, nextDue } of agent.listJobs("task:*")) {
    if (nextDue) continue;
    try {
      const { options, pending, running } = await agent.getJob(name);
      const isPast = options.schedule instanceof Date && options.schedule < before;
      if (isPast && !pending && !running) await agent.deleteJob(name, { erase: true });
    } catch (error) {
      // A held reminder waits for an operator.
      if (!(error instanceof TenureError && ["JOB_IN_DOUBT", "RUN_ACTIVE"].includes(error.reason)))
        ignoreMissing(error);
    }
  }
}

// End the customer's sessions first, so that no new task appears meanwhile.
export async function deleteAccount(customer: string) {
  const errors: unknown[] = []; // one held task must not leave the others running
  for await (const { id } of list(customer)) {
    const erased = erase(customer, id).catch(ignoreMissing); // an earlier try may have been first
    await erased.catch((error) => errors.push(error));
  }
  if (errors.length) throw errors[0];
  await agent.deleteBudget(budget(customer)).catch(ignoreMissing);
}
