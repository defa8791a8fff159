/** Opens a gRPC channel to one address, or explains why that failed, and makes single calls on it. */

import { statSync } from "node:fs";
import { connect, isIP, type LookupFunction } from "node:net";
import { checkServerIdentity } from "node:tls";
import type { DescMethodUnary } from "@bufbuild/protobuf";
import { type ChannelOptions, Client, connectivityState, credentials, Metadata } from "@grpc/grpc-js";
import { now } from "../../base/clock.js";
import { type Failure, fromStatus, isReadOnly } from "./failures.js";
import { lookUp } from "./lookups.js";
import type { Address, Settings } from "./options.js";

const CONNECT_MS = 1_000;

const OPTIONS: ChannelOptions = {
  // The sidecar accepts at most one ping every 10 s.
  "grpc.keepalive_time_ms": 20_000,
  "grpc.keepalive_timeout_ms": 10_000,
  "grpc.max_receive_message_length": 16 * 1024 * 1024,
  "grpc.enable_retries": 0,
  "grpc.enable_http_proxy": 0,
  "grpc.enable_channelz": 0,
  // A new channel must never reuse a dead connection.
  "grpc.use_local_subchannel_pool": 1,
};

/** The failure to reach an address. `refused` means that the process that listened there has exited. */
export type Unreachable = Failure & { refused: boolean };

export function unreachable(address: Address, problem: string, { refused = false } = {}): Unreachable {
  return { kind: "Unavailable", message: `${address.text}: ${problem}`, reason: "NO_SIDECAR", refused };
}

export const dialTimeoutMs = (settings: Settings): number => Math.min(Math.max(settings.ttlMs / 3, 1_000), 5_000);

export function metadataOf(settings: Settings): Metadata {
  const metadata = new Metadata();
  if (settings.token) metadata.set("authorization", `Bearer ${settings.token}`);
  return metadata;
}

/** Returns the value for `Attach.socket_id`, which asks for the grace rule (requirement 10). */
export function socketId(address: Address): string {
  if (!("path" in address)) return "";
  try {
    const file = statSync(address.path, { bigint: true });
    return `${file.dev}:${file.ino}:${file.mtimeNs}`;
  } catch {
    return "";
  }
}

function explain(address: Address, { code, message }: NodeJS.ErrnoException): Unreachable {
  const local = "path" in address;
  if (code === "ENOENT") {
    const remedy =
      "start a sidecar (for a trial, `tenure dev -- COMMAND`), or set TENURE_ADDRESS or the address option";
    return unreachable(address, `there is no such socket; ${remedy}`, { refused: true });
  }
  if (code === "ECONNREFUSED") {
    const remedy = local ? "the sidecar has stopped, so start it again" : "start a sidecar with TENURE_GRPC_LISTEN";
    return unreachable(address, `nothing listens there; ${remedy}`, { refused: true });
  }
  if (local && (code === "EACCES" || code === "EPERM")) {
    return unreachable(address, "not allowed to use this socket; join its group (TENURE_SOCKET_GROUP of the sidecar)");
  }
  return unreachable(address, message || String(code));
}

/** Connects once without gRPC, which hides the cause of a failure. Returns the gRPC target that accepted. */
export function probe(address: Address, settings: Settings, signal: AbortSignal): Promise<string | Unreachable> {
  const lookup: LookupFunction = (host, _, done) => {
    lookUp(host, settings.addresses.length > 1).then(
      (found) => done(null, found),
      (error) => done(error, []),
    );
  };
  return new Promise((resolve) => {
    const socket = connect({ ...address, lookup, autoSelectFamily: true });
    const giveUp = () => finish(unreachable(address, "no answer to a connection attempt"));
    const finish = (result: string | Unreachable) => {
      signal.removeEventListener("abort", giveUp);
      socket.destroy();
      resolve(result);
    };
    signal.addEventListener("abort", giveUp);
    const needsLookup = "host" in address && !isIP(address.host);
    socket.once("timeout", giveUp);
    if (!needsLookup) socket.setTimeout(CONNECT_MS);
    socket.once("lookup", () => socket.setTimeout(CONNECT_MS));
    socket.on("error", (error) => finish(explain(address, error)));
    socket.once("connect", () => {
      const host = socket.remoteFamily === "IPv6" ? `ipv6:[${socket.remoteAddress}]` : `ipv4:${socket.remoteAddress}`;
      finish("path" in address ? address.text : `${host}:${address.port}`);
    });
  });
}

