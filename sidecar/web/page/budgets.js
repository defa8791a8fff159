// The budgets view: spending by budget and by job, projected exhaustion, and the usage of shared limits.

import { stopButton } from "./actions.js";
import { call, canChange } from "./api.js";
import { approvals } from "./approvals.js";
import { button, choice, confirmAction, field } from "./dialog.js";
import {
  author,
  foldedList,
  fullName,
  h,
  jobLink,
  jobName,
  link,
  pluralize,
  searchBox,
  section,
  state,
  table,
} from "./dom.js";
import { cost, count, dollars, duration, now, number, renderTime, tokens, unconfirmed } from "./units.js";

const HOUR = 3_600_000;
const LISTED_MAX = 200;
const FOUND_MAX = 50;
const WINDOWS = { BUDGET_WINDOW_HOUR: "this hour", BUDGET_WINDOW_DAY: "today", BUDGET_WINDOW_MONTH: "this month" };
const WHEN_SPENT = { WHEN_SPENT_SKIP: "are skipped", WHEN_SPENT_ASK: "need approval" };
const BOUNDS = {
  runsAtOnce: "concurrent runs",
  startsPerMinute: "starts",
  requestsPerMinute: "requests",
  tokensPerMinute: "tokens",
};
const scopedName = (each) => (each.tenant ? fullName(each) : `${each.name} (fleet)`);
const rowJobLink = (row) => jobLink({ tenant: row.tenant, name: row.job });
// A run can be listed under several budgets.
const uniqueRuns = (runs) => [...new Map(runs.map((run) => [run.runId, run])).values()];
// A `use` is the spending against one cap of a budget, in the current window.
const isMoney = (use) => use.cap.unit === "BUDGET_UNIT_USD_MICROS";
const amount = (use, value) => (isMoney(use) ? dollars : tokens)(value);
const capWithRaise = (use) => number(use.cap.amount) + number(use.raised);
const actionButton = (text, of, what, onclick) => canChange(of) && button(text, onclick, what);
const unconfirmedNote = (of) => cost(of, "") && h("div", { class: "soft" }, unconfirmed(of));
const unconfirmedIn = (use) => ({ [isMoney(use) ? "usdMicros" : "tokens"]: use.inDoubt, causes: use.causes });
// An overrun is spent, but counts only against its own tenant.
const counted = (use) => number(use.spent) - number(use.overrun);
const isExhausted = (use) => counted(use) >= capWithRaise(use);
export const isSpent = (budget) => budget.waiting > 0 || budget.uses.some(isExhausted);
export const describeUsage = (budget) =>
  budget.uses.map((use) => {
    const unconfirmedPart = unconfirmed(unconfirmedIn(use), ", where ");
    return h(
      "p",
      null,
      `Spent ${amount(use, use.spent)} of ${amount(use, capWithRaise(use))} ${WINDOWS[use.cap.window]}${unconfirmedPart}.`,
    );
  });

// Project when the cap runs out, at the average spending rate of the current window. Return Infinity if the cap lasts
// until the window ends, or if less than a tenth of the window has passed, which is too little data.
function runsOutAt(use) {
  const starts = number(use.startsWallMs);
  const ends = number(use.endsWallMs);
  const passed = now() - starts;
  const projected = starts + (passed * capWithRaise(use)) / counted(use);
  const hasEnoughData = passed > (ends - starts) / 10;
  return hasEnoughData && projected < ends ? projected : Infinity;
}

export async function load(search = "") {
  const [overview, listed, named] = await Promise.all([
    call("OverviewService.GetOverview", { pageSize: 1 }),
    call("BudgetService.ListBudgets", { pageSize: LISTED_MAX }),
    search ? findBudgets(search) : [],
  ]);
  // Thousands of budgets are too many to read at every refresh, so add only those that matter most.
  const isPartial = Boolean(listed.nextPageToken);
  const budgets = [...(listed.budgets ?? []), ...(isPartial ? await budgetsOf(overview.costliest ?? []) : [])];
  return {
    ...overview,
    search,
    named,
    isPartial,
    runs: uniqueRuns(budgets.flatMap((each) => each.costliestRuns ?? [])),
  };
}

export const budgetUrl = (name) => `#/budgets/${encodeURIComponent(name)}`;

