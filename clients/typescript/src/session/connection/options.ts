/** Checks the connection's options, and fills in their defaults from the environment. */

import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { hostname } from "node:os";
import { createSecureContext } from "node:tls";
import { invalid } from "../../base/arguments.js";
import { type Duration, toMs } from "../../base/durations.js";

const DEFAULT_ADDRESS = "unix:/run/tenure/tenure.sock";
const LABELS_MAX = 16;
const TLS_PARTS = ["ca", "cert", "key"] as const;

/** `ca`, `cert` and `key`, each as PEM data or a PEM file's path. Without `ca`, Node's default CAs are trusted. */
export type TlsOptions = { [Part in (typeof TLS_PARTS)[number]]?: string | Uint8Array };

export interface ConnectionOptions {
  /** `unix:/path` or `host:port`, or several of them. Defaults to TENURE_ADDRESS, or else the default socket. */
  address?: string | readonly string[];
  /** Defaults to TENURE_TENANT, or else "default". */
  tenant?: string;
  /** An access token. Defaults to TENURE_TOKEN. */
  token?: string;
  /** Defaults to TENURE_TLS_CA, TENURE_TLS_CERT and TENURE_TLS_KEY. `false` allows plain text to other machines. */
  tls?: TlsOptions | false;
  /** How long leases and runs can outlive a process that stops responding. From 500 ms to 1 hour; defaults to 15 s. */
  ttl?: Duration;
  /**
   * The time for each call and its retries. Defaults to 10 s. Triggers, retries of jobs, budgets and listings are each
   * sent 16 at a time (budgets 64 on the session's stream), and the time of a waiting one restarts whenever another
   * is answered.
   */
  timeout?: Duration;
  /** The version of your program. Operators see it, and a job's selector can match it. */
  version?: string;
  /** Labels that a job's selector can match. The client adds `pid`. */
  labels?: Readonly<Record<string, string>>;
}

export const CONNECTION_OPTIONS = {
  address: "any",
  tenant: "string",
  token: "string",
  tls: "any",
  ttl: "any",
  timeout: "any",
  version: "string",
  labels: "object",
} as const;

export type Address = { text: string } & ({ path: string } | { host: string; port: number });

export type Settings = ReturnType<typeof toSettings>;

const wrong = (field: string, problem: string) => invalid(field, `${field} ${problem}`);

/** Checks for a string. Unlike in arguments.ts, this and `entries` never show the value, which may be a private key. */
function text(value: unknown, field: string): string {
  if (typeof value === "string") return value;
  throw wrong(field, `must be a string, not ${typeof value}`);
}

function entries(value: unknown, field: string): [string, unknown][] {
  if (typeof value === "object" && value !== null && !(Symbol.iterator in value)) return Object.entries(value);
  throw wrong(field, "must be a plain object");
}

function parseAddress(given: string): Address {
  const path = given.replace(/^unix:(\/\/)?/, "");
  if (path.startsWith("/")) return { text: `unix:${path}`, path };
  const [, bracketed, plain, port] = /^(?:\[([\da-f:.]+)\]|([\w.-]+)):(\d{1,5})$/i.exec(given) ?? [];
  const host = bracketed ?? plain;
  if (host && Number(port) > 0 && Number(port) < 65_536) return { text: given, host, port: Number(port) };
  throw wrong("address", `must be unix:/absolute/path.sock or host:port, not ${JSON.stringify(given)}`);
}

function parseAddresses(given: unknown): Address[] {
  const parts = Array.isArray(given) ? given.map((part) => text(part, "address")) : text(given, "address").split(",");
  const addresses = parts.filter((part) => part.trim()).map((part) => parseAddress(part.trim()));
  if (!addresses.length) throw wrong("address", "is empty; use unix:/absolute/path.sock or host:port");
  return addresses;
}

/** Throws if this platform can dial none of the addresses. On Windows, Node takes a path for a named pipe. */
export function requireSupported(addresses: Address[]): void {
  if (process.platform !== "win32" || addresses.some((address) => "host" in address)) return;
  const remedy =
    "Run this program and its sidecar in WSL 2 ('wsl --install'), or set TENURE_ADDRESS to a sidecar's host:port";
  throw wrong("address", `${addresses[0]?.text} is a Unix socket, which Tenure cannot use on Windows. ${remedy}`);
}

