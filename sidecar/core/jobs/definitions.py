"""Job definitions that come from the code of agents.

Rules
  * A job's definitions are ordered by when the cluster first saw them. Sending a known definition again does not make
    it newer.
  * The newest definition of any live session is the active one. Restarting an old replica therefore changes nothing.
    After a rollback of the code, the old definition becomes active when the last session with the new one ends.
  * A new definition updates only the fields that differ from the previous definition. Changes made outside of the code
    are kept, unless the definition has ``replaces`` set.
  * An older definition can become active again. It then does not overwrite fields that were edited outside of the code
    after the cluster first saw that definition. So an operator's change or rollback survives while old and new replicas
    restart in any order. A field stops counting as edited when a new definition changes it.
  * After an operator deletes a job, the definitions known so far cannot create it again (tombstones.py).
  * A definition never changes a protected job. It becomes active without an effect, so it does not take effect later
    when the protection is removed.
  * A job that was not created by code stays unchanged until the code changes.
  * A definition from an older release is still recognized, although an option that it omits now has another default.
    A default that follows another option does not overwrite an edited value.
  * A definition stays pending while its job has past due times that the leader has not processed, or while there is no
    capacity for the definition.

Terms
  * A definition's ``number`` is its position in that order, and ``counts`` marks the active one.
  * A *definer* records which definition one live session has sent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.sessions import Sessions
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs import kept_caps, protection
from sidecar.core.jobs.commands import ApplyJobs, DefineJob, DeleteJob, JobDefinition, older_forms
from sidecar.core.jobs.jobs import BY_CODE, Job, Jobs, size_of
from sidecar.core.jobs.specification import HOUR_MS, JobSpec, Retry
from sidecar.core.jobs.specification_checks import specification_problem
from sidecar.core.jobs.tombstones import Tombstones
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import EndedSession, Handlers, Part
from sidecar.core.kernel.results import AppliedJob, JobChange, JobsApplied, Rejected
from sidecar.core.kernel.snapshot import Saved, Table

# How many unused definitions each job keeps. If an old replica restarts and sends one of them, the cluster recognizes
# it as old, so it does not replace a newer definition.
REMEMBERED_MAX = 5


class Definition(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    tenant: str
    name: str
    number: int  # counts the job's definitions in the order in which the cluster first saw them
    spec: JobSpec
    # True for the active definition, which is the last one that was applied to the job.
    counts: bool = False
    # The fields, such as "retry.attempts_max", that were edited outside of the code after the cluster first saw this
    # definition. Sorted.
    edited: Annotated[tuple[str, ...], Since(Feature.TOMBSTONES)] = ()
    chose_old_deadline: Annotated[bool, Since(Feature.CATCH_UP_DEADLINES)] = False  # as in JobRevision
    chose_old_window: Annotated[bool, Since(Feature.TRUE_TIMES)] = False


class SessionDefinition(msgspec.Struct, frozen=True, kw_only=True, array_like=True):
    """A row that records which definition of a job one session has sent."""

    session: str
    tenant: str
    name: str
    number: int
    agent: str
    replaces: bool = False
    identity: Annotated[str, Since(Feature.AUTHORS)] = ""
    emptied: Annotated[tuple[str, ...], Since(Feature.KEPT_CAPS)] = ()  # as in JobDefinition


DEFINITIONS = Table(17, list[Definition], since=Feature.CODE_DEFINITIONS)
DEFINERS = Table(18, list[SessionDefinition], since=Feature.CODE_DEFINITIONS)


class Definitions(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._jobs = context.part(Jobs)
        self._tombstones = context.part(Tombstones)
        self._bytes = context.part(Tenants).usage["job_bytes"]
        # For each job: its definitions in order of number, and the sessions that define it.
        self._known: dict[Key, dict[int, Definition]] = {}
        self._definers: dict[Key, dict[str, SessionDefinition]] = {}
        # Derived: the jobs that each session defines, and the jobs whose newest definition is pending.
        self._of_session: dict[str, dict[Key, None]] = {}
        self._waiting: dict[Key, None] = {}
        for row in context.stored.rows(DEFINITIONS):
            self._known.setdefault((row.tenant, row.name), {})[row.number] = row
            self._bytes.add(row.tenant, size_of(row.spec))
        for definer in context.stored.rows(DEFINERS):
            self._add(definer)
        for key in self._definers:
            self._update_pending(key)

    def handlers(self) -> Handlers:
        return {DefineJob: self.define}

    def collect_state(self) -> Saved:
        return {
            DEFINITIONS: [row for rows in self._known.values() for row in rows.values()],
            DEFINERS: [row for rows in self._definers.values() for row in rows.values()],
        }

    # ---- commands ------------------------------------------------------------------------------------------------

    def define(self, command: DefineJob) -> JobsApplied | Rejected:
        """Register a session's definition, and apply the newest one among all live sessions, which may be another."""
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        if command.spec.protected:
            return protection.reject_option(command.name, "protected")
        key = (command.tenant, command.name)
        spec = self.wanted_spec(command)
        if key not in self._jobs.table:
            refusal = self._tombstones.reject_if_blocked(key, spec)
            if refusal is not None:
                return refusal

        received = self._find(key, spec) or self._new_definition(key, spec, command)
        definer = SessionDefinition(
            session=session.session,
            tenant=command.tenant,
            name=command.name,
            number=received.number,
            agent=session.agent or session.session,
            replaces=command.replaces,
            identity=command.identity,
            emptied=command.emptied,
        )
        return self._register(key, definer, received)

    def wanted_spec(self, command: DefineJob) -> JobSpec:
        """Return the command's specification, with older defaults if the cluster knows it in that form."""
        spec = command.spec
        forms = (old for old in older_forms(command, spec) if old != spec)
        return next((old for old in forms if self._keeps_old_form((command.tenant, command.name), old, spec)), spec)

    def _keeps_old_form(self, key: Key, old: JobSpec, spec: JobSpec) -> bool:
        known = self._find(key, old)
        # If both forms are known, the code has had the newer value, and must not lose it by omitting it.
        if self._find(key, spec) and not (known and known.counts):
            return False
        if known:
            return not old.differs_in(spec, deadline=known.chose_old_deadline, window=known.chose_old_window)
        job = self._jobs.table.get(key)
        is_stored = job and self._jobs.keeps_old_form(
            key, replace(old, protected=job.spec.protected, enabled=job.spec.enabled), spec
        )
        return bool(is_stored or self._tombstones.number_of(key, old))

    def _find(self, key: Key, spec: JobSpec) -> Definition | None:
        return next((row for row in self._known.get(key, {}).values() if row.spec == spec), None)

    def _active(self, key: Key) -> Definition | None:
        return next((row for row in self._known.get(key, {}).values() if row.counts), None)

    def _register(self, key: Key, definer: SessionDefinition, received: Definition) -> JobsApplied | Rejected:
        """Apply the newest definition among ``received`` and those of the other sessions, then store ``received``."""
        known = self._known.get(key, {})
        others = [row for row in self._definers.get(key, {}).values() if row.session != definer.session]
        newest = max([*others, definer], key=_rank)
        winning = received if newest.number == received.number else known[newest.number]
        applied = self._apply_definition(key, newest, winning)
        if isinstance(applied, Rejected):
            return applied

        # Store the definition only now, so that a rejection changes nothing.
        if received.number not in known:
            self._known.setdefault(key, {})[received.number] = received
            self._bytes.add(received.tenant, size_of(received.spec))
        self._add(definer)
        self._activate(key, newest.number)
        return applied

    def _new_definition(self, key: Key, spec: JobSpec, command: DefineJob) -> Definition:
        """Return a numbered row for a definition that is not stored yet.

        If the job's tombstone lists the definition, the definition gets its old number back.
        """
        old_number = self._tombstones.number_of(key, spec)
        edited = []
        # The job was deleted, and an apply or a rollback has set its specification since. Mark the fields that differ
        # as edited, so that this old definition does not overwrite them.
        if old_number and not self._is_from_code(key):
            edited = sorted(_changed_fields(spec, self._jobs.table[key].spec))
        elif active := self._active(key):
            edited = _list_spared_edits(command, active.spec, self._jobs.table[key].spec, spec)
        states_deadline = not command.omits_deadline and self._context.has(Feature.CATCH_UP_DEADLINES)
        states_window = not command.omits_window and self._context.has(Feature.TRUE_TIMES)
        return Definition(
            tenant=key[0],
            name=key[1],
            number=old_number or self._next_number(key),
            spec=spec,
            edited=tuple(edited),
            chose_old_deadline=states_deadline and spec.has_old_deadline,
            chose_old_window=states_window and spec.has_old_window,
        )

    def _next_number(self, key: Key) -> int:
        last_deleted = self._tombstones.last_number(key)
        last_known = max(self._known.get(key, {}), default=0)
        return max(last_deleted, last_known) + 1

    def _apply_definition(self, key: Key, newest: SessionDefinition, definition: Definition) -> JobsApplied | Rejected:
        """Update the job with the fields that the newest definition has changed."""
        job = self._jobs.table.get(key)
        spec = definition.spec
        if job is not None:
            spec = self._updated_spec(job, definition, replaces=newest.replaces)
            if self._context.has(Feature.KEPT_CAPS):
                active = self._active(key)
                spec = kept_caps.keep(job.spec, job.cap_setters, spec, newest.emptied, active.spec if active else None)
            if spec == job.spec or job.spec.protected:
                same = AppliedJob(*key, JobChange.UNCHANGED, job.revision)
                return JobsApplied(jobs=(same,), revision=self._context.revision)

        wanted = JobDefinition(tenant=key[0], name=key[1], spec=spec, emptied=kept_caps.FIELDS)
        applied = self._jobs.apply(ApplyJobs(jobs=(wanted,), actor=newest.agent, reason=BY_CODE), newest.identity)
        if job is None or isinstance(applied, Rejected):
            return applied

        is_new_definition = definition.number not in self._known.get(key, {})
        if is_new_definition:
            # The fields that new code has changed no longer count as edited.
            overwritten = _changed_fields(job.spec, spec.resolve_enabled(job.spec))
            self._set_edited(key, lambda row: (each for each in row.edited if each not in overwritten))
        return applied

    def _updated_spec(self, job: Job, definition: Definition, *, replaces: bool) -> JobSpec:
        """Return the specification that an existing job gets from a definition."""
        key = (job.tenant, job.name)
        spec = definition.spec
        is_already_active = definition.counts
        has_relative_time = spec.schedule.after_ms >= 0
        if is_already_active and has_relative_time:
            # A time such as "in 90 seconds" became an absolute time when this definition was first applied. Keep that
            # absolute time, so that the 90 seconds do not start again.
            spec = replace(spec, schedule=job.spec.schedule)
        if replaces:
            return spec
        # Only the fields in which the definition differs from ``base`` change, so edits of other fields survive.
        active = self._active(key)
        if active is not None:
            base = active.spec
        elif self._is_from_code(key):
            base = job.spec
        else:
            base = spec  # A job that code did not create stays unchanged until the code changes.
        return _merge(base, job.spec, spec, definition.edited)

    def _is_from_code(self, key: Key) -> bool:
        """Return whether an agent's code made the job's current revision."""
        return self._jobs.revisions[key][-1].reason == BY_CODE

    # ---- decisions of operators ----------------------------------------------------------------------------------

    def on_edited(self, job: Job, spec: JobSpec) -> None:
        """Mark the fields that an apply or a rollback changes as edited, so no known definition overwrites them."""
        key = (job.tenant, job.name)
        if key in self._known and self._context.has(Feature.TOMBSTONES):
            changed = _changed_fields(job.spec, spec)
            self._set_edited(key, lambda row: (*row.edited, *changed))

    def _set_edited(self, key: Key, fields_of: Callable[[Definition], Iterable[str]]) -> None:
        """Set the edited fields of each of the job's definitions to ``fields_of(definition)``."""
        known = self._known.get(key, {})
        for number, row in known.items():
            known[number] = replace(row, edited=tuple(sorted(dict.fromkeys(fields_of(row)))))

    def can_block(self, key: Key) -> bool:
        """Return whether code has defined the job, so that ``block`` has definitions for a tombstone."""
        return key in self._known or self._is_from_code(key) or self._tombstones.get(key) is not None

    def block(self, command: DeleteJob) -> bool:
        """Leave a tombstone for a job that is about to be deleted. Return False if no code has defined the job."""
        key = (command.tenant, command.name)
        specs = {number: row.spec for number, row in self._known.get(key, {}).items()}
        # A job that code defined before CODE_DEFINITIONS has no stored definition, so block its current specification.
        if not specs and self._is_from_code(key):
            specs = {self._next_number(key): self._jobs.table[key].spec}
        return self._tombstones.add(command, specs)

    # ---- cleanup -------------------------------------------------------------------------------------------------

    def end_session(self, ended: EndedSession) -> None:
        for key in self._of_session.pop(ended.session, {}):
            unindex(self._definers, key, ended.session)
            self._update_pending(key)
            self._trim(key)

    def after_request(self) -> None:
        """Retry the pending definitions. Any request may unblock them."""
        if not self._waiting:
            return
        for key in sorted(self._waiting):
            # An earlier iteration of this loop deleted this job to free capacity for another job.
            if key not in self._waiting:
                continue
            newest = self._newest(key)
            applied = self._apply_definition(key, newest, self._known[key][newest.number])
            if not isinstance(applied, Rejected):
                self._activate(key, newest.number)

    def job_gone(self, key: Key, *, keep_tombstone: bool) -> None:
        """Drop the definitions of a deleted job. Without a tombstone, any definition creates the job again."""
        if not keep_tombstone:
            self._tombstones.remove(key)
        for row in self._known.pop(key, {}).values():
            self._bytes.add(row.tenant, -size_of(row.spec))
        for session in self._definers.pop(key, {}):
            del self._of_session[session][key]
        self._waiting.pop(key, None)

    # ---- reads ---------------------------------------------------------------------------------------------------

    def has_seen(self, command: DefineJob) -> bool:
        """Return whether the cluster knows this definition, even if it is not active or its job was deleted."""
        key = (command.tenant, command.name)
        spec = self.wanted_spec(command)
        return bool(self._find(key, spec) or self._tombstones.number_of(key, spec))

    def of(self, key: Key) -> tuple[bool, int]:
        """Return whether code has ever defined the job, and how many live sessions define it."""
        return key in self._known, len(self._definers.get(key, ()))

    # ---- the tables ----------------------------------------------------------------------------------------------

    def _newest(self, key: Key) -> SessionDefinition:
        return max(self._definers[key].values(), key=_rank)

    def _update_pending(self, key: Key) -> None:
        """Mark the job as pending if its newest definition is not active yet, and unmark it otherwise."""
        is_pending = False
        if key in self._definers:
            newest = self._known[key][self._newest(key).number]
            is_pending = not newest.counts  # ``counts`` marks the active definition.
        if is_pending:
            self._waiting[key] = None
        else:
            self._waiting.pop(key, None)

    def _add(self, definer: SessionDefinition) -> None:
        key = (definer.tenant, definer.name)
        self._definers.setdefault(key, {})[definer.session] = definer
        self._of_session.setdefault(definer.session, {})[key] = None

    def _activate(self, key: Key, number: int) -> None:
        """Make the definition with this number the job's only active one."""
        self._known[key] = {each: replace(row, counts=each == number) for each, row in self._known[key].items()}
        self._waiting.pop(key, None)
        self._trim(key)

    def _trim(self, key: Key) -> None:
        """Drop the job's oldest unused definitions beyond ``REMEMBERED_MAX``."""
        known = self._known.get(key, {})
        used = {row.number: None for row in self._definers.get(key, {}).values()}
        unused = [row for row in known.values() if row.number not in used and not row.counts]
        surplus = max(0, len(unused) - REMEMBERED_MAX)
        for row in unused[:surplus]:
            del known[row.number]
            self._bytes.add(row.tenant, -size_of(row.spec))


