// The dashboard's entry point. It routes to a view, and refreshes the view every five seconds while the tab is visible.

import { stop } from "./actions.js";
import { access, awaitAnswers, canAct } from "./api.js";
import * as budgets from "./budgets.js";
import { showNotice } from "./dialog.js";
import { $, h, patch, setTenants } from "./dom.js";
import * as job from "./job.js";
import * as jobs from "./jobs.js";
import * as election from "./lease/election.js";
import * as leases from "./lease/list.js";
import * as occurrences from "./occurrence/list.js";
import * as occurrence from "./occurrence/view.js";
import * as overview from "./overview.js";
import * as runbook from "./runbook.js";
import { checkSidecar, isStale } from "./stale.js";
import { setClock, tick, toggleTimeFormat } from "./units.js";

const EVERY_MS = 5_000;
const LIVE_MS = 1_000;
const TABS = { jobs, leases, occurrences, budgets };
let notedAccess; // the access, as JSON, with which the visible tenants were read
let currentAddress = "";
let lastResponseAt = 0;
let latestRequest = 0;
let latestResponse = 0;
let liveTimer = 0;
let redraw = () => {};

// A typed URL may have a % that starts no valid escape. Such a part is taken literally.
function decodePart(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

// Return the view's module for the current URL, followed by the arguments of its `load`.
function route() {
  const [, page, ...rest] = location.hash.split("/");
  const of = rest.map(decodePart);
  if (Object.hasOwn(runbook.FILES, page)) return [runbook, page, ...of];
  if (Object.hasOwn(TABS, page)) return [TABS[page], ...of];
  if (page === "election" && of[1]) return [election, ...of];
  if (page === "occurrence" && of[2]) return [occurrence, ...of];
  return page === "job" && of[1] ? [job, ...of] : [overview];
}

// Load and draw the current view. A response never replaces that of a later refresh.
async function refresh() {
  const number = ++latestRequest;
  const [page, ...of] = route();
  const address = location.hash;
  const started = Date.now();
  const isOutdated = () => number < latestResponse || address !== location.hash;
  if (await checkSidecar()) {
    redraw();
    updateActions();
    updateLiveStatus();
  }
  try {
    const caller = JSON.stringify(access);
    const data = await page.load(...of);
    // A link can lead straight to a view that does not list the tenants. If they stay unknown, it shows full names.
    const needsTenants = !data.teams && caller !== notedAccess && page !== runbook;
    const cluster = needsTenants ? await overview.load().catch(() => ({})) : data;
    if (isOutdated()) return;
    latestResponse = number;
    lastResponseAt = Date.now();
    if (cluster.teams) noteCluster(cluster, caller);
    redraw = () =>
      address === location.hash &&
      draw(
        page.show(data, refresh, of[0], () => redraw()),
        address,
      );
    redraw();
    // A slow response delays the next request, so that a long story does not keep the sidecar busy.
    clearTimeout(liveTimer);
    if (data.live) liveTimer = setTimeout(poll, LIVE_MS + 2 * (Date.now() - started));
    if (await awaitAnswers()) redraw();
  } catch (error) {
    if (isOutdated()) return;
    // The last view stays through an outage, unless it is another one, or the caller may no longer see it.
    if (currentAddress !== address || [403, 404].includes(error.status)) {
      $("main").replaceChildren(h("p", { class: "wrong" }, error.message));
      redraw = () => {};
    }
    $("#live").dataset.wrong = error.message;
  }
  updateLiveStatus();
}

function noteCluster({ wallMs, status, teams }, caller) {
  notedAccess = caller;
  setClock(Number(wallMs));
  setTenants(teams);
  const namesTenant = teams.length === 1 && teams[0].tenant !== "default";
  $("#cluster").textContent = namesTenant ? `${status.clusterId} / ${teams[0].tenant}` : status.clusterId;
}

function poll() {
  if (!document.hidden) refresh();
}

// Update the view in place and keep the focus. After a navigation, start at the top or at the linked heading.
function draw(elements, address) {
  const nameOf = (element) => element.ariaLabel ?? element.textContent;
  const focused = document.activeElement;
  const focusedName = focused.matches("main :is(a, button)") && nameOf(focused);
  const hasNavigated = currentAddress !== address;
  if (hasNavigated) $("main").replaceChildren();
  patch($("main"), [elements].flat(Infinity).filter(Boolean));
  if (hasNavigated) {
    const linkedHeading = $("main [data-here]");
    scrollTo(0, 0);
    if (linkedHeading) {
      linkedHeading.focus({ preventScroll: true });
      // The header stays on the screen, and a banner makes it taller.
      scrollTo(0, linkedHeading.offsetTop - $("header").offsetHeight - 16);
    } else if (currentAddress) {
      // The first view of a page load does not take the focus.
      $("h1")?.focus({ preventScroll: true });
    }
  } else if (focusedName && focusedName !== nameOf(document.activeElement)) {
    // The focused row has moved within its list.
    [...document.querySelectorAll("main a, main button")]
      .find((each) => nameOf(each) === focusedName)
      ?.focus({ preventScroll: true });
  }
  currentAddress = address;
  const currentTab = `#/${address.split("/")[1] ?? ""}`;
  for (const view of document.querySelectorAll("header nav a"))
    view.ariaCurrent = view.hash === currentTab ? "page" : null;
}

function updateLiveStatus() {
  const late = Date.now() - lastResponseAt > 3 * EVERY_MS;
  $("#live").classList.toggle("lost", late || isStale());
  const freshness = isStale() ? "Not live" : "Live";
  $("#live").textContent = late
    ? `Not updating: ${$("#live").dataset.wrong ?? "the sidecar is not responding"}`
    : freshness;
}

function updateActions() {
  $("#stop").hidden = !canAct();
  $("#signed-out").hidden = !access.signedOut;
  if (access.signedOut) $("#notice span + button:not(:last-child)")?.remove();
  if (canAct()) $("#who").textContent = "actions enabled";
  else if (canAct("AGENT")) $("#who").textContent = "an agent’s actions only";
  else $("#who").textContent = access.signedOut ? "signed out" : "read only";
}

async function find() {
  if (!$("#search")) {
    history.pushState(null, "", "#/jobs");
    await refresh();
  }
  $("#search")?.focus();
}

// Move the focus to the next (1) or the previous (-1) link to a job.
function step(by) {
  const links = [...document.querySelectorAll("main a.job")].filter((each) => each.checkVisibility());
  const at = links.indexOf(document.activeElement);
  links[Math.max(0, Math.min(links.length - 1, at + by))]?.focus();
}
const KEYS = {
  "/": find,
  j: () => step(1),
  k: () => step(-1),
  t: toggleTimeFormat,
  s: () => canAct() && stop(null, refresh),
};

addEventListener("keydown", (event) => {
  if (
    !$("#keys").checked ||
    event.ctrlKey ||
    event.metaKey ||
    event.altKey ||
    event.target.closest("input, select, dialog")
  )
    return;
  const action = KEYS[event.key];
  if (action) {
    event.preventDefault();
    action();
  }
});
// Some buttons need a response before they can open their dialog.
addEventListener("unhandledrejection", (event) => showNotice(event.reason.message));
addEventListener("hashchange", () => {
  $("dialog").close();
  // The notice of an unknown outcome stays while the user looks for that outcome.
  if (!$("#notice .unknown")) $("#notice").replaceChildren();
  updateActions();
  refresh();
});
document.addEventListener("visibilitychange", poll);
updateActions();
// Following this link would change the fragment, which selects the view.
$(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  $("main").focus();
});
$("#stop").addEventListener("click", () => stop(null, refresh));
setInterval(poll, EVERY_MS);
setInterval(() => {
  $("#clock").textContent = tick();
  updateLiveStatus();
}, 1_000);
refresh();