function isRemote(address: Address): boolean {
  if ("path" in address || ["localhost", "::1"].includes(address.host)) return false;
  const isLoopback = isIP(address.host) && address.host.startsWith("127.");
  return !isLoopback;
}

function readPem(value: unknown, field: string): string {
  const source = value instanceof Uint8Array ? Buffer.from(value).toString() : text(value, field);
  if (source.includes("-----BEGIN")) return source;
  let content: string;
  try {
    content = readFileSync(source, "utf8");
  } catch (error) {
    // The value is left out, because it may be a damaged key.
    throw wrong(field, `is neither PEM nor a readable file (${(error as NodeJS.ErrnoException).code})`);
  }
  if (!content.includes("-----BEGIN")) throw wrong(field, "names a file that is not PEM");
  return content;
}

/** Returns the checked PEM texts of the option, or else of the environment. Returns undefined if neither is set. */
function readTls(given: TlsOptions | undefined): { ca?: string; cert?: string; key?: string } | undefined {
  const fromEnvironment = TLS_PARTS.map((part) => [part, process.env[`TENURE_TLS_${part.toUpperCase()}`]] as const);
  const parts = given === undefined ? fromEnvironment.filter(([, path]) => path) : entries(given, "tls");
  if (given === undefined && !parts.length) return undefined;
  const tls: Record<string, string> = {};
  for (const [part, value] of parts) {
    if (!TLS_PARTS.some((known) => known === part)) throw wrong("tls", `has no option ${part}; use ca, cert and key`);
    if (value !== undefined) tls[part] = readPem(value, `tls.${part}`);
  }
  if (Boolean(tls.cert) !== Boolean(tls.key)) throw wrong("tls", "needs both cert and key, or neither");
  try {
    createSecureContext(tls);
  } catch (error) {
    throw wrong("tls", `cannot be used; check that the key belongs to the certificate: ${(error as Error).message}`);
  }
  return tls;
}

/** Returns the TLS data and the access token. Plain text to another machine needs `tls: false` and no token. */
function readCredentials(options: ConnectionOptions, addresses: Address[]) {
  const usesTcp = addresses.some((address) => "host" in address);
  // A Unix socket needs no TLS, so the environment's files are read only for TCP.
  const mayUseTls = usesTcp || Boolean(options.tls);
  const tls = options.tls !== false && mayUseTls ? readTls(options.tls) : undefined;
  const token = (options.token ?? process.env.TENURE_TOKEN ?? "").trim();
  if (!/^[!-~]*$/.test(token)) throw wrong("token", "must be the output of `tenure auth token create`");
  // An address on another machine that would be reached in plain text.
  const exposed = tls ? undefined : addresses.find(isRemote);
  const allowsPlainText = !token && options.tls === false;
  if (exposed && !allowsPlainText) {
    const remedy = token ? "a token is never sent there in plain text" : "or pass tls: false for plain text";
    throw wrong("address", `${exposed.text} is not on this machine: set tls or TENURE_TLS_CA; ${remedy}`);
  }

  return { tls, token };
}

/** Returns plain data, which can be sent to the session's thread. */
export function toSettings(name: string, options: ConnectionOptions) {
  const addresses = parseAddresses(options.address ?? (process.env.TENURE_ADDRESS || DEFAULT_ADDRESS));
  const { tls, token } = readCredentials(options, addresses);
  const ttlMs = toMs(options.ttl ?? 15_000, "ttl");
  if (ttlMs < 500 || ttlMs > 3_600_000) throw wrong("ttl", `must be from 500 ms to 1 hour, not ${ttlMs} ms`);
  const timeoutMs = toMs(options.timeout ?? 10_000, "timeout");
  if (!timeoutMs) throw wrong("timeout", "must be above 0");

  const labels = entries(options.labels ?? {}, "labels").map(([key, value]) => [key, text(value, `labels.${key}`)]);
  // Operators tell the replicas on one host apart by this label. It goes first, so that the user's own replaces it.
  if (labels.length < LABELS_MAX) labels.unshift(["pid", String(process.pid)]);
  const info = {
    agent: text(name, "name"),
    version: options.version ?? "",
    host: hostname(),
    labels: Object.fromEntries(labels) as Record<string, string>,
  };
  const tenant = (options.tenant ?? (process.env.TENURE_TENANT || "default")).normalize("NFC");
  if (!tenant) throw wrong("tenant", "is empty; leave it out to use the default tenant");
  return { addresses, tls, token, ttlMs, timeoutMs, tenant, info };
}
