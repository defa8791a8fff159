/**
 * Decides from an error whether an effect was not done, or is in doubt. See docs/guide/steps-and-effects.md.
 * Libraries are recognized by names and codes, so this file imports none of them.
 */

import { Indefinite, LeaseLost, RunEnded, TenureError } from "../../base/errors.js";
import { get } from "../../base/properties.js";

export type ErrorOutcome = "notDone" | "inDoubt";

/** An effect whose error is linked to more errors than this is in doubt. */
const ERRORS_MAX = 1000;
const WRAPPERS_MAX = 20;
const CLIENT_WRAPPERS_MAX = 2;

const CONNECT_CODE = /^(ECONNREFUSED|ENOTFOUND|EAI_AGAIN|UND_ERR_CONNECT_TIMEOUT|ERR_SOCKET_CONNECTION_TIMEOUT)$/;
const CERTIFICATE_CODE = /^(CERT_|UNABLE_TO_(GET|VERIFY)_|ERR_TLS_CERT_)|SELF_SIGNED_CERT/;
const HANDSHAKE_MESSAGE = /before secure TLS connection was established|:SSL routines:.*(wrong version|handshake fail)/;
const BROKEN_CODE = /^E(CONN(RESET|ABORTED)|PIPE|PROTO|TIMEDOUT|(HOST|NET)(DOWN|UNREACH)|NETRESET)$/;
const BROKEN_PREFIX = /^(HPE_|Z_|ERR_(SSL|HTTP2|STREAM_PREMATURE)|UND_ERR_(SOCKET|DESTROYED|RES_|HEADERS|INFO))/;
const INTERRUPTED_NAME = /Timeout|Abort|Cancell?ed|HTTPParserError/;
const UNREADABLE_NAME = /^AI_(EmptyResponseBody|InvalidResponseData|JSONParse|TypeValidation|No\w+Generated)Error$/;
/** The errors of these clients carry the status that a server sent. */
const HTTP_CLIENT_NAME = /^(APIError|AI_APICallError|AxiosError|ResponseStatusCodeError|ResponseError)$/;
/** Redirects that ask to send the request again, an unsupported method or HTTP version, and overload. */
const UNPROCESSED_STATUSES = [307, 308, 501, 503, 505, 529];
/** INVALID_ARGUMENT, NOT_FOUND, ALREADY_EXISTS, PERMISSION_DENIED, RESOURCE_EXHAUSTED and the like. */
const GRPC_REJECTIONS = [3, 5, 6, 7, 8, 9, 10, 11, 12, 16];
const GRPC_UNAVAILABLE = 14;
const SMTP_BEFORE_DATA = /^(API|[EL]HLO|HELO|STARTTLS|AUTH|MAIL FROM|RCPT TO|RSET)/;
/** The codes of a closed connection, a timeout and an internal error. */
const MCP_UNKNOWN = /^(-3200[01]|-32603|CONNECTION_CLOSED|REQUEST_TIMEOUT)$/;
/** The codes of a broken connection, an unknown completion, a shutdown, a system error and an internal error. */
const POSTGRES_UNKNOWN = /^(08|40003|57P|58|XX)/;
const SLACK_UNKNOWN = /^(internal_error|fatal_error|request_timeout|service_unavailable|)$/;

/** Returns what an error means for the request that threw it, or undefined for an unknown kind of error. */
export function classifyError(error: unknown): ErrorOutcome | undefined {
  try {
    const all = relatedErrors(error);
    if (all.length > ERRORS_MAX || all.some((each) => classifyOne(each) === "inDoubt")) return "inDoubt";
    return isNotDone(error, WRAPPERS_MAX) ? "notDone" : undefined;
  } catch {
    return "inDoubt"; // a malformed error must not replace the original one
  }
}

/** Returns what an error status means for its request. Without `headers`, any 503, 307 or 308 is a rejection. */
export function outcomeOfStatus(status: number, headers?: unknown): ErrorOutcome {
  // A server can act and then redirect with any status, so whatever follows a redirect proves nothing.
  if (asksToResend(status) && headers) return "inDoubt";
  if (status === 503 && headers) {
    // A proxy can send a 503 after it has forwarded the request. Only Retry-After shows a deliberate rejection.
    const hasRetryAfter = headerNames(headers).some((name) => /^retry-after$/i.test(name));
    return hasRetryAfter ? "notDone" : "inDoubt";
  }
  // 408 and 499 report a timeout or a closed connection, after which the server may still have acted.
  const rejected = status >= 400 && status < 500 && status !== 408 && status !== 499;
  return rejected || UNPROCESSED_STATUSES.includes(status) ? "notDone" : "inDoubt";
}

