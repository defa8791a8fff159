-- Tenure's schema: it rejects writes from a replaced agent, commits each effect once, and provides a transactional outbox.
-- This script is safe to run repeatedly. It needs Postgres 14 or later, and no extension.
-- The script of 0.2.0 can run after this one, and then restores its own functions. So they must keep their signatures,
-- and both versions must take the same locks: the fence's row, and the lane's row through a trigger.
-- The Python client calls enter and take_over with a varchar name. That script does not replace these two overloads.
create schema if not exists tenure;

-- The newest fencing token seen for each job or lease.
create table if not exists tenure.fence (
  name  text primary key,
  token bigint not null,
  since timestamptz not null default now()
);

-- Completed effects, by idempotency key. A row commits together with its effect.
create table if not exists tenure.done (
  key    text primary key,
  token  bigint not null,
  result text,
  at     timestamptz not null default now()
);

-- Messages that await delivery. Messages in the same lane are delivered in commit order.
create table if not exists tenure.outbox (
  id      bigint generated always as identity primary key,
  key     text not null unique,
  topic   text not null,
  body    json not null,
  headers json not null,
  lane    text,
  at      timestamptz not null default now(),
  tried   int not null default 0,
  error   text
);

-- Messages that were taken out of the outbox because they cannot be sent. They stay until they are resent or deleted.
do $$
declare
  access record;
begin
  if to_regclass('tenure.undeliverable') is not null then
    return;
  end if;
  create table tenure.undeliverable (like tenure.outbox, since timestamptz not null default now(), primary key (id));
  create index on tenure.undeliverable (key);
  -- Roles that were given access to the outbox before this table existed need no new grant.
  for access in select granted.* from pg_class, aclexplode(relacl) as granted where oid = 'tenure.outbox'::regclass loop
    execute format('grant %s on tenure.undeliverable to %s', access.privilege_type,
                   case access.grantee when 0 then 'public' else access.grantee::regrole::text end);
  end loop;
end $$;

-- One lock for each lane that an open transaction has used. An insert waits for an uncommitted row with the same key.
-- Unlike advisory locks, rows need no shared memory. Each row is deleted as its transaction commits, so the table does
-- not grow, and a waiting transaction meets no row that would cause a serialization failure.
create unlogged table if not exists tenure.lane_lock (lane_hash bytea primary key);

-- Lock the lane, and only then number the message. IDs within a lane therefore follow the order of commits.
create or replace function tenure.lock_lane() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp as $$
begin
  insert into tenure.lane_lock values (sha256(convert_to(new.lane, 'UTF8'))) on conflict do nothing;
  new.id := nextval('tenure.outbox_id_seq');
  return new;
end $$;

-- A scan of the table or its index would make unrelated SERIALIZABLE transactions conflict. A lookup by ctid does not.
create or replace function tenure.unlock_lane() returns trigger
language plpgsql security definer set search_path = pg_catalog, pg_temp set enable_seqscan = off as $$
begin
  delete from tenure.lane_lock where ctid = new.ctid;
  return null;
end $$;

-- Creating a trigger waits for open transactions that have sent a message, so it is done only once.
do $$
begin
  if not exists (select from pg_trigger where tgrelid = 'tenure.outbox'::regclass and tgname = 'lock_lane') then
    create constraint trigger unlock_lane after insert on tenure.lane_lock initially deferred
      for each row execute function tenure.unlock_lane();
    create trigger lock_lane before insert on tenure.outbox
      for each row when (new.lane is not null) execute function tenure.lock_lane();
    revoke execute on function tenure.lock_lane, tenure.unlock_lane from public;
  end if;
end $$;

-- Call this as the first statement of a transaction. It rejects an older fencing token with SQLSTATE TN001.
-- It locks the fence's row until the transaction ends, so a newer holder waits, and no older holder can commit later.
-- Postgres aborts a transaction that is idle for p_limit_ms. See take_over for one that hangs in a statement.
-- With p_key, done is true if a transaction with that key has already committed. The caller must then change nothing.
create or replace function tenure.enter(
  p_name varchar, p_token bigint, p_limit_ms bigint, p_key text default null, p_traceparent text default ''
) returns table (done boolean, result text) language plpgsql as $$
#variable_conflict use_column
declare
  newest bigint;
begin
  perform tenure.at_most('idle_in_transaction_session_timeout', p_limit_ms),
          set_config('tenure.key', coalesce(p_key, ''), true),
          set_config('tenure.traceparent', p_traceparent, true),
          set_config('tenure.sent', '0', true);
  perform tenure.take_over(p_name, p_token);
  -- Write the row even if the token is unchanged. Above READ COMMITTED, a transaction whose snapshot misses an earlier
  -- one on this fence then fails here, before it has done anything, and can start again.
  insert into tenure.fence as f (name, token) values (p_name, p_token)
    on conflict (name) do update set token = excluded.token, since = now() where f.token <= excluded.token
    returning token into newest;
  if newest is null then
    select token into newest from tenure.fence where name = p_name;
    raise exception 'token % of % is stale: % has been used', p_token, p_name, newest using errcode = 'TN001';
  end if;
  if p_key is not null then
    insert into tenure.done (key, token) values (p_key, p_token) on conflict do nothing;
    if not found then
      return query select true, d.result from tenure.done d where d.key = p_key;
      return;
    end if;
  end if;
  return query select false, null::text;
end $$;

-- Return the advisory lock key for a text.
create or replace function tenure.lock_key(p_text text) returns bigint language sql immutable as $$
  select hashtextextended(p_text, 0) & ((1::bigint << 62) - 1)
$$;

