// The counterpart of tests/upgrade/cut_leader.py.

const { spawn } = require("node:child_process");
const { once } = require("node:events");
const { readdirSync, statSync } = require("node:fs");
const { Agent } = require("../../clients/typescript/dist/index.js");

const [address, command, ...args] = process.argv.slice(2);
const logger = { info() {}, warn: console.error, error: console.error };
const agent = new Agent("leader", { address, ttl: 600_000, logger });
const isSocket = (fd) => statSync(`/proc/self/fd/${fd}`, { throwIfNoEntry: false })?.isSocket();

agent.job("work", async () => {});
agent.leader("poller", async ({ token, signal }) => {
  console.log(String(token));
  await once(process.stdin, "data");
  spawn(command, args, { stdio: ["ignore", 1, 2, ...readdirSync("/proc/self/fd").filter(isSocket).map(Number)] });
  await once(signal, "abort");
});
agent.run();
