/** A real sidecar for tests: a cluster of one node in a temporary directory. */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { closeSync, mkdtempSync, openSync, readFileSync, rmSync } from "node:fs";
import { type AddressInfo, connect, createServer, type Socket } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { promisify } from "node:util";
import { fromBinary } from "@bufbuild/protobuf";
import { Client, credentials } from "@grpc/grpc-js";
import { GetStatusResponseSchema } from "../../src/base/generated/tenure/v1/cluster_pb.js";

const PATIENCE_MS = 60_000;
export const TENURE = process.env.TENURE_BIN ?? resolve(__dirname, "../../../../../.venv/bin/tenure");
const ENVIRONMENT = Object.fromEntries(Object.entries(process.env).filter(([name]) => !name.startsWith("TENURE_")));

export interface Sidecar {
  /** The socket for agents. */
  readonly address: string;
  /** The socket with full access. */
  readonly operatorAddress: string;
  /** A temporary directory that `stop` removes. */
  readonly directory: string;
  /** Runs `tenure ...args` as an operator, and returns its output. Rejects if the command fails. */
  cli(...args: string[]): Promise<string>;
  /** Sends a signal, and does not wait. */
  signal(name: NodeJS.Signals): void;
  /** Kills the process, and keeps its data. */
  kill(): Promise<void>;
  /** Kills the process if it runs, and starts it again with its data. */
  restart(): Promise<void>;
  /** Kills the process, and removes its data. */
  stop(): Promise<void>;
}

/** Polls until `condition` returns a truthy value, and returns that value. */
export async function eventually<T>(condition: () => T | Promise<T>): Promise<NonNullable<Exclude<T, false>>> {
  const deadline = performance.now() + PATIENCE_MS;
  for (;;) {
    const value = await condition();
    if (value) return value as NonNullable<Exclude<T, false>>;
    if (performance.now() > deadline) throw new Error(`never true: ${condition}`);
    await delay(20);
  }
}

export async function freePort(): Promise<number> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return port;
}

/** Kills `child` when this process ends in any way: the watcher's input then closes. */
export function tieToThisProcess(child: ChildProcess): void {
  const watcher = spawn("sh", ["-c", 'read _; kill -9 "$0"', String(child.pid)], {
    stdio: ["pipe", "ignore", "ignore"],
    detached: true,
  });
  watcher.unref();
  (watcher.stdin as Socket).unref();
  child.once("exit", () => watcher.kill("SIGKILL")).once("error", () => watcher.kill("SIGKILL"));
}

/**
 * Starts a sidecar. `settings` are those of docs/reference/settings.md, such as `{ limits_waiters_max: 1 }`.
 * `backup` is a file to restore first.
 */
export async function startSidecar(
  settings: Record<string, string | number | boolean> = {},
  backup?: string,
): Promise<Sidecar> {
  const directory = mkdtempSync(join(tmpdir(), "tenure-"));
  const log = join(directory, "log");
  const remove = () => rmSync(directory, { recursive: true, force: true, maxRetries: 3 });
  const relay = "join" in settings;
  const address = `unix:${directory}/agent.sock`;
  const operatorAddress = relay ? address : `unix:${directory}/operator.sock`;
  const voter = { bootstrap: true, data_dir: `${directory}/data`, operator_socket: `${directory}/operator.sock` };
  const common = { node_id: "n1", cluster_id: "tests", insecure: true, http_listen: "", page_listen: "" };
  let child: ChildProcess;
  let exited: Promise<unknown>;

  async function cli(...args: string[]): Promise<string> {
    const env = { ...ENVIRONMENT, TENURE_ADDRESS: operatorAddress };
    return (await promisify(execFile)(TENURE, args, { env, timeout: PATIENCE_MS, maxBuffer: 2 ** 26 })).stdout;
  }

  async function start(): Promise<void> {
    const peers = relay ? {} : { ...voter, peers: `n1=127.0.0.1:${await freePort()}` };
    const all = { ...common, ...peers, agent_socket: `${directory}/agent.sock`, ...settings };
    const variables = Object.entries(all).map(([name, value]) => [`TENURE_${name.toUpperCase()}`, String(value)]);
    const env = { ...ENVIRONMENT, ...Object.fromEntries(variables) };
    if (backup && !child) await promisify(execFile)(TENURE, ["backup", "restore", backup], { env });
    const output = openSync(log, "w");
    child = spawn(TENURE, ["serve"], { env, stdio: ["ignore", output, output] });
    closeSync(output);
    await once(child, "spawn");
    exited = once(child, "exit");
    child.unref();
    tieToThisProcess(child);
    await eventually(async () => {
      if (child.exitCode !== null) throw new Error(`the sidecar did not start: ${readFileSync(log, "utf8")}`);
      return isReady(operatorAddress);
    });
  }

  async function kill(): Promise<void> {
    child.ref();
    child.kill("SIGKILL");
    await exited;
  }

  process.once("exit", remove);
  await start();
  return {
    address,
    operatorAddress,
    directory,
    cli,
    signal: (name) => void child.kill(name),
    kill,
    restart: () => kill().then(start),
    stop: () =>
      kill()
        .then(() => void process.off("exit", remove))
        .then(remove),
  };
}

async function isReady(address: string): Promise<boolean> {
  // A gRPC client that has failed to connect tries once more after its backoff, even if it is closed by then.
  // It would leave a socket behind, which tests that count sockets would take for a leak.
  const socket = connect(address.slice("unix:".length));
  const listens = await once(socket, "connect").catch(() => false);
  socket.destroy();
  if (!listens) return false;
  const client = new Client(address, credentials.createInsecure());
  return new Promise<boolean>((done) => {
    client.makeUnaryRequest(
      "/tenure.v1.ClusterService/GetStatus",
      () => Buffer.alloc(0),
      (bytes) => fromBinary(GetStatusResponseSchema, bytes),
      {},
      { deadline: Date.now() + 5_000 },
      (_, status) => done(status?.ready === true),
    );
  }).finally(() => client.close());
}