async function listBudgets(request) {
  try {
    return (await call("BudgetService.ListBudgets", request)).budgets ?? [];
  } catch (error) {
    if (error.status === 400) return []; // No budget can have this name.
    throw error;
  }
}

// Links name a budget exactly, so that one comes first, however many others contain its name.
async function findBudgets(search) {
  const [exact, all] = await Promise.all([{ name: search }, { search, pageSize: FOUND_MAX }].map(listBudgets));
  return [...exact, ...all.filter(({ name }) => name !== search)];
}

export async function budgetsOf(jobs) {
  const named = jobs.flatMap(({ tenant, cost }) => (cost?.budgets ?? []).map((name) => ({ tenant, name })));
  const distinct = [...new Map(named.map((each) => [JSON.stringify(each), each])).values()];
  const answers = await Promise.all(distinct.map((each) => call("BudgetService.ListBudgets", each)));
  return answers.flatMap((each) => each.budgets ?? []);
}

const costliestFirst = (one, other) =>
  number(other.spent?.usdMicros) - number(one.spent?.usdMicros) ||
  number(other.spent?.tokens) - number(one.spent?.tokens);

const unconfirmedRunRow = (run, reload) => [
  [
    `${run.runId} of `,
    rowJobLink(run),
    run.inDoubt?.causes && h("div", { class: "soft" }, run.inDoubt.causes.map((each) => each.text).join(", ")),
  ],
  renderTime(run.lostWallMs),
  cost(run.inDoubt),
  actionButton("Settle…", run, run.runId, () => settle(run, reload)),
];

const expensiveRunRow = (run, reload) => [
  [`${run.runId} of `, rowJobLink(run), unconfirmedNote(run.inDoubt)],
  renderTime(run.endedWallMs),
  cost(run.spent),
  actionButton("Correct…", run, run.runId, () => settle(run, reload)),
];

const expensiveJobRow = (job, reload) => [
  [
    jobLink(job),
    unconfirmedNote(job.cost.inDoubt),
    number(job.cost.unreported) > 0 &&
      h("div", { class: "late" }, "This job reports no cost, so its estimate is charged."),
  ],
  cost(job.cost.last),
  cost(job.cost.total),
  stopButton(job, reload),
];

export function show(
  {
    budgets = [],
    sharedLimits: limits = [],
    costliest = [],
    runs = [],
    isPartial,
    search,
    named,
    attention = [],
    approvals: pending = [],
    approvalsTotal,
    budgetsTotal,
    sharedLimitsTotal,
  },
  reload,
) {
  document.title = "Budgets · Tenure";
  const shown = search ? named : budgets;
  const rows = shown.map((each) => budget(each, reload));
  const lost = uniqueRuns(shown.flatMap((each) => each.unsettled ?? []));
  const dearest = runs.toSorted(costliestFirst).slice(0, 10);
  const none = (text, command) => h("p", { class: "soft pages" }, text, h("code", null, command), ".");
  const noBudget = search
    ? none("No budget's name contains ", search)
    : none("Add a budget to your job file: ", "budgets: [{name: all, usd: 10/day, all_jobs: true}]");
  return [
    h(
      "div",
      { class: "head" },
      h("h1", { tabindex: -1 }, headline(budgets, attention)),
      searchBox("Find a budget", search, budgetUrl),
    ),
    pending.length > 0 && approvals(pending, number(approvalsTotal), reload),
    h(
      "div",
      { class: "columns spending" },
      h(
        "div",
        null,
        section(
          "Budgets",
          h("a", { href: "#/oncall/a-budget-is-exhausted" }, "What to do"),
          rows.length ? foldedList(rows, search ? rows.length : budgetsTotal) : noBudget,
          named.length >= FOUND_MAX && h("p", { class: "soft pages" }, "More may match. Type more of the name."),
          isPartial && none("To list them all, run ", "tenure budget ls --all-tenants"),
        ),
        lost.length > 0 &&
          section(
            "Unconfirmed costs",
            h("span", { class: "soft" }, "they count as spent until they are settled"),
            table(
              [["Run"], ["Ended", "wide"], ["Unconfirmed"], [""]],
              lost.map((run) => unconfirmedRunRow(run, reload)),
              "numbers",
            ),
          ),
        dearest.length > 0 &&
          section(
            "Most expensive runs",
            isPartial && h("span", { class: "soft" }, `of the first ${LISTED_MAX} budgets and the most expensive jobs`),
            table(
              [["Run"], ["Ended", "wide"], ["Cost"], [""]],
              dearest.map((run) => expensiveRunRow(run, reload)),
              "numbers",
            ),
          ),
        costliest.length > 0 &&
          section(
            "Most expensive jobs",
            null,
            table(
              [["Job"], ["Last run"], ["All runs", "wide"], [""]],
              costliest.map((job) => expensiveJobRow(job, reload)),
              "numbers",
            ),
          ),
      ),
      section(
        "Shared limits",
        h("span", { class: "soft" }, "last minute"),
        limits.length
          ? h(
              "ul",
              null,
              limits.map((each) => limit(each, reload)),
            )
          : none("Create a limit with ", "tenure limit set"),
        sharedLimitsTotal > limits.length &&
          none(`And ${count(sharedLimitsTotal - limits.length)} more: `, "tenure limit ls --all-tenants"),
      ),
    ),
  ];
}

