// The client for the sidecar's API. Calls use the access token from the dashboard link, and are read-only without one.

import { escapeInvisible } from "./dom.js";

const TOKEN = "tenure-token";

// The token arrives in the URL fragment, which browsers never send to a server. It is stored for this tab only.
// A link that is pasted into an open tab leads back to the view that the tab showed.
function takeToken(event) {
  const given = /^#token=([\w-]+)$/.exec(location.hash);
  if (!given) return;
  sessionStorage.setItem(TOKEN, given[1]);
  history.replaceState(null, "", event?.oldURL ?? location.pathname);
}
takeToken();
addEventListener("hashchange", takeToken);

// True while the dashboard shows a last known state. Reads then do not wait for a majority, and actions are disabled.
let stale = false;
export const setStale = (value) => {
  stale = value;
};

export const accessToken = () => sessionStorage.getItem(TOKEN);

// Return whether there is an access token that can be used for actions now.
export const canAct = () => !stale && accessToken() !== null;

export class ApiError extends Error {}

// The request ids of which a try may have taken effect, and the new id for each that was rejected for good.
const inDoubt = new Set();
const replacements = new Map();

// Make a call. Calling again with the same `requestId` is a retry, or a new request after a final rejection.
// An `ApiError` for a change means that no try has taken effect.
export async function call(method, request = {}, timeoutMs = 15_000) {
  if (!request.requestId) return send(method, request, timeoutMs);
  const requestId = replacements.get(request.requestId) ?? request.requestId;
  try {
    return await send(method, { ...request, requestId }, timeoutMs);
  } catch (error) {
    if (!error.definite) inDoubt.add(requestId);
    if (error.final) replacements.set(request.requestId, freshId());
    throw inDoubt.has(requestId) && !error.final ? new Error(error.message, { cause: error }) : error;
  }
}

async function send(method, request, timeoutMs) {
  const headers = { "Content-Type": "application/json" };
  const token = accessToken();
  if (token !== null) headers.Authorization = `Bearer ${token}`;
  if (stale) headers["Tenure-Local-Read"] = "true";
  let response;
  try {
    response = await fetch(`call/${method}`, {
      method: "POST",
      headers,
      body: JSON.stringify(request),
      signal: AbortSignal.timeout(timeoutMs),
    });
  } catch (error) {
    throw new Error("the sidecar is not responding", { cause: error });
  }
  const answer = await response.json();
  if (response.ok) return answer;
  const { definite, final } = answer;
  throw Object.assign(new ApiError(escapeInvisible(answer.message)), { status: response.status, definite, final });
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