-- Wait for other transactions on this fence. Those with an older token get one second, and are then disconnected.
-- Postgres 14 has no timeout for a client that froze during COPY, in a pipeline, or while reading a large result.
--
-- Postgres can only end a process, not a given transaction, and nothing can keep that transaction from rolling back
-- just before the signal arrives. Behind a pooler, the process may serve another client by then. So a transaction can
-- be disconnected only if it has declared, with the setting tenure.direct, that its client has the process to itself.
create or replace function tenure.take_over(p_name varchar, p_token bigint) returns void language plpgsql as $$
declare
  fence constant bigint := tenure.lock_key('tenure.fence ' || p_name);
  patience constant timestamptz := clock_timestamp() + interval '1 second';
  older int[];
begin
  if nullif(current_setting('tenure.direct', true), '')::boolean then
    -- Other transactions cannot see our rows yet, but they see our locks. The first lock encodes the token. The second
    -- is a checksum of process, fence and token, so that no other advisory lock is mistaken for the first.
    perform pg_try_advisory_xact_lock_shared(tenure.lock_key(pg_backend_pid() || ' ' || fence) # p_token),
            pg_try_advisory_xact_lock_shared(tenure.lock_key(pg_backend_pid() || ' ' || fence || ' ' || p_token));
  else
    -- A pooler closes the connection of a client that dies in a transaction. Notice that during a statement, too.
    begin
      perform tenure.at_most('client_connection_check_interval', 1000);
    exception when invalid_parameter_value then -- the server's operating system does not support the check
      null;
    end;
  end if;
  while not pg_try_advisory_xact_lock(fence) loop
    older := array(
      with held as materialized (
        select pid, classid::bigint << 32 | objid::bigint as key from pg_locks
        where locktype = 'advisory' and objsubid = 1 and mode = 'ShareLock'
          and database = (select oid from pg_database where datname = current_database()))
      select pid from (
        select pid, tenure.lock_key(pid || ' ' || fence || ' ' || token)
        from held, lateral (select key # tenure.lock_key(pid || ' ' || fence) as token) as decoded
        where token < p_token
        intersect select pid, key from held) as verified);
    if older = '{}' then
      perform pg_advisory_xact_lock(fence);
    elsif clock_timestamp() < patience then
      perform pg_sleep(0.02);
    else
      begin
        perform pg_terminate_backend(pid, 1000) from unnest(older) as pid;
      exception when insufficient_privilege then -- a connection of another role
        perform pg_advisory_xact_lock(fence);
      end;
    end if;
  end loop;
end $$;

-- The signatures of 0.2.0.
create or replace function tenure.enter(
  p_name text, p_token bigint, p_limit_ms bigint, p_key text default null, p_traceparent text default ''
) returns table (done boolean, result text) language sql as $$
  select * from tenure.enter(p_name::varchar, p_token, p_limit_ms, p_key, p_traceparent)
$$;

create or replace function tenure.take_over(p_name text, p_token bigint) returns void language sql as $$
  select tenure.take_over(p_name::varchar, p_token)
$$;

-- Set a timeout for this transaction, unless a shorter one is already set.
-- The script of 0.2.0 replaces this function, so tenure.version tells the client whether that script has run last.
create or replace function tenure.at_most(p_setting text, p_limit_ms bigint) returns text language sql as $$
  select set_config('tenure.version', '2', true);
  select set_config(p_setting, least(nullif(now_ms, 0), greatest(p_limit_ms, 1), 2147483647)::text, true)
  from (select (extract(epoch from current_setting(p_setting)::interval) * 1000)::bigint as now_ms) as present
$$;

-- Store the result that later callers with this transaction's key receive. The row exists since tenure.enter.
-- An update would scan the index, and so make unrelated SERIALIZABLE transactions conflict.
create or replace function tenure.keep(p_result text) returns void language sql as $$
  insert into tenure.done (key, token) select key, 0 from current_setting('tenure.key') as key where key <> ''
    on conflict (key) do update set result = p_result
$$;

-- Queue a message that is delivered if and only if this transaction commits. Return its idempotency key.
create or replace function tenure.send(p_topic text, p_body json, p_lane text default null) returns text
language plpgsql as $$
declare
  number text := coalesce(nullif(current_setting('tenure.sent', true), ''), '0')::int + 1;
  message text := coalesce(nullif(current_setting('tenure.key', true), '') || '.' || number, gen_random_uuid()::text);
begin
  perform set_config('tenure.sent', number, true);
  insert into tenure.outbox (key, topic, body, headers, lane)
    values (message, p_topic, p_body,
            json_build_object('traceparent', coalesce(current_setting('tenure.traceparent', true), '')), p_lane);
  return message;
end $$;

-- Move a message from the outbox to tenure.undeliverable, so that the later messages of its lane can be sent.
create or replace function tenure.set_aside(p_key text) returns void language plpgsql as $$
begin
  with moved as (delete from tenure.outbox where key = p_key returning *)
  insert into tenure.undeliverable (id, key, topic, body, headers, lane, at, tried, error)
    select id, key, topic, body, headers, lane, at, tried, error from moved;
  if not found then
    raise no_data_found using message = format('tenure.outbox has no message with the key %L', p_key);
  end if;
end $$;

-- Move a message from tenure.undeliverable to the end of its lane. It keeps its key.
create or replace function tenure.resend(p_key text) returns void language plpgsql as $$
begin
  with moved as (
    delete from tenure.undeliverable where id = (select min(id) from tenure.undeliverable where key = p_key) returning *)
  insert into tenure.outbox (key, topic, body, headers, lane, at, tried, error)
    select key, topic, body, headers, lane, at, tried, error from moved;
  if not found then
    raise no_data_found using message = format('tenure.undeliverable has no message with the key %L', p_key);
  end if;
end $$;
