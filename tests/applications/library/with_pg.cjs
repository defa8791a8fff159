const { inspect } = require("node:util");
const { Agent, effect, step } = require("../../../clients/typescript/dist/index.js");
const { Pool } = require("../../../clients/typescript/node_modules/pg");

const pool = new Pool({ connectionString: process.env.DATABASE_URL });
const post = (path, value) => fetch(process.env.RECEIVER + path, { method: "POST", body: inspect(value, { depth: 9 }) });
const TYPES = `select gen_random_uuid() as id, now() as at, 1.50 as price, '{"a": [1]}'::jsonb as facts, 'x'::bytea as data,
  array[1, 2] as list, 9007199254740993 as large, point(1, 2), 'infinity'::timestamp as never, null as note`;

const create = effect("create", async () => {
  await post("/effect");
  return pool.query("create table readers (id int); insert into readers values (1) returning id");
});

const load = step("load", async () => {
  await post("/step");
  return [await pool.query(TYPES), await pool.query({ text: TYPES, rowMode: "array" }), (await pool.query(TYPES)).rows];
});

const query = step("query", () => pool.query(TYPES));
const notify = effect("notify", () => post("/notify"), { key: (result) => result.rows[0].id });
const publicFields = (result) =>
  result.rows ? Object.fromEntries(Object.entries(result).filter(([name]) => !/^(_|parseRow)/.test(name))) : result;

const agent = new Agent("library");
agent.job(process.env.JOB, { owner: "a", runbookUrl: "https://example.org", retryInitial: "100ms" }, async () => {
  const inline = await query();
  await notify(inline);
  await post("/seen", [...(await create()), ...(await load()), inline].map(publicFields));
});
agent.run();
