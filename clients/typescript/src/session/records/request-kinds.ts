/** Tells what an observed HTTP request is for, and which other requests repeat it. */

import { shortHash } from "../../base/codec/keys.js";

const TELEMETRY = /\/(v1|v0\.\d)\/traces$|\/api\/v2\/spans$|\/api\/\d+\/envelope\/?$/;
const TELEMETRY_HEADERS = ["x-sentry-auth", "datadog-meta-lang"];
const OAUTH = /\/(oauth2?|connect|openid-connect)(\/v[\d.]+)?\/(access_?)?token\/?$/i;
const LOGIN = /\/(token|login|sign_?in|authenticate)\/?$/i;
const GRANT_TYPE = /\bgrant_type(=|": ?")(client_credentials|refresh_token|password|urn)\b/;
/** A form with any other field may be a write that only mentions a grant, such as the registration of a client. */
const GRANT_FORM =
  /^((grant_type|client_(id|secret|assertion(_type)?)|scope|audience|resource|username|password|assertion|\w+_token(_type)?)=[^&]*(&|$))+$/;

/** A request of undici, or of `node:http`. */
export interface Outgoing {
  method: string;
  path: string;
  origin?: unknown;
  headers?: unknown;
  body?: unknown;
  contentLength?: number | null;
  getHeader?(name: string): unknown;
}

export type Kind = "telemetry" | "tunnel" | "login" | "read" | "write";

export function kindOf(request: Outgoing): Kind {
  if (request.method === "CONNECT") return "tunnel"; // The request that goes through the proxy is observed itself.
  if (/^(GET|HEAD|OPTIONS)$/.test(request.method)) return "read";
  if (isTelemetry(request)) return "telemetry";
  return isLogin(request) ? "login" : "write";
}

/**
 * Returns whether the path merely suggests a login or telemetry. Such a write may be the work itself, so it is never
 * repeated. It may also be no part of the work, so its success excuses no other failure.
 */
export function isIncidental(request: Outgoing): boolean {
  return request.method === "POST" && (LOGIN.test(pathOf(request)) || TELEMETRY.test(pathOf(request)));
}

function isTelemetry(request: Outgoing): boolean {
  if (header(request, "user-agent").includes("OTel-OTLP")) return true;
  if (!TELEMETRY.test(pathOf(request))) return false;
  return /[?&]sentry_key=/.test(request.path) || TELEMETRY_HEADERS.some((name) => header(request, name));
}

/** Recognizes an OAuth grant, and the request with which AWS's SDKs reach a machine's credentials. */
function isLogin(request: Outgoing): boolean {
  const path = pathOf(request);
  if (request.method !== "POST") return request.method === "PUT" && path === "/latest/api/token";
  // Node shows few bodies, so most grants are known only by their address.
  if (OAUTH.test(path) || (path === "/token" && /(^|\/)oauth2\./.test(originOf(request)))) return true;
  const body = bodyOf(request);
  return GRANT_TYPE.test(body) && (LOGIN.test(path) || GRANT_FORM.test(body));
}

const pathOf = ({ path }: Outgoing): string => String(path).replace(/\?.*/s, "");

export function isIdempotent(request: Outgoing): boolean {
  return /^(PUT|DELETE)$/.test(request.method) || header(request, "idempotency-key") !== "";
}

export const originOf = (request: Outgoing): string => String(request.origin ?? header(request, "host"));

/** Returns a digest that a request shares with its repeats, or "" if nothing is known about its body. */
export function identityOf(request: Outgoing): string {
  const target = `${request.method} ${originOf(request)}${request.path}`;
  // These replace or remove their target, so the body does not matter.
  if (/^(PUT|DELETE)$/.test(request.method)) return shortHash(target);
  const content = describeContent(request);
  return content ? shortHash(`${target} ${content}`) : "";
}

/** Returns the best available stand-in for a request's content. For most bodies, Node shows only the length. */
function describeContent(request: Outgoing): string {
  const length = request.contentLength ?? (request.body === null ? 0 : header(request, "content-length"));
  const idempotencyKey = header(request, "idempotency-key");
  if (idempotencyKey) return idempotencyKey;
  return bodyOf(request) || String(length);
}

function bodyOf({ body }: Outgoing): string {
  return Buffer.isBuffer(body) ? body.toString("latin1", 0, 1_000_000) : "";
}

function header(request: Outgoing, name: string): string {
  if (request.getHeader) return String(request.getHeader(name) ?? "");
  // Before version 6, undici keeps the headers as one text.
  const flat = Array.isArray(request.headers) ? request.headers : String(request.headers).split(/: |\r\n/);
  const at = flat.findIndex((each) => String(each).toLowerCase() === name);
  return at < 0 ? "" : String(flat[at + 1]);
}