def _rank(row: SessionDefinition) -> tuple[int, bool, str]:
    """Return the sort key that decides which session's definition applies; the highest key wins.

    If two sessions have the same definition, the one that has ``replaces`` set wins.
    """
    return row.number, row.replaces, row.session


def _list_spared_edits(command: DefineJob, before: JobSpec, present: JobSpec, new: JobSpec) -> list[str]:
    """Return the edited fields of the ``present`` job that only a default moves, as the code goes to ``new``."""
    spared = []
    if command.omits_window and before.catch_up_window_ms not in (present.catch_up_window_ms, new.catch_up_window_ms):
        spared.append("catch_up_window_ms")
    before_ms = before.starting_deadline_ms
    default_moves = before_ms in (HOUR_MS, before.default_deadline_ms) and before_ms != new.starting_deadline_ms
    is_chosen = present.starting_deadline_ms not in (before_ms, present.default_deadline_ms)
    if command.omits_deadline and default_moves and (is_chosen or spared):
        spared.append("starting_deadline_ms")
    longest_ms = present.retry.max_ms
    is_edited = before.retry.max_ms not in (longest_ms, new.retry.max_ms)
    if command.omits_retry_max and is_edited and longest_ms >= new.retry.initial_ms:
        spared.append("retry.max_ms")
    return sorted(spared)