function headline(budgets, attention) {
  const spent = budgets.filter(isSpent);
  // The list has only the most urgent budgets.
  const total = Math.max(spent.length, number(attention.find((each) => each.kind === "ATTENTION_KIND_BUDGETS")?.count));
  if (total > 1) return `${pluralize(total, "budget")} are exhausted`;
  if (spent.length) return `Budget ${spent[0].name} is exhausted`;
  const projections = budgets.flatMap((each) => each.uses.map((use) => ({ name: each.name, at: runsOutAt(use) })));
  const [earliest] = projections.filter(({ at }) => at < Infinity).sort((one, other) => one.at - other.at);
  if (earliest) return [`Budget ${earliest.name} may run out `, renderTime(earliest.at)];
  return budgets.length ? "No budget is exhausted" : "No budgets yet";
}

// Bars are hidden from screen readers, because the adjacent text has the same numbers.
function bar(kind, most, used, reserved = 0) {
  return h(
    "div",
    { class: `bar ${kind}`, "aria-hidden": "true" },
    [used, reserved].map((value) => {
      const part = h("span");
      part.style.width = `${most ? Math.min(100, (100 * number(value)) / most) : 100}%`;
      return part;
    }),
  );
}

// Render the spending against one cap: its figures, its bar and any warnings.
function capUsage(use, { spec, waiting }) {
  const then = WHEN_SPENT[spec.whenSpent] ?? "wait";
  const out = runsOutAt(use);
  let kind = "soft";
  if (isExhausted(use)) kind = "failing";
  else if (out < Infinity) kind = "late";
  const spent = isMoney(use) ? dollars(use.spent) : count(use.spent);
  const reserved = number(use.reserved) > 0 && `, ${amount(use, use.reserved)} reserved`;
  const overruns = (use.overruns ?? []).map((each) => `${each.tenant} ${amount(use, each.amount)}`).join(", ");
  const outlook = () =>
    isExhausted(use)
      ? `Exhausted. Runs ${then}.`
      : ["At this rate it runs out ", renderTime(out), `. Then runs ${then}.`];
  return h(
    "div",
    null,
    h(
      "p",
      null,
      h("b", null, spent),
      ` of ${amount(use, capWithRaise(use))} ${WINDOWS[use.cap.window]}`,
      h("span", { class: "soft" }, reserved, ", resets ", renderTime(use.endsWallMs)),
    ),
    bar(kind, capWithRaise(use), counted(use), use.reserved),
    number(use.inDoubt) > 0 && state("late", `${unconfirmed(unconfirmedIn(use))}.`),
    number(use.overrun) > 0 &&
      state(
        "late",
        `${amount(use, use.overrun)} of it is beyond tenants' own caps, and counts only against them${overruns && `: ${overruns}`}.`,
      ),
    kind !== "soft" && !waiting && state(kind, outlook()),
  );
}

