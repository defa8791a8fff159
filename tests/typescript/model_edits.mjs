// Schedules and edits as a model writes them, for examples/typescript/tasks.ts. See test_guide.py.
import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import * as tasks from "./tasks.mjs";

const NEW_YORK = "America/New_York";
const payload = { prompt: "tea", to: "a@example.org" };
const DAILY = { schedule: "0 9 * * *", zone: NEW_YORK, payload, enabled: false };
const REMINDER = { ...DAILY, schedule: "2041-03-15 09:00" };
const ANCHORED = { ...DAILY, schedule: "every 2d", start: "2041-01-07 09:00" };
const FORMS = /a cron expression such as .* an interval such as .* a date and time such as/;

// A string is the expected description, without a warning. The advice of a warning or a rejection is then followed.
const warns = (warning, remedy, when) => ({ warning, remedy, when });
const rejects = (error, remedy, when) => ({ error, remedy, when });
const atNine = [{ schedule: "0 9 * * *" }, "Daily at 09:00"];
const once = [{ schedule: "2041-03-15T09:00" }, "Once at 2041-03-15 09:00"];
const anchored = (days) => [{ start: ANCHORED.start }, `Every ${days} days at 09:00`];

/** Each is given to `create`, and also to `edit`, which must take the zone from the stored job. */
const SCHEDULES = [
  ["0 7 * * *", "Daily at 07:00"],
  ["30 8 * * 1-5", "Weekdays at 08:30"],
  ["0 9 * * MON", "Weekly on Monday at 09:00"],
  ["0 18 L * *", "Monthly on the last day at 18:00"],
  ["@daily", "Daily at 00:00"],
  ["every 1h", "Every 1 h"],
  ["every 30m", "Every 30 min"],
  ["0 9 5 1 *", "Yearly on January 5 at 09:00"],
  ["2041-03-15T09:00:00", once[1]],
  ["2041-03-15 9:00", once[1]],
  ["2041-03-15T09:00:00.000", once[1]],
  ["2041-03-15T09:00:00-04:00", once[1]],
  [new Date("2041-03-15T13:00Z"), once[1]],
  ["2041-03-15T09:00:00Z", warns(/If you meant 09:00 in America.New_York, omit the offset/, ...once)],
  ["2041-03-15T09:00:00-05:00", warns(/omit the offset/, ...once)],
  ["every 1d", "Daily at 00:00"],
  ["every 24h", "Daily at 00:00"],
  ["every 6h", warns(/shift when clocks change.*"0 0,6,12,18 /, { schedule: "0 */6 * * *" }, "Every 6 hours")],
  ["every 7d", "Every 7 days at 00:00"],
  ["every 14d", "Every 14 days at 00:00"],
  ["0 9 */2 * *", warns(/starts again in each month/, ANCHORED, anchored(2)[1])],
  ["*/45 * * * *", warns(/"every 45m"/, { ...ANCHORED, schedule: "every 45m" }, "Every 45 min")],
  ["0 */5 * * *", warns(/starts again in each day/, { schedule: "every 5h" }, "Every 5 h")],
  ["0 9 * * MON/2", warns(/starts again in each week/, { ...ANCHORED, schedule: "every 14d" }, anchored(14)[1])],
  ["0 9 1-7 * MON", warns(/"0 9 \* \* MON#1"/, { schedule: "0 9 * * MON#1" }, "Monthly on the first Monday at 09:00")],
  ["* 9 * * *", warns(/set the minute to 0/, ...atNine)],
  ["0 9 31 * *", warns(/write L/, { schedule: "0 9 L * *" }, "Monthly on the last day at 09:00")],
  ["2041-03-15", rejects(FORMS, ...once)],
  ["2041-02-30 09:00", rejects(FORMS, ...once)],
  ["2041-03-15 9:00 PM", rejects(FORMS, ...once)],
  ["2041-03-15 09:00 EST", rejects(FORMS, ...once)],
  ["03/15/2041 09:00", rejects(FORMS, ...once)],
  ["tomorrow at 9am", rejects(FORMS, ...once)],
  ["in 20 minutes", rejects(FORMS, ...once)],
  ["every day at 9am", rejects(FORMS, ...atNine)],
  ["Monday to Friday at 9am", rejects(FORMS, ...atNine)],
  ["every hour", rejects(FORMS, { schedule: "every 1h" }, "Every 1 h")],
  ["every 30 minutes", rejects(FORMS, { schedule: "every 30m" }, "Every 30 min")],
  ["daily", rejects(FORMS, ...atNine)],
  ["09:00", rejects(FORMS, ...atNine)],
  ["none", rejects(FORMS, ...atNine)],
  ["FREQ=DAILY;BYHOUR=9", rejects(FORMS, ...atNine)],
  [2247310800, rejects(/"0 7 \* \* \*"/, ...once)],
  ["0 0 9 * * *", rejects(/seconds and years are not supported/, ...atNine)],
  ["0 9 * * *, 30 17 * * *", rejects(/a job for each/, ...atNine)],
  ["0 9 * * ?", rejects(/write \*/, ...atNine)],
  ["2041-03-10 02:30", rejects(/a clock change skips it/, ...once)],
  [
    "2041-11-03T01:30",
    rejects(/"2041-11-03T01:30-05:00"/, { schedule: "2041-11-03T01:30-05:00" }, "Once at 2041-11-03 01:30"),
  ],
];

const ZONES = [
  ["EST", warns(/America.New_York has summer time/, { zone: NEW_YORK }, atNine[1])],
  ["Etc/GMT+5", warns(/is UTC-5 all year/, { zone: NEW_YORK }, atNine[1])],
  ["GMT", warns(/Europe.London/, { zone: "Europe/London" }, "Daily at 09:00, Europe/London")],
  ["ET", rejects(/did you mean America.New_York/, { zone: NEW_YORK }, atNine[1])],
  ["New York", rejects(/did you mean America.New_York/, { zone: NEW_YORK }, atNine[1])],
  ["UTC+2", rejects(/^(?!.*Etc).*name a city/, { zone: "Europe/Athens" }, "Daily at 09:00, Europe/Athens")],
  ["UTC-5", rejects(/name a city/, { zone: NEW_YORK }, atNine[1])],
];

const CREATIONS = [
  [{ zone: null }, rejects(/time zone, such as/, { zone: NEW_YORK }, atNine[1])],
  [{ zone: "" }, rejects(/time zone, such as/, { zone: NEW_YORK }, atNine[1])],
  [{ schedule: null }, rejects(/"0 7 \* \* \*"/, ...atNine)],
  [{ schedule: "2024-03-15 09:00" }, warns(/that time has passed/, ...once)],
];

/** Each is given to `create`, and also to `edit`. */
const fortnightly = (start) => ({ schedule: "every 14d", start });
const STARTS = [
  [fortnightly("2041-01-07T09:00:00Z"), warns(/^start: .*omit the offset/, ...anchored(14))],
  [fortnightly("2041-07-06T09:00:00-05:00"), warns(/If you meant 09:00/, ...anchored(14))],
  [fortnightly("2041-07-06T09:00:00-04:00"), anchored(14)[1]],
  [{ ...fortnightly("2041-07-06 9:00"), zone: "Europe/Berlin" }, "Every 14 days at 09:00, Europe/Berlin"],
  [fortnightly("2041-07-06"), rejects(/^start .*"2040-01-31 09:00"/, ...anchored(14))],
  [fortnightly("2041-03-10 02:30"), rejects(/^start .*a clock change skips it/, ...anchored(14))],
  [{ schedule: "every 2d", anchor: ANCHORED.start }, rejects(/zone, start/, { ...ANCHORED, anchor: null }, anchored(2)[1])],
  [
    { schedule: "every 3d", start: "2041-02-01 09:00", enabled: true },
    "Every 3 days at 09:00. Next: Friday 1 February 2041 at 09:00",
  ],
  [{ start: "2041-02-01 00:00", enabled: true }, "Daily at 09:00. Next: Friday 1 February 2041 at 09:00"],
  [
    { schedule: "every 12h", start: "2041-07-05T09:00:00-04:00" },
    warns(/shift when clocks change.*"0 9,21 \* \* \*"/, { schedule: "0 9,21 * * *" }, "Daily at 09:00 and 21:00"),
  ],
];

const EDITS = [
  [REMINDER, { schedule: "2024-03-15 09:00" }, rejects(/has passed/, ...once)],
  [REMINDER, { schedule: "2041-03-16 10:00", zone: "Asia/Tokyo" }, "Once at 2041-03-16 10:00, Asia/Tokyo"],
  [REMINDER, { zone: "Asia/Tokyo" }, warns(/is 2041-03-15T22:00/, once[0], `${once[1]}, Asia/Tokyo`)],
  [REMINDER, { schedule: "0 9 * * *" }, atNine[1]],
  [DAILY, { zone: "Asia/Tokyo" }, "Daily at 09:00, Asia/Tokyo"],
  [DAILY, { timezone: "Asia/Tokyo" }, rejects(/The fields are schedule, zone/, { timezone: null }, atNine[1])],
  [DAILY, { budget: "other" }, rejects(/Unrecognized key/, { budget: null }, atNine[1])],
  [DAILY, { enabled: 0 }, rejects(/expected boolean/, { enabled: false }, atNine[1])],
  [DAILY, { payload: "rice" }, rejects(/expected object/, { payload }, atNine[1])],
  [DAILY, { payload: { to: "N/A" } }, rejects(/email address/, { payload }, atNine[1])],
  [{ ...DAILY, start: "2041-01-05 00:00" }, { schedule: "every 3d" }, "Every 3 days at 00:00"],
  [{ ...DAILY, start: "2042-01-01 00:00" }, ...once],
  [REMINDER, { start: "2041-04-01 09:00" }, rejects(/only as schedule/, { ...once[0], start: null }, once[1])],
  [ANCHORED, { start: "2041-01-08 10:00" }, "Every 2 days at 10:00"],
  [ANCHORED, { schedule: "every 3d" }, "Every 3 days at 09:00"],
  [
    ANCHORED,
    { zone: "Asia/Tokyo" },
    warns(/set start too/, { start: ANCHORED.start }, "Every 2 days at 09:00, Asia/Tokyo"),
  ],
];

let count = 0;
await tasks.signUp("ann");

/** Creates a task with `input`, or edits one that was created as `stored`. */
async function check(stored, input, expected) {
  const id = `t${++count}`;
  const label = JSON.stringify({ stored, input });
  if (stored) await tasks.create("ann", id, stored);
  const send = (fields) => (stored ? tasks.edit : tasks.create)("ann", id, fields);
  const warningsOf = ({ warnings }) => warnings.join();
  let reply;
  if (expected.error) {
    await assert.rejects(send(input), { name: "InvalidArgument", message: expected.error }, label);
    reply = await send({ ...input, ...expected.remedy });
  } else {
    reply = await send(input);
  }
  if (expected.warning) {
    assert.match(warningsOf(reply), expected.warning, label);
    reply = await tasks.edit("ann", id, expected.remedy);
  }
  const when = reply.when.replace(`, ${NEW_YORK}`, "").replace(/(?<=Next: \w+),/, ""); // The comma depends on ICU.
  assert.deepEqual([when, warningsOf(reply)], [expected.when ?? expected, ""]);
}

for (const [field, cases] of Object.entries({ schedule: SCHEDULES, zone: ZONES })) {
  for (const [value, expected] of cases) {
    await check(undefined, { ...DAILY, [field]: value }, expected);
    await check(DAILY, { [field]: value }, expected);
  }
}
for (const [changes, expected] of CREATIONS) await check(undefined, { ...DAILY, ...changes }, expected);
for (const [changes, expected] of STARTS) {
  await check(undefined, { ...DAILY, ...changes }, expected);
  await check(DAILY, changes, expected);
}
for (const each of EDITS) await check(...each);

// Blank fields change nothing.
const read = async (id) => (await tasks.agent.getJob(`task:ann:${id}`)).options;
await tasks.create("ann", "blank", ANCHORED);
const before = await read("blank");
for (const blank of [null, undefined, "", "  ", "null", "None", 0, false, {}, []]) {
  const enabled = blank === 0 ? null : blank;
  const blanks = { schedule: blank, zone: blank, start: blank, payload: blank, after: blank, enabled };
  await tasks.edit("ann", "blank", blanks);
  await tasks.edit("ann", "blank", { ...blanks, payload: { prompt: blank, to: blank } });
  assert.deepEqual(await read("blank"), before);
}
const edits = [{ payload: { prompt: "rice", to: null } }, { payload: { to: "b@example.org" } }, { enabled: true }];
await Promise.all(edits.map((each) => tasks.edit("ann", "blank", each)));
assert.deepEqual(await read("blank"), { ...before, enabled: true, payload: { prompt: "rice", to: "b@example.org" } });
await tasks.edit("ann", "blank", { enabled: false });
assert.equal((await read("blank")).enabled, false);

// A reminder that waits for a worker is sent once after a move. Its trigger stays.
async function unfinished(id) {
  const found = [];
  for await (const each of tasks.history("ann", id)) if (!each.ended) found.push(each.sequence ? "trigger" : +each.due);
  return found.sort();
}
const due = new Date(Date.now() - 60_000);
for (const [id, schedule] of Object.entries({ later: once[0].schedule, daily: "0 9 29 2 *", now: new Date() })) {
  await tasks.create("ann", id, { ...REMINDER, schedule: due, enabled: true });
  while (!(await unfinished(id)).length) await setTimeout(20);
  await tasks.agent.triggerJob(`task:ann:${id}`, { payload });
  await tasks.edit("ann", id, { schedule: due.toJSON(), payload: { prompt: "rice" } });
  assert.deepEqual(await unfinished(id), [+due, "trigger"]);
  await tasks.edit("ann", id, { schedule });
  while (id === "now" && !(await unfinished(id)).includes(+schedule)) await setTimeout(20);
  assert.deepEqual(await unfinished(id), id === "now" ? [+schedule, "trigger"] : ["trigger"]);
}
await tasks.agent.close();