function headerNames(headers: unknown): string[] {
  // Raw headers alternate between name and value.
  if (Array.isArray(headers)) return headers.filter((_, index) => index % 2 === 0).map(String);
  return typeof get(headers, "keys") === "function" ? [...(headers as Headers).keys()] : Object.keys(Object(headers));
}

export const asksToResend = (status: number): boolean => status === 307 || status === 308;
export const isErrorStatus = (status: number): boolean => status >= 400 || asksToResend(status);

/** Returns the status of an error response: one of `fetch`, axios or undici, or an SDK's `{ error: { statusCode } }`. */
export function errorResponse(result: unknown): number | undefined {
  try {
    let status = httpStatus(get(result, "error"));
    if (status === undefined && looksLikeResponse(result)) status = httpStatus(result);
    return status && isErrorStatus(status) ? status : undefined;
  } catch {
    return undefined; // a getter of the result has thrown
  }
}

function looksLikeResponse(result: unknown): boolean {
  return Boolean(get(result, "headers") || get(result, "error"));
}

/** Returns whether the error comes from an SDK that retries by default, and reports only its last try. */
export function mayHideRetries(error: unknown): boolean {
  return relatedErrors(error).some((each) => hasName(each, /^(OpenAI|Anthropic)Error$/));
}

/** Returns whether an error is one of `known`, or only wraps such errors and raises no doubt itself. */
export function comesFrom(error: unknown, known: ReadonlySet<unknown>, depth = WRAPPERS_MAX): boolean {
  if (known.has(error)) return true;
  if (!known.size || depth <= 0 || classifyOne(error) === "inDoubt") return false;
  const inner = causes(error);
  return inner.length > 0 && inner.every((each) => comesFrom(each, known, depth - 1));
}

/** Returns an error and all that it links to: causes, the members of an aggregate, and suppressed errors. */
function relatedErrors(first: unknown): unknown[] {
  const found = new Set([first]);
  for (const error of found) {
    if (found.size > ERRORS_MAX) break;
    // The client's own errors already say whether the call had an effect, whatever their gRPC cause suggests.
    if (error instanceof TenureError) continue;
    for (const other of [...causes(error), get(error, "error"), get(error, "suppressed")]) {
      const isError = typeof get(other, "stack") === "string";
      if (isError) found.add(other);
    }
  }
  return [...found];
}

function causes(error: unknown): unknown[] {
  const members = get(error, "errors");
  return [get(error, "cause"), ...(Array.isArray(members) ? members : [])].filter((each) => each !== undefined);
}

/** Returns whether the error itself shows that nothing was done, or each of its causes does. */
function isNotDone(error: unknown, depth: number): boolean {
  if (classifyOne(error) === "notDone") return true;
  if (error instanceof TenureError) return false;
  const inner = causes(error);
  if (depth <= 0 || !inner.length) return false;
  return inner.every((each) => isNotDone(each, depth - 1));
}

/** Classifies one error by the rules for its library. Returns undefined if no rule knows it. */
function classifyOne(error: unknown): ErrorOutcome | undefined {
  if (error instanceof TenureError) {
    return [Indefinite, RunEnded, LeaseLost].some((kind) => error instanceof kind) ? "inDoubt" : undefined;
  }
  const code = text(error, "code");
  const message = text(error, "message");
  if (get(error, "request", "_redirectable", "_redirectCount") || get(error, "request", "_redirectCount")) {
    return "inDoubt"; // axios has followed a redirect, so a server answered an earlier request
  }
  // Its members are classified one by one.
  if (hasName(error, /^AggregateError$/)) return undefined;
  if (failedToConnect(error)) return "notDone";
  const isGrpcError = typeof get(error, "details") === "string" && get(error, "metadata");
  if (isGrpcError) return classifyGrpc(error);
  const isSmtpError = text(error, "command") && /^E[A-Z]+$/.test(code);
  if (isSmtpError) return classifySmtp(error);
  const isPostgresError = text(error, "severity") && code.length === 5;
  if (isPostgresError) return POSTGRES_UNKNOWN.test(code) ? "inDoubt" : "notDone";
  if (hasName(error, /^(Mcp|Sdk|Protocol)Error$/) && MCP_UNKNOWN.test(String(get(error, "code")))) return "inDoubt";
  if (code === "slack_webapi_platform_error" && SLACK_UNKNOWN.test(text(get(error, "data"), "error"))) return "inDoubt";

  const httpOutcome = classifyHttp(error, message);
  if (httpOutcome) return httpOutcome;
  return isCutOff(error, code, message) ? "inDoubt" : undefined;
}