function createClient(target: string, address: Address, { tls }: Settings): Client {
  const options = { ...OPTIONS, "grpc.default_authority": "path" in address ? "localhost" : address.text };
  if ("path" in address || !tls) return new Client(target, credentials.createInsecure(), options);
  const [ca, key, cert] = [tls.ca, tls.key, tls.cert].map((pem) => (pem ? Buffer.from(pem) : null));
  const secure = credentials.createSsl(ca, key, cert, {
    checkServerIdentity: (_, certificate) => checkServerIdentity(address.host, certificate),
  });
  // TLS forbids an IP address as the server's name. The certificate is still checked against the dialed host.
  const name = isIP(address.host) ? "tenure.invalid" : address.host;
  return new Client(target, secure, { ...options, "grpc.ssl_target_name_override": name });
}

/** Returns a connected client. `keepsWaiting` extends the wait for a handshake for as long as it returns true. */
export async function openChannel(
  address: Address,
  settings: Settings,
  signal: AbortSignal,
  keepsWaiting = () => false,
): Promise<Client | Unreachable> {
  const target = await probe(address, settings, signal);
  if (typeof target !== "string") return target;
  const client = createClient(target, address, settings);
  const channel = client.getChannel();
  const close = () => client.close();
  signal.addEventListener("abort", close);

  // The argument `true` makes an idle channel connect.
  let state = channel.getConnectivityState(true);
  let hasTimedOut = false;
  while (!signal.aborted && (state === connectivityState.IDLE || state === connectivityState.CONNECTING)) {
    if (hasTimedOut && !keepsWaiting()) break;
    const deadline = Date.now() + dialTimeoutMs(settings);
    hasTimedOut = await new Promise((resolve) =>
      channel.watchConnectivityState(state, deadline, (error) => resolve(!!error)),
    );
    state = channel.getConnectivityState(!signal.aborted);
  }
  signal.removeEventListener("abort", close);
  if (state === connectivityState.READY && !signal.aborted) return client;
  close();
  return explainHandshake(address, settings, state);
}

/** What ends the wait for a call. `expiresAt` is a value of `now()`. */
export interface Limits {
  readonly signal: AbortSignal;
  readonly expiresAt: number;
}

/** Makes one unary call, and returns its response or its failure. */
export function sendUnary(
  client: Client,
  method: DescMethodUnary,
  request: Buffer,
  settings: Settings,
  { signal, expiresAt }: Limits,
): Promise<Buffer | Failure> {
  return new Promise((resolve) => {
    const cancel = () => call.cancel();
    const call = client.makeUnaryRequest(
      `/${method.parent.typeName}/${method.name}`,
      (bytes: Buffer) => bytes,
      (bytes) => bytes,
      request,
      metadataOf(settings),
      { deadline: Date.now() + Math.ceil(expiresAt - now()) },
      (error, response) => {
        signal.removeEventListener("abort", cancel);
        resolve(error ? fromStatus(error, isReadOnly(method.localName)) : (response as Buffer));
      },
    );
    signal.addEventListener("abort", cancel);
    if (signal.aborted) cancel();
  });
}

function explainHandshake(address: Address, settings: Settings, state: connectivityState): Unreachable {
  if (state !== connectivityState.TRANSIENT_FAILURE) return unreachable(address, "connected, but got no answer");
  if ("path" in address) {
    return unreachable(address, "the connection broke; the sidecar is starting, stopping or short of connections");
  }
  const remedy = settings.tls
    ? `check that tls.ca signed the sidecar's certificate for ${address.host}, and that it accepts tls.cert`
    : "if the sidecar uses TLS, set the tls option";
  return unreachable(address, `the handshake failed; ${remedy}`);
}
