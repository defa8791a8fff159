/** Tells what an observed HTTP request is for, and which other requests repeat it. */

import { shortHash } from "../../base/codec/keys.js";

const TELEMETRY = /\/(v1|v0\.\d)\/traces$|\/api\/v2\/spans$|\/api\/\d+\/envelope\/?$/;
const LOGIN =
  /(\/(oauth2?|connect|openid-connect)(\/v[\d.]+)?\/(access_?)?token|^(\/(api|auth|latest|v[\d.]+))*\/(token|login|sign_?in|authenticate))\/?$/i;
const GRANT = /(^|&)grant_type=(client_credentials|refresh_token|password|urn)/;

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
  const path = String(request.path).replace(/\?.*/s, "");
  if (TELEMETRY.test(path) || header(request, "user-agent").startsWith("OTel-OTLP")) return "telemetry";
  if (isLogin(request, path)) return "login";
  return /^(GET|HEAD|OPTIONS)$/.test(request.method) ? "read" : "write";
}

function isLogin(request: Outgoing, path: string): boolean {
  if (request.method === "DELETE") return false; // Revoking an access token is a write.
  return LOGIN.test(path) || GRANT.test(bodyOf(request));
}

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
