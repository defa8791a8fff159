"""The guarantees that the simulator checks, keyed by violation kind, and the severity of each.

A severity is also an exit status. ``SAFETY`` means that something forbidden happened. ``LIVENESS`` means that something
required did not happen. ``CODE`` means that the code raised an exception or stopped unexpectedly.
"""

from __future__ import annotations

# argparse uses 2 for usage errors
SAFETY = 1
LIVENESS = 3
CODE = 4

_CONSENSUS = {
    "election-safety": "each term has at most one leader, and a majority of the voters elected it",
    "double-vote": "a node votes at most once per term, and its term never decreases, even after data loss",
    "log-matching": "two logs that contain the same entry are identical up to that entry",
    "leader-completeness": "a leader has every committed entry",
    "leader-append-only": "a leader never removes or replaces an entry of its log",
    "false-acknowledgement": "a follower acknowledges only entries that are on its disk and match the leader's log",
    "went-back": "the term and the commit index of a running node never decrease",
    "snapshot-roster": "a snapshot holds the members that were committed at its last entry",
    "admitted-early": "a leader admits an empty node only while its latest list of members is committed",
    "level-too-early": "the feature level rises only when all members, including learners, support it",
    "state-machine-safety": "all nodes apply the same entry at each log index",
    "applied-order": "entries are applied once each, in order, and the state never moves backwards",
    "acked-lost": "an acknowledged write is never lost",
    "commit-without-quorum": "an entry is committed only after a majority of the voters has stored it durably",
    "sent-before-durable": "a message is sent only after the state that it depends on is durable",
    "stale-read": "a linearizable read reflects everything that was observed before it started",
    "digest": "nodes that have applied the same log have the same state and results",
    "restart": "a machine that is restored from a snapshot at any entry behaves like one that never stopped",
    "mismatch": "no node stops because a checksum in the log differs from its own",
    "incarnation": "a node's incarnation number increases with each restart",
}
_SEALED_ROWS = {
    "ledger": "a node's database holds exactly the rows that its state and its durable snapshot count on",
    "key-looks-new": "a stored key never looks new before its expiry, unless an operator has changed it",
    "stored-result": "repeats, lookups and listings give exactly the stored keys, with their results and expiries",
    "damaged-serves": "a node that has found damage applies and answers nothing until it has healed",
    "false-damage": "a node reports damage only if a fault has damaged its database",
}
DIRECTORIES = {
    "copy-takes-part": "an older copy of a disk that has met a witness neither votes nor counts until it is admitted",
    "intact-condemned": "a disk that holds everything that its node has acknowledged is never marked or rejected",
}
_AGENTS = {
    "two-holders": "two agents never rely on holding the same lease at the same time",
    "grant-undone": "an abandoned try never undoes a grant that its agent has received",
    "told-what-is-lost": "a sidecar never confirms a lease that it knows the agent has lost",
    "granted-twice": "a request for a lease is granted at most once, even if it is resent",
    "expired-early": "a session never expires while its agent may still rely on it",
    "token": "the fencing tokens of a lease always increase",
    "granted-to-dead": "a lease is never granted to a waiter that has given up or whose session is ending",
    "stale-fence": "a fencing token is rejected once its lease is released, lost or killed",
    "completed-twice": "an idempotency key is completed at most once and has one result",
    "begun-twice": "an idempotency key has at most one active attempt",
    "late-completion": "only the active attempt can complete a record",
    "late-outcome": "a late outcome never replaces an earlier report or an operator's resolution",
    "applied-twice": "a request takes effect at most once, even if it is repeated",
    "applied-late": "a request never takes effect after its deadline",
    "definite-but-happened": "a request that is reported as definitely failed never takes effect",
    "changed-after-final": "once any try of a request has a final answer, no other try changes anything",
    "wrong-answer": "a caller receives the result that the log produced for its own request",
    "answered-twice": "a caller receives only one response",
    "no-order": "the operations on each lease or key are linearizable",
    "cluster-time": "cluster time never runs ahead of real time",
    "revision": "event and job revisions have no gaps",
}
_ELECTIONS = {
    "checkpoint-read": "a successor reads the last acknowledged checkpoint or a later one",
    "checkpoint-stale": "a replaced or killed leader never writes a checkpoint",
    "checkpoint-order": "a delayed checkpoint never overwrites a later one, and only a later one supersedes it",
    "checkpoint-lost": "only retiring an election deletes its checkpoint",
    "checkpoint-limit": "a checkpoint is rejected for its size exactly if it would grow the total beyond a limit",
    "lease-forced": "a leader keeps its lease until its function or its session ends, unless an operator takes it",
    "lone-leader-moved": "the balance never moves a lone leader or a member of a small family",
    "pinned-moved": "the balance never moves an election that a transfer or a priority has placed",
    "needless-move": "the balance moves a few settled terms at a time, to a settled replica that leads far fewer",
    "wrong-heir": "a family's vacancy goes to the standby of the highest priority that leads the fewest",
    "wrong-term-end": "a term that its client reports as expired is recorded as expired",
    "lease-taken": "running code keeps its lease until a TTL after a missed heartbeat, or a transfer's deadline",
    "late-leader": "a leader function never starts with a grant that has passed on",
    "leads-twice": "a replica gets no new grant while its leader function still runs",
    "led-while-paused": "a paused election grants nothing",
    "wrong-transfer": "a transfer reaches its target, and reports truly whether the old leader had stopped",
    "false-alarm": "a healthy leader is not stopped, and nothing needs attention without a sign of sickness",
}
_JOBS = {
    "due-lost": "every due time becomes an occurrence or is counted as missed",
    "due-doubled": "a due time becomes at most one occurrence",
    "due-invented": "a schedule creates occurrences only for its due times",
    "fired-early": "a clock that disagrees with the majority never fires a job early",
    "silenced": "a wrong clock never delays the start of a new schedule",
    "created-twice": "a job or occurrence is created only once",
    "outcome-changed": "an occurrence's outcome is final, unless an operator resolves or retries it",
    "accepted-dropped": "a trigger, backfill, one-shot or retry runs, is held, or ends by an explicit decision",
    "payload-changed": "every attempt at a triggered occurrence receives the trigger's payload",
    "ran-after-end": "a skipped, missed or cancelled occurrence never runs unless it is retried",
    "ended-while-running": "an occurrence never ends while its run is active",
    "overlap": "a job never exceeds its limit on concurrent runs",
    "two-runs": "two agents never run a job at the same time unless it allows overlap",
    "run-token": "the fencing tokens of runs always increase",
    "attempts": "attempts are numbered in sequence, follow the retry policy, and are not used up by a stopping worker",
    "run-lost": "a healthy, connected agent never loses its run",
    "lost-run-started": "no handler starts for a run that has timed out or whose session has ended",
    "valid-too-long": "`run.valid` is false once the run has timed out or its session has ended",
    "late-start": "no run starts after its starting deadline",
    "early-start": "a deferred occurrence never starts before its delay has passed",
    "shadow-run": "a job in shadow mode is never assigned to a worker",
    "wrong-worker": "a run goes to a worker that serves the job, matches its selector and has a free slot",
    "sick-worker": "while a healthy worker exists, a failing one backs off, and retries move away from it",
    "sick-worker-held": "a backoff holds only failed handlers, and soon only last retries without evidence",
    "sick-worker-named": "the overview names each worker that is stuck, keeps dying or is to blame, and no other",
    "checkpoint": "the next attempt receives the latest checkpoint",
    "run-of-the-dead": "a run ends when its session ends",
    "rotation": "tenants start runs in round-robin order",
    "job-rotation": "no job starts two runs while a job of equal priority, or its budget, waits for the same slot",
    "hand-over": "a stopping worker can hand over any run that is neither interrupted nor at-most-once",
    "share": "no tenant exceeds its quota",
    "anothers-switch": "a switch affects only occurrences within its scope",
    "shared-limit": "runs and requests never exceed a shared limit",
    "held-limit": "nothing that needs a shared limit starts while that limit is on hold",
    "limit-order": "a shared limit grants a tenant's requests by priority, then in order of arrival",
    "doubt-ignored": "an occurrence with an effect in doubt is held until it is safe to continue",
    "doubt-stuck": "an occurrence continues once its last effect in doubt is resolved",
    "progress-lost": "steps and completed effects are kept while their occurrence can continue",
    "key-changed": "all attempts at an occurrence use the same keys, regardless of client version",
    "path-ignored": "only a client that follows paths continues an occurrence with a decorated effect",
    "over-budget": "a run's allowance never exceeds the remaining budget without approval",
    "reservation": "a budget's reserved amount equals the allowances that its runs hold",
    "spent": "a budget counts each reported cost once, and counts a lost run's allowance until it is settled",
    "unapproved": "a run that needs approval never starts without it",
    "start-rate": "the number of runs started in any second stays within the limit",
    "started-while-off": "no run starts while a switch blocks its job",
    "pending-while-off": "only accepted work stays queued under a pause or a drain, and nothing under a kill",
    "not-interrupted": "a kill switch interrupts all active runs in its scope",
    "acted-after-kill": "an agent stops working on a killed run within its staleness limit plus its grace period",
    "effect-twice": "the work for a due time is done at most once",
    "effect-after-end": "no effect starts after its run has ended",
    "step-twice": "a step whose call has returned is paid for again only after a restore or a reported loss",
    "ran-after-success": "a due time or a trigger that has succeeded never runs again",
    "effect-never": "work that is recorded as succeeded was done",
    "effect-partial": "work that is recorded as succeeded was done completely",
    "history": "the state machine's tables match the log and respect their retention limits",
}
_LIVENESS = {
    "no-takeover": "leadership moves to a healthy replica within a minute, where that is safe",
    "sickness-unreported": "the cluster names the election, the sick replica and the cause within a minute",
    "uneven": "after the faults, every election has a leader, and the shares of each family become even",
    "restless": "once the shares are even, no election moves",
    "slow-is-dead": "with syncs of up to 500 ms on all voters, no session ends and no leader changes",
    "slow-read": "with syncs of up to 500 ms on all voters, every node serves linearizable reads",
    "slow-leader": "a leader whose disk alone is slow or hangs is replaced within seconds",
    "no-convergence": "the cluster accepts a new command within seconds after all faults end",
    "unready": "a voter that has applied everything becomes ready",
    "not-served": "a majority of upgraded nodes serves old data within seconds, without the other voters",
    "not-healed": "every node catches up and votes again if a majority of the disks is intact",
    "leak": "agents that have exited leave nothing behind, and every request gets a response",
    "storm": "duplicate proposals do not outnumber the requests that are applied",
    "stalled": "all due times are settled after all faults end",
    "stuck": "every occurrence eventually ends once nothing more is due",
}
_CODE = {
    "code-crash": "the code raises no unhandled exception",
    "stopped": "a node stops itself only because of an injected fault",
}

GUARANTEES: dict[str, str] = _CONSENSUS | _SEALED_ROWS | DIRECTORIES | _AGENTS | _ELECTIONS | _JOBS | _LIVENESS | _CODE


def severity(kind: str) -> int:
    return LIVENESS if kind in _LIVENESS else CODE if kind in _CODE else SAFETY
