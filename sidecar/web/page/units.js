// Formatting of times, durations, money and model tokens.
// A shortcut toggles all timestamps between relative ("3 min ago") and absolute.

import { h } from "./dom.js";

const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;
const zone = Intl.DateTimeFormat().resolvedOptions().timeZone;
const format = (timeZone, options) => new Intl.DateTimeFormat("en-GB", { timeZone, hourCycle: "h23", ...options });
const clock = { hour: "2-digit", minute: "2-digit" };
const day = { day: "numeric", month: "short" };
const inZone = format(zone, clock);
const inUtc = format("UTC", clock);
const toSecond = format(zone, { ...clock, second: "2-digit" });
const ofDay = format(zone, day);
const whole = format(zone, { ...day, ...clock, second: "2-digit", weekday: "short", year: "numeric" });

let absolute = false;
// The sidecar's clock minus the browser's clock, in milliseconds.
let offset = 0;

export const now = () => Date.now() + offset;
export const setClock = (wallMs) => {
  offset = wallMs - Date.now();
};

export function duration(ms) {
  if (ms < 1000) return `${Math.max(0, Math.round(ms))} ms`;
  if (ms < 2 * MINUTE) return `${Math.round(ms / 1000)} s`;
  if (ms < 2 * HOUR) return `${Math.round(ms / MINUTE)} min`;
  return ms < 2 * DAY ? `${Math.round(ms / HOUR)} h` : `${Math.round(ms / DAY)} days`;
}

// Like `duration`, but precise enough to compare calls.
export const elapsed = (ms) => (ms >= 1000 && ms < MINUTE ? `${(ms / 1000).toFixed(1)} s` : duration(ms));
export const fullTime = (ms) => `${whole.format(ms)} ${zone}`;
export const dayAndTime = (ms) => `${ofDay.format(number(ms))} ${toSecond.format(number(ms))}`;
export const clockTime = (ms) => h("time", { class: "soft", title: fullTime(number(ms)) }, toSecond.format(number(ms)));

function formatTime(ms) {
  if (absolute) {
    const isToday = ofDay.format(ms) === ofDay.format(now());
    return isToday ? inZone.format(ms) : `${ofDay.format(ms)} ${inZone.format(ms)}`;
  }
  const away = ms - now();
  return away > 0 ? `in ${duration(away)}` : `${duration(-away)} ago`;
}

// Render a timestamp as a <time> element. Return `none` if the timestamp is 0 or missing.
export function renderTime(ms, none = "–") {
  if (!Number(ms)) return none;
  const moment = Number(ms);
  const title = `${fullTime(moment)}, ${inUtc.format(moment)} UTC`;
  return h("time", { datetime: new Date(moment).toISOString(), title, "data-ms": moment }, formatTime(moment));
}

// Replace the ISO timestamps in a message from the sidecar with <time> elements.
export function renderTimes(text) {
  const parts = text?.split(/(\d{4}-\d\d-\d\d[T ][\d:.]+Z)/);
  return parts?.map((part, index) => {
    const isTimestamp = index % 2 === 1;
    if (isTimestamp) return renderTime(Date.parse(part.replace(" ", "T")));
    return part.replace(/ at $/, " "); // Avoid "at 3 min ago".
  });
}

// Update every timestamp on the page, and return the text for the header's clock.
export function tick() {
  for (const time of document.querySelectorAll("time[data-ms]")) time.textContent = formatTime(Number(time.dataset.ms));
  const utc = `${inUtc.format(now())} UTC`;
  return zone === "UTC" ? utc : `${inZone.format(now())} ${zone.split("/").pop().replaceAll("_", " ")}, ${utc}`;
}

export function toggleTimeFormat() {
  absolute = !absolute;
  tick();
}

// The API encodes 64-bit integers as strings and omits fields that are zero.
export const number = (value) => Number(value ?? 0);

// Show three significant digits below a dollar, and cents from there on, as sidecar/text/money.py does.
export function dollars(micros) {
  const usd = number(micros) / 1e6;
  const text = usd.toLocaleString("en", {
    style: "currency",
    currency: "USD",
    ...(usd < 1 && { maximumSignificantDigits: 3 }),
  });
  return text.replace(/\.\d$/, "$&0").replace(/\.00$/, "");
}

export const count = (value) =>
  Math.round(number(value)).toLocaleString(
    "en",
    number(value) >= 1e5 ? { notation: "compact", maximumSignificantDigits: 3 } : {},
  );
export const tokens = (value) => `${count(value)} tokens`;

export function cost(of, none = "–") {
  const parts = [];
  if (number(of?.usdMicros)) parts.push(dollars(of.usdMicros));
  if (number(of?.tokens)) parts.push(tokens(of.tokens));
  return parts.join(", ") || none;
}

// Describe an unconfirmed cost in the words of the CLI, after `before`. Return '' if there is none.
export function unconfirmed(of, before = "") {
  const amount = cost(of, "");
  if (!amount) return "";
  const causes = of.causes?.length ? ` (${of.causes.map((each) => each.text).join(", ")})` : "";
  return `${before}${amount} is unconfirmed${causes}`;
}
