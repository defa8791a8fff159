"""Decides which recorded loop of its identity (identity.py) a loop continues. None may get another customer's turns.

Rules
  * Loops with one identity are numbered. A loop that fails frees its number, so trying it again replays it.
  * A loop continues a recorded one whose prompt has the same input (prompts.py), and prefers equal dependencies.
  * It never continues one for other times than the current ones (times.py), unless a person has confirmed that.
  * A loop with other input continues only the sole loop of its caller, and only while that is unfinished.
  * Any other loop is new, and *replaces* a recorded one. decisions.py keeps it from repeating its effects. If a
    person settles such a hold as the same work, the replacement is withdrawn, and the recorded loop continues.

A *seat* is one of these numbers, with what is recorded about its loop. It is *free* unless a loop has taken it or it
was withdrawn. A free seat is *unclaimed* if no prompt of this attempt has been matched to its prompt. A loop is *sole*
if its identity has one seat, and its caller has run no other loop.
"""

from __future__ import annotations

import dataclasses
import functools
import threading
from collections.abc import Callable
from concurrent.futures import Future

from tenure._base import errors
from tenure._base.runtime.drivers import Driver
from tenure._durable.calls import Call, call_id
from tenure._durable.inputs import Inputs
from tenure._durable.state import RunState
from tenure._durable.steps import MISSING, Step
from tenure._inspection.identity.arguments import digest
from tenure._models.loops.dependencies import Dependencies
from tenure._models.loops.prompts import Prompt, PromptDigests
from tenure._models.loops.times import PromptTimes, list_moments, may_replay, read_times

LOAD_POLL_S = 1.0


@dataclasses.dataclass
class Seat:
    """One number among the loops of an identity. Steps store its prompt, its input, its times and its end."""

    number: int
    prompt: str  # as in the loop's key
    digests: PromptDigests = dataclasses.field(default_factory=PromptDigests)
    # Those of the whole prompt and of its built part. Empty if its input has none, and before release 0.10.0.
    times: list[PromptTimes] = dataclasses.field(default_factory=list)
    token: int = 0  # the run that stored the digests, if any has
    replaces: int | None = None
    is_taken: bool = False
    is_finished: bool = False
    is_withdrawn: bool = False
    inputs: str = ""  # the digests of its loop's dependencies
    failed: Dependencies | None = None  # those of a loop that has failed here in this attempt

    def list_other(self, inputs: Inputs | None) -> list[str]:
        """Return the dependencies that differ."""
        return [] if inputs is None else inputs.list_other(self.inputs)

    @property
    def has_stored_input(self) -> bool:
        return bool(self.token)

    def has_same_input(self, prompt: Prompt) -> bool:
        """Return whether a prompt differs from the recorded one only in times, or in the agent's constant text."""
        present = prompt.digest_parts()
        differs_only_in_times = bool(present.whole) and present.whole == self.digests.whole
        if differs_only_in_times:
            return True
        if prompt.is_agent_new:  # The agent was built inside the run, so its constant text is input too.
            return False
        return present.built == self.digests.built

    def has_same_times(self, prompt: Prompt, times: list[PromptTimes]) -> bool:
        """Return whether each time in a prompt's input is the recorded one, or was the current time in both."""
        if not self.times or may_replay(self.times[0], times[0]):
            return True
        return not prompt.is_agent_new and may_replay(self.times[1], times[1])

    def has_changed(self, prompt: Prompt) -> bool:
        """Return whether a loop that continues here has another date or other input than was recorded."""
        if self.has_stored_input and prompt.digest_parts().dates != self.digests.dates:
            return True
        return self.has_other_input(prompt)

    def has_other_input(self, prompt: Prompt) -> bool:
        return prompt.digest_for_key() != self.prompt and not self.has_same_input(prompt)


