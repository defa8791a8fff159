/** The parts of work.py and loops.py that the programs for Node need. */

const { appendFileSync } = require("node:fs");
const { join } = require("node:path");

const REPLY_CHARACTERS = 2000;
const SENTENCE = 'The customer wrote "where is my order?", so I will look it up before I answer.\n';

const worker = process.env.BENCH_WORKER;
const address = process.env.BENCH_ADDRESS;
const option = JSON.parse(process.env.BENCH_OPTION);

function path(name) {
  return join(process.env.BENCH_FOLDER, name);
}

function note(kind, value, name = worker) {
  appendFileSync(path(`${worker}.notes`), `${JSON.stringify([kind, name, value])}\n`);
}

function reply(turn) {
  return `${turn}. `.padEnd(REPLY_CHARACTERS, SENTENCE);
}

async function connect(agent) {
  // An agent opens its session when it first needs one.
  const lease = await agent.lease(worker);
  await lease.release();
  note("ready", require("tenure/package.json").version);
}

module.exports = { address, connect, note, option, path, reply, worker };
