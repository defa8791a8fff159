// The client for the sidecar's API. Calls use the access token from the dashboard link, and are read-only without one.

import { escapeInvisible } from "./dom.js";

const TOKEN = "tenure-token";
const ROLES = ["VIEWER", "AGENT", "OPERATOR", "ADMIN"];
// The token's identity, role and tenant, as the sidecar has last reported them.
export let access = {};

// The token arrives in the URL fragment, which browsers never send to a server. It is stored for this tab only.
// A link that is pasted into an open tab leads back to the view that the tab showed.
function takeToken(event) {
  const given = /^#token=([\w-]+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem(TOKEN, given[1]);
  access = {};
  history.replaceState(null, "", event?.oldURL ?? location.pathname);
}
takeToken();
addEventListener("hashchange", takeToken);

// True while the dashboard shows a last known state. Reads then do not wait for a majority, and actions are disabled.
let stale = false;
export const setStale = (value) => {
  stale = value;
};

// Learn what the access token allows, and drop it if it is invalid. Return true if the answer has changed.
export async function checkAccess(timeoutMs) {
  const before = JSON.stringify(access);
  const token = sessionStorage.getItem(TOKEN);
  try {
    if (token) access = await send("AccessService.CheckAccess", {}, timeoutMs, { Authorization: `Bearer ${token}` });
  } catch (error) {
    if (error.status === 401 && token === sessionStorage.getItem(TOKEN)) {
      sessionStorage.removeItem(TOKEN);
      access = { signedOut: true };
    }
    // Without a majority, a node cannot check a token that it does not know. It still serves a caller without one.
    if (error.reason === "READ_NOT_CONFIRMED") access = { unverified: true };
  }
  return JSON.stringify(access) !== before;
}

export const hasRole = (role) => ROLES.indexOf(access.role?.replace("ACCESS_ROLE_", "")) >= ROLES.indexOf(role);

// Return whether actions that need `role` are possible now.
export const canAct = (role = "OPERATOR") => !stale && hasRole(role);

// Like `canAct`, for a budget or limit. One without a tenant is the fleet's, and needs a role in all tenants.
export const canChange = ({ tenant }, role) => canAct(role) && Boolean(tenant || !access.ofTenant);

const ANSWER_MS = 30_000;
const answers = new Map();
const openQuestions = [];

// Return whether the sidecar allows `method` where the role alone does not decide, or false until it has answered.
// `findTarget` returns the `tenant` and `job` that the call would affect, and `key` identifies them.
export function isAllowed(method, key, findTarget) {
  if (!canAct("AGENT")) return false;
  const question = JSON.stringify([access, method, key]);
  const known = answers.get(question) ?? { allowed: false, askedAt: 0 };
  answers.set(question, known);
  async function ask() {
    known.askedAt = Date.now();
    const { tenant, job } = await findTarget();
    const { allowed = false } = await call("AccessService.CheckAccess", { call: method, jobTenant: tenant, job });
    known.allowed = allowed;
  }
  // A question that has failed is asked again when the view is next drawn.
  if (Date.now() - known.askedAt > ANSWER_MS) openQuestions.push(ask().catch(() => answers.delete(question)));
  return known.allowed;
}

// Wait for the answers that `isAllowed` has requested. Return whether there were any.
export const awaitAnswers = async () => (await Promise.all(openQuestions.splice(0))).length > 0;

// For each request id of a caller: the id that is sent, whether a try may have taken effect, and the answer.
const tries = new Map();

// Make a call. Calling again with the same `requestId` is a retry, or a new request after a final rejection.
// An error is `definite` if this try has had no effect, and `inDoubt` if this try or an earlier one may have had one.
export async function call(method, request = {}, timeoutMs = 15_000) {
  const token = !access.unverified && sessionStorage.getItem(TOKEN);
  const headers = { ...(token && { Authorization: `Bearer ${token}` }), ...(stale && { "Tenure-Local-Read": "true" }) };
  if (!request.requestId) return send(method, request, timeoutMs, headers);
  const known = tries.get(request.requestId) ?? { requestId: request.requestId };
  tries.set(request.requestId, known);
  try {
    known.answer ??= await send(method, { ...request, requestId: known.requestId }, timeoutMs, headers);
    return known.answer;
  } catch (error) {
    if (error.final) known.requestId = freshId();
    known.inDoubt ||= !error.definite;
    throw Object.assign(error, { inDoubt: known.inDoubt });
  }
}

async function send(method, request, timeoutMs, headers) {
  let response;
  let answer;
  try {
    response = await fetch(`call/${method}`, {
      method: "POST",
      headers: { "Content-Type": "application/json", ...headers },
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(timeoutMs),
    });
    answer = await response.json();
  } catch (error) {
    if (error.name !== "SyntaxError") throw new Error("the sidecar is not responding", { cause: error });
  }
  if (response.ok && answer) return answer;
  // Only the sidecar states an outcome. A proxy can answer with anything, even after it has passed the call on.
  if (answer?.definite === undefined) throw new Error(`the sidecar’s answer did not arrive (HTTP ${response.status})`);
  const { message, ...outcome } = answer;
  throw Object.assign(new Error(escapeInvisible(message)), outcome, { status: response.status });
}

// Return the items of all pages. A page can be empty although others follow.
export async function listAll(method, request, field) {
  const items = [];
  let pageToken = "";
  do {
    const page = await call(method, { pageSize: 1000, ...request, pageToken });
    items.push(...(page[field] ?? []));
    pageToken = page.nextPageToken;
  } while (pageToken);
  return items;
}

// Browsers offer `randomUUID` only over HTTPS and on localhost.
export const freshId = () =>
  crypto.randomUUID?.() ?? Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16)).join("");