/** Classifies an error with an HTTP status, or one of an HTTP client. Returns undefined if that decides nothing. */
function classifyHttp(error: unknown, message: string): ErrorOutcome | undefined {
  const status = httpStatus(error);
  const isFromClient = hasName(error, HTTP_CLIENT_NAME);
  if (status !== undefined && isFromClient) {
    const headers = get(error, "headers") ?? get(error, "responseHeaders") ?? get(error, "response", "headers") ?? {};
    return outcomeOfStatus(status, headers);
  }
  // The status of an unknown class may not come from a server. It can raise a doubt, but proves no rejection.
  if (status !== undefined && status >= 400 && outcomeOfStatus(status) === "inDoubt") return "inDoubt";
  const isFromFetch = hasName(error, /^TypeError$/) && /^(fetch failed|terminated)$/.test(message);
  if (!isFromClient && !isFromFetch) return undefined;
  // These errors are thrown in any phase of a request, so their cause decides.
  return causes(error).some((each) => isNotDone(each, CLIENT_WRAPPERS_MAX)) ? "notDone" : "inDoubt";
}

/** Returns whether an error shows an unreadable response, a broken connection, a timeout or an abort. */
function isCutOff(error: unknown, code: string, message: string): boolean {
  if (hasName(error, UNREADABLE_NAME) || text(error, "stack").includes("at parseJSONFromBytes ")) return true;
  if (BROKEN_CODE.test(code) || BROKEN_PREFIX.test(code)) return true;
  return message.startsWith("Connection terminated") || hasName(error, INTERRUPTED_NAME);
}

function hasName(error: unknown, pattern: RegExp): boolean {
  return names(error).some((name) => pattern.test(name));
}

function failedToConnect(error: unknown): boolean {
  const code = text(error, "code");
  if (CONNECT_CODE.test(code) || CERTIFICATE_CODE.test(code)) return true;
  return ["connect", "getaddrinfo"].includes(text(error, "syscall")) || HANDSHAKE_MESSAGE.test(text(error, "message"));
}

function httpStatus(error: unknown): number | undefined {
  const holders = [error, get(error, "response")];
  const candidates = holders.flatMap((holder) => [get(holder, "status"), get(holder, "statusCode")]);
  candidates.push(get(error, "$metadata", "httpStatusCode"));
  return candidates.find((each): each is number => typeof each === "number" && each >= 100 && each < 600);
}

function classifyGrpc(error: unknown): ErrorOutcome {
  const code = Number(get(error, "code"));
  const details = text(error, "details");
  if (code === GRPC_UNAVAILABLE) {
    return /^(No connection established|Name resolution failed)/.test(details) ? "notDone" : "inDoubt";
  }
  // The server may have processed the request, and only its response exceeded the size limit.
  if (/^Received message.* larger than/.test(details)) return "inDoubt";
  return GRPC_REJECTIONS.includes(code) ? "notDone" : "inDoubt";
}

function classifySmtp(error: unknown): ErrorOutcome {
  const reply = Number(get(error, "responseCode"));
  const command = text(error, "command");
  if (reply >= 400 && reply < 600) return "notDone";
  // Nodemailer names the command CONN for every failure of the socket, also after the message was sent.
  if (command !== "CONN") return SMTP_BEFORE_DATA.test(command) ? "notDone" : "inDoubt";
  return /^(Connection timeout|Greeting never|Invalid greeting)/.test(text(error, "message")) ? "notDone" : "inDoubt";
}

/** Returns the error's name, and the names of its class and base classes. */
function names(error: unknown): string[] {
  const found = [text(error, "name")];
  for (let each = Object(error); each; each = Object.getPrototypeOf(each)) found.push(each.constructor?.name ?? "");
  return found;
}

function text(value: unknown, name: string): string {
  const found = get(value, name);
  return typeof found === "string" ? found : "";
}