function settleCommand({ tenant, uses }) {
  const codes = [...new Set(uses.flatMap((use) => use.causes ?? []).map((each) => each.code))].join(",");
  const causeOption = codes && `--cause ${codes} `;
  const tenantOption = tenant ? `--tenant ${tenant}` : "--all-tenants";
  return `tenure budget settle --not-billed ${causeOption}${tenantOption} --reason '...'`;
}

function budget(each, reload) {
  const { spec, spenders = [] } = each;
  const about = [
    spec.owner && `owner ${spec.owner}`,
    spec.parent && `part of ${spec.parent}`,
    spec.runbookUrl && link(spec.runbookUrl, "Budget runbook"),
  ];
  const unlistedRuns = each.unsettled ? number(each.unsettledTotal) - each.unsettled.length : 0;
  const spenderRow = (row) => h("li", null, rowJobLink(row), ` ${cost(row.spent)}${unconfirmed(row.inDoubt, "; ")}`);
  return h(
    "li",
    { class: "budget" },
    h(
      "div",
      null,
      h("b", null, scopedName(each)),
      about.map((line) => line && h("div", { class: "soft" }, line)),
    ),
    h(
      "div",
      { class: "uses" },
      each.uses.map((use) => capUsage(use, each)),
      each.uses.some((use) => number(use.inDoubt) > 0) &&
        h("p", null, "If the unconfirmed cost was not billed, run: ", h("code", null, settleCommand(each))),
      each.waiting > 0 && state("late", `${pluralize(each.waiting, "occurrence")} waiting for this budget.`),
      unlistedRuns > 0 &&
        h("p", null, `${count(unlistedRuns)} more runs with an unconfirmed cost are listed once these are settled.`),
      number(each.skippedTotal) > 0 &&
        h("p", null, `${pluralize(number(each.skippedTotal), "occurrence")} skipped so far.`),
      number(each.raisedUntilWallMs) > 0 &&
        h(
          "p",
          null,
          `${each.raisedBy} raised it: `,
          h("q", null, each.raisedReason),
          ". The raise ends ",
          renderTime(each.raisedUntilWallMs),
          ".",
        ),
      spenders.length > 0 &&
        h("details", null, h("summary", null, "Top spenders"), h("ul", null, spenders.map(spenderRow))),
    ),
    h(
      "div",
      { class: isSpent(each) && "primary" },
      actionButton("Raise…", each, scopedName(each), () => raise(each, reload)),
    ),
  );
}

// Render a shared limit. An operator's hold is always shown, and another hold only if it lasts longer.
function limit(each, reload) {
  const held = number(each.heldForMs);
  const { operatorHold } = each;
  const operatorMs = number(operatorHold?.remainingMs);
  const uses = Object.entries(each.bounds ?? {}).map(([name, most]) =>
    h(
      "div",
      null,
      `${count(each.used?.[name])} of ${count(most)} ${BOUNDS[name]}`,
      bar(number(each.used?.[name]) >= 0.9 * most ? "late" : "soft", number(most), each.used?.[name]),
    ),
  );
  return h(
    "li",
    { class: "limit" },
    h("b", null, scopedName(each)),
    h("div", { class: "uses" }, uses),
    held > 0 && [
      h(
        "div",
        { class: "acts" },
        state("late", `Backing off for ${duration(held)}`),
        actionButton("Reopen…", each, scopedName(each), () => reopen(each, reload)),
      ),
      operatorMs > 0 && describeHold(operatorMs, operatorHold.identity, operatorHold.actor, operatorHold.reason),
      held > operatorMs && describeHold(held, each.heldIdentity, each.heldBy, each.heldReason),
    ],
  );
}

const describeHold = (ms, identity, actor, reason) =>
  h(
    "p",
    null,
    reason && h("q", null, reason),
    h("span", { class: "soft" }, ` (for ${duration(ms)}, by ${author(identity, actor)})`),
  );

const input = (name, value, step) => h("input", { name, value, step, type: "number", min: 0, required: true });
const enteredCost = (values) => ({
  usdMicros: String(Math.round(number(values.usd) * 1e6)),
  tokens: String(number(values.tokens)),
});