class Numbering:
    """The loops of one identity in one attempt."""

    def __init__(self, identity: str, agent: str) -> None:
        self._identity = identity
        self._agent = agent
        self._lock = threading.Lock()
        self._seats: list[Seat] = []
        self._loaded: Future[None] | None = None
        # For each prompt of this attempt, the recorded prompt that it stands for.
        self._prompts: dict[str, str] = {}
        self._waiting: set[str] = set()  # the prompts that have waited for a better claim
        self.has_turns = False

    def key_of(self, seat: Seat) -> str:
        return digest([self._identity, seat.number, seat.prompt])[:32]

    async def take(
        self, run: RunState, driver: Driver, prompt: Prompt | None, inputs: Inputs | None, *, is_alone: bool
    ) -> Seat:
        """Return the recorded seat that a starting loop continues, or store and return a new seat.

        ``prompt`` is None for a loop with a key. ``is_alone`` is False if the caller has run loops of other identities.
        """
        await self._load(run, driver)
        own_digest = "" if prompt is None else prompt.digest_for_key()
        prompt = prompt or Prompt()
        attempt_age_s = run.session.clock() - run.active.received_at
        times = [read_times(list_moments(each), attempt_age_s) for each in (prompt.text, prompt.built)]

        def fits_times(seat: Seat) -> bool:
            return seat.has_same_times(prompt, times) or self.is_confirmed(seat)

        is_unmatched = own_digest not in self._prompts
        if is_unmatched:
            find = functools.partial(self._find_continued, own_digest, prompt, is_alone, fits_times)
            await self._match(run, driver, own_digest, find)

        # Take a free seat that has the matched prompt, or add one.
        dates = prompt.digest_dates()
        with self._lock:
            matched_prompt = self._prompts[own_digest]
            free = [each for each in self._list_free() if each.prompt == matched_prompt and fits_times(each)]
            same = next((each for each in free if not each.list_other(inputs)), None)
            free = free if same is None else [each for each in free if each.inputs == same.inputs]
            with_same_dates = [each for each in free if each.digests.dates == dates]
            candidates = with_same_dates or free
            seat = candidates[0] if candidates else self._add(matched_prompt)
            seat.is_taken = True
        try:
            if not candidates:
                if inputs is not None and any(each is not None for each in inputs.copy.values()):
                    seat.inputs = inputs.digests
                await self._save(run, driver, seat, prompt, times)
        except BaseException:
            seat.is_taken = False
            raise
        if seat.replaces is not None:
            run.facts.replaced_loops[seat.token] = self._agent
        return seat

    async def finish(self, run: RunState, driver: Driver, seat: Seat) -> None:
        """Record that the handler gets the loop's result."""
        # The stored end keeps a later attempt from continuing this loop with other input. Only a sole loop could be
        # continued in that way, and a sole loop always has number 0.
        needs_stored_end = seat.number == 0 and seat.has_stored_input
        if needs_stored_end and not seat.is_finished:
            await self._fact(run, seat, "end", value=True).run(driver)
        seat.is_finished = True

    def is_confirmed(self, seat: Seat) -> bool:
        """Return whether a person has confirmed that a loop with another prompt is the same work as this seat's."""
        return any(each.is_withdrawn and each.replaces == seat.number for each in list(self._seats))

    async def has_seats(self, run: RunState, driver: Driver) -> bool:
        await self._load(run, driver)
        return bool(self._seats)

    def find_failed(self, dependencies: Dependencies) -> Dependencies | None:
        """Return the dependencies of the failed loop that a starting one tries again, if any."""
        failed = (each.failed for each in self._list_free() if each.failed is not None)
        return next(filter(dependencies.is_retry_of, failed), None)

    async def list_free(self, run: RunState, driver: Driver) -> list[Seat]:
        await self._load(run, driver)
        return self._list_free()

    def _list_free(self) -> list[Seat]:
        return [each for each in list(self._seats) if not (each.is_taken or each.is_withdrawn)]

    def _add(self, prompt: str) -> Seat:
        """Append a new seat. It replaces one for other times, or else an unclaimed one, that no other loop replaces."""
        replaced = {each.replaces for each in self._seats if each.is_taken}
        for_other_times = [each for each in self._list_free() if each.prompt == prompt]
        left = (each.number for each in for_other_times + self._list_unclaimed() if each.number not in replaced)
        seat = Seat(len(self._seats), prompt, replaces=next(left, None))
        self._seats.append(seat)
        return seat

    # ---- changed prompts -----------------------------------------------------------------------------------------

    async def _match(self, run: RunState, driver: Driver, own_digest: str, find: Callable[[], Seat | None]) -> None:
        """Map this attempt's prompt, in ``_prompts``, to the recorded prompt whose loops it continues, or to itself."""
        is_claimed_by_other_prompt = own_digest in self._prompts.values()
        if is_claimed_by_other_prompt:
            message = f"two loops of agent {self._agent!r} differ only in their system prompts, so one may have the"
            raise run.reject(errors.InvalidArgument(f"{message} other's turns. Pass key= to the adapter"))
        if find():
            # The match is not exact. Wait briefly, in case a concurrent loop starts with exactly the recorded prompt.
            self._waiting.add(own_digest)
            short_quiet_s, _ = run.connection.replay_quiet_s
            await driver.wait(Future(), short_quiet_s)  # a sleep, since the future never ends
        with self._lock:
            continued = find()
            self._prompts.setdefault(own_digest, own_digest if continued is None else continued.prompt)

    def _list_unclaimed(self) -> list[Seat]:
        """Return the free seats whose prompt no prompt of this attempt stands for."""
        claimed = set(self._prompts.values())
        return [each for each in self._list_free() if each.prompt not in claimed]

    def _find_continued(
        self, own_digest: str, prompt: Prompt, is_alone: bool, fits_times: Callable[[Seat], bool]
    ) -> Seat | None:
        """Return the seat that a starting loop continues although it was recorded with another prompt, or None."""
        unclaimed = self._list_unclaimed()
        has_exact_match = any(each.prompt == own_digest for each in unclaimed)
        unclaimed = list(filter(fits_times, unclaimed))
        if not unclaimed or has_exact_match:
            return None

        other_prompts = {*self._prompts, *self._waiting} - {own_digest}
        is_only_prompt = not other_prompts
        if same_input := _find_same_input(prompt, unclaimed, is_only_prompt=is_only_prompt):
            return same_input

        # A person has confirmed that it is the same work.
        if confirmed := self._find_confirmed(own_digest, unclaimed):
            return confirmed

        # The input differs, but there is no other loop that this one could be.
        is_only_loop = is_alone and is_only_prompt and len(self._seats) == 1
        if is_only_loop and not unclaimed[0].is_finished:
            return unclaimed[0]
        return None

    def _find_confirmed(self, own_digest: str, unclaimed: list[Seat]) -> Seat | None:
        """Return a recorded loop whose replacement was withdrawn. Prefer a replacement with this prompt."""
        withdrawn = [each for each in self._seats if each.is_withdrawn]
        for replacement in sorted(withdrawn, key=lambda each: each.prompt != own_digest):
            for seat in unclaimed:
                if seat.number == replacement.replaces:
                    return seat
        return None

    # ---- storage -------------------------------------------------------------------------------------------------

    async def _save(self, run: RunState, driver: Driver, seat: Seat, prompt: Prompt, times: list[PromptTimes]) -> None:
        """Store a new seat: first its input and its times, if needed, and then the step that marks its start."""
        digests = prompt.digest_parts()
        # Most loops have a constant prompt. They store neither an input nor an end, which saves two commits.
        if prompt.has_input or digests.dates or seat.replaces is not None:
            seat.digests = digests
            seat.token = run.token
            await self._fact(run, seat, "input", [seat.token, seat.replaces, *digests]).run(driver)
        if times[0 if prompt.is_agent_new else 1]["moments"]:
            seat.times = times
            await self._fact(run, seat, "times", times).run(driver)
        if seat.inputs:  # An attempt that has crashed before the last step may have stored other ones.
            seat.inputs = await self._fact(run, seat, "dependencies", seat.inputs).run(driver)
        await self._step(run, self._start_key(run, seat.number), seat.prompt).run(driver)

    async def _load(self, run: RunState, driver: Driver) -> None:
        """Load the recorded seats into ``_seats``, unless another caller has done so."""
        # The first caller loads, and the others wait for it. If it fails, the next one takes over.
        while True:
            mine = Future[None]()
            with self._lock:
                other = self._loaded
                if other is None:
                    self._loaded = mine
                    break
            if other.done():
                return
            await driver.wait(other, LOAD_POLL_S)
        try:
            await run.replay.load(driver)
            # Seats are numbered without gaps, so the length of the list is the next number.
            while (seat := await self._load_seat(run, driver, len(self._seats))) is not None:
                self._seats.append(seat)
        except BaseException:
            self._loaded = None
            raise
        finally:
            mine.set_result(None)

    async def _load_seat(self, run: RunState, driver: Driver, number: int) -> Seat | None:
        """Rebuild the seat with this number from its stored steps. Return None if it was never recorded."""
        start = self._step(run, self._start_key(run, number))
        prompt = await start.load(driver)
        if prompt is MISSING:
            return None
        seat = Seat(number, prompt)
        if not prompt:  # A loop with a key stores an empty prompt, and nothing else.
            return seat
        inputs = await self._fact(run, seat, "dependencies").load(driver)
        seat.inputs = "" if inputs is MISSING else inputs
        stored = await self._fact(run, seat, "input").load(driver)
        if stored is not MISSING:
            seat.token, seat.replaces, *digests = stored
            seat.digests = PromptDigests(*digests)
            seat.is_withdrawn = seat.replaces is not None and run.facts.is_same_work_confirmed(seat.token)
            times = await self._fact(run, seat, "times").load(driver)
            seat.times = [] if times is MISSING else times
        if number == 0:  # Only a sole loop can continue with other input.
            seat.is_finished = await self._has_finished(run, driver, seat, start.saved_ms)
        return seat

    async def _has_finished(self, run: RunState, driver: Driver, seat: Seat, started_ms: int) -> bool:
        """Return whether an earlier attempt got past this loop."""
        if run.facts.has_effect_outside(call_id(self.key_of(seat)), started_ms):
            return True  # The handler has moved on, even if the loop has failed or has no record of its end.
        end = self._fact(run, seat, "end")
        await end.load(driver)
        return end.saved_ms > 0

    def _start_key(self, run: RunState, number: int) -> str:
        return run.key(f"loop-{self._identity}-{number}")

    def _fact(self, run: RunState, seat: Seat, name: str, value: object = None) -> Step:
        """Return the step that stores a seat's "input", its "times", its "dependencies" or its "end"."""
        # The key includes the prompt: after a crash before the seat is stored, another prompt can get its number.
        return self._step(run, f"{self._start_key(run, seat.number)}-{name}-{seat.prompt[:8]}", value)

    def _step(self, run: RunState, key: str, value: object = None) -> Step:
        """Return a step that only stores ``value``, and that is not shown among the run's calls."""
        step = Step(run, Call(key, self._agent, "start"), functools.partial(lambda: value))
        step.kind = None
        return step


def _find_same_input(prompt: Prompt, seats: list[Seat], *, is_only_prompt: bool) -> Seat | None:
    """Return the seat whose prompt differs only in times, or else only in its constant part."""
    alike = [each for each in seats if each.has_same_input(prompt)]
    timeless_digest = prompt.digest_parts().whole
    for seat in alike:
        if timeless_digest and seat.digests.whole == timeless_digest:
            return seat

    # The constant part has changed, as after a deployment. Accept a seat only if no other agent can be meant: the
    # candidates share one prompt, and this attempt has no other prompt or the built part identifies the loop.
    is_unambiguous = len({each.prompt for each in alike}) == 1
    if not is_unambiguous:
        return None
    if is_only_prompt or prompt.built:
        return alike[0]
    return None