S = TypeVar("S", bound=msgspec.Struct)


def _merge(base: JobSpec, present: JobSpec, new: JobSpec, edited: tuple[str, ...]) -> JobSpec:
    """Return ``present``, updated with the fields in which ``new`` differs from ``base``.

    The ``edited`` fields keep their present values. If the merged specification is invalid, return ``present`` if it
    has such edits, and otherwise ``new``.
    """
    merged = _with_changes(base, present, new, edited)
    if not specification_problem(merged):
        return merged
    return present if edited else new


def _with_changes(base: S, present: S, new: S, edited: tuple[str, ...], prefix: str = "") -> S:
    """Return ``present`` with the changes from ``base`` to ``new``, except those of the ``edited`` fields.

    ``prefix`` is the path of a nested struct as ``edited`` spells it, such as "retry.".
    """
    changes: dict[str, Any] = {}
    for name in base.__struct_fields__:
        was = getattr(base, name)
        wanted = getattr(new, name)
        if was == wanted or prefix + name in edited:
            continue
        if isinstance(wanted, Retry):  # the only struct that is merged field by field
            changes[name] = _with_changes(was, getattr(present, name), wanted, edited, f"{name}.")
        else:
            changes[name] = wanted
    return replace(present, **changes)


def _changed_fields(before: S, after: S, prefix: str = "") -> list[str]:
    """Return the names of the fields that differ, in the form that ``Definition.edited`` uses."""
    names: list[str] = []
    for name in before.__struct_fields__:
        was = getattr(before, name)
        now = getattr(after, name)
        if was == now:
            continue
        if isinstance(now, Retry):
            names += _changed_fields(was, now, f"{name}.")
        else:
            names.append(prefix + name)
    return names