export function raise(each, reload) {
  const of = { tenant: each.tenant, name: each.name };
  const money = each.uses.find(isMoney);
  const other = each.uses.find((use) => !isMoney(use));
  // A raise replaces the current one. Add headroom, because a call reserves more than it costs, and round up as the CLI does.
  function suggestRaise(use) {
    const uses = each.uses.filter((one) => isMoney(one) === isMoney(use));
    const lacking = uses.flatMap((one) => [
      number(one.raised) + number(one.shortfall),
      number(one.spent) - number(one.overrun) - number(one.cap.amount),
    ]);
    const halfCap = Math.floor(Math.min(...uses.map((one) => number(one.cap.amount))) / 2);
    const amount = Math.max(...lacking) + Math.max(isMoney(use) ? 1_000_000 : 200_000, halfCap);
    const step = 10 ** (String(amount).length - 1);
    return Math.ceil(amount / step) * step;
  }
  function describeRaisedCap(use, values) {
    const added = number(enteredCost(values)[isMoney(use) ? "usdMicros" : "tokens"]);
    const allowed = amount(use, number(use.cap.amount) + added);
    return `The budget will allow ${allowed} ${WINDOWS[use.cap.window]}. Spent so far: ${amount(use, use.spent)}${unconfirmed(unconfirmedIn(use), "; ")}.`;
  }
  confirmAction({
    question: `Raise the budget ${scopedName(each)}?`,
    submitLabel: "Raise",
    outcomeText: `The budget ${scopedName(each)} is raised.`,
    reload,
    fields: [
      money && field("Additional dollars", input("usd", suggestRaise(money) / 1e6, "any")),
      other && field("Additional tokens", input("tokens", suggestRaise(other), 1)),
      field("Duration", choice("hours", { 1: "an hour", 4: "4 hours", 24: "a day", 168: "7 days" })),
    ].filter(Boolean),
    preview: async (values) => {
      if (!Object.values(enteredCost(values)).some((amount) => amount > 0)) throw new Error("Enter an amount above 0.");
      return [
        ...each.uses.map((use) => describeRaisedCap(use, values)),
        number(each.raisedUntilWallMs) > 0 && `This replaces the raise by ${each.raisedBy}.`,
        each.spec.parent && `The parent budget ${each.spec.parent} still applies.`,
        "Waiting occurrences will start if the budget covers them.",
      ];
    },
    perform: async (by, values) => {
      await call("BudgetService.RaiseBudget", { ...by, ...of, by: enteredCost(values), forMs: values.hours * HOUR });
      return ["End the raise", (undo) => call("BudgetService.RaiseBudget", { ...undo, ...of, forMs: HOUR })];
    },
  });
}

// Open the dialog that sets a run's exact cost. Its fields start with the amounts that are charged now.
function settle(run, reload) {
  const charged = (unit) =>
    run.spent ? number(run.spent[unit]) : number(run.reported?.[unit]) + number(run.inDoubt?.[unit]);
  confirmAction({
    question: `What did run ${run.runId} of ${jobName(run)} cost?`,
    submitLabel: "Settle",
    outcomeText: "The cost is settled.",
    reload,
    fields: [
      field("Total dollars", input("usd", charged("usdMicros") / 1e6, "any")),
      field("Total tokens", input("tokens", charged("tokens"), 1)),
    ],
    preview: async () => [
      h(
        "span",
        null,
        "The run ended ",
        renderTime(run.endedWallMs ?? run.lostWallMs),
        `${unconfirmed(run.inDoubt, "; ")}.`,
      ),
      "The budget windows that it was charged to will count the new total.",
    ],
    perform: async (by, values) => {
      await call("BudgetService.SettleRun", {
        ...by,
        tenant: run.tenant,
        runId: run.runId,
        exact: enteredCost(values),
      });
    },
  });
}

function reopen(each, reload) {
  const of = { tenant: each.tenant, name: each.name };
  confirmAction({
    question: `Reopen the limit ${scopedName(each)} now?`,
    submitLabel: "Reopen",
    outcomeText: "The limit is open again.",
    reload,
    preview: async () => [
      "Runs that are waiting for this limit will start.",
      "If the provider is still overloaded, its next rejection puts the limit on hold again.",
    ],
    perform: async (by) => {
      await call("LimitService.HoldLimit", { ...by, ...of });
      return ["Restore the hold", (undo) => call("LimitService.HoldLimit", { ...undo, ...of, forMs: each.heldForMs })];
    },
  });
}
