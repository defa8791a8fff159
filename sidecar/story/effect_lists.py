"""Lists the effects that a person should look at, however many calls the timeline has."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from tenure.v1 import job_pb2
from tenure.v1.story_pb2 import EffectList, ListedEffect

from sidecar.text.display import pluralize

LISTED_MAX = 10
_NOTICES: dict[int, tuple[str, str]] = {
    job_pb2.CALL_NOTICE_MERGED: (
        "Identical calls of {} were merged, so only the first was made",
        "If each call should happen, pass an argument that tells them apart.",
    ),
    job_pb2.CALL_NOTICE_OTHER_ARGUMENTS: (
        "{} had already happened with other arguments",
        "The receiver got only the earlier arguments. If they must not change, compute them in a step. "
        "With job scope, return them from the effect.",
    ),
    job_pb2.CALL_NOTICE_SKIPPED: (
        "The last attempt skipped {} that an earlier attempt had made",
        "Check that the rest of that work was done. If it is missing, make the work list a step.",
    ),
    job_pb2.CALL_NOTICE_OTHER_PROMPT: (
        "{} continued with recorded turns, although the prompt had changed",
        "Check the result. If a prompt says whom or which day its loop is for, pass that as key= to the adapter. "
        "With record=True, put it into a user message.",
    ),
    job_pb2.CALL_NOTICE_STATE_NOT_RESTORED: (
        "{} changed data that a replay does not restore",
        "Check the result, unless that data is only a cache. Return it from the call, commit it there, or keep it in "
        "a public field of dependencies that the handler creates.",
    ),
    job_pb2.CALL_NOTICE_IN_TRANSACTION: (
        "{} ended inside an open database transaction, whose writes a replay does not restore",
        "If its attempt was interrupted, check the rows of this and the later effects. Begin and commit the "
        "transaction inside one effect.",
    ),
    job_pb2.CALL_NOTICE_LEFTOVER_PROCESS: (
        "A command exited and left processes behind, which had to be killed",
        "Their work may be unfinished. Make the command wait for them (in a shell: wait). Under `tenure worker`, "
        "--keep-background leaves them running.",
    ),
}
# What a notice is about, if not an effect.
_NOUNS: dict[int, str] = {
    job_pb2.CALL_NOTICE_OTHER_PROMPT: "agent loop",
    job_pb2.CALL_NOTICE_STATE_NOT_RESTORED: "call",
}


def build_list(text: str, effects: Sequence[ListedEffect], advice: str, noun: str = "effect") -> EffectList:
    """Return a list of the first effects. Their number replaces the braces in ``text``."""
    return EffectList(
        text=text.format(pluralize(len(effects), noun)),
        effects=effects[:LISTED_MAX],
        omitted=max(0, len(effects) - LISTED_MAX),
        advice=advice,
    )


def list_notices(calls: Iterable[job_pb2.Call]) -> list[EffectList]:
    """Return a list for each kind of notice. Every attempt reports a notice again, but an effect is named once."""
    noticed = [call for call in calls if call.notice]
    lists = []
    for notice, (text, advice) in _NOTICES.items():
        by_key = {call.key: call for call in noticed if call.notice == notice}
        effects = [ListedEffect(name=call.name, detail=call.detail) for call in by_key.values()]
        if effects:
            lists.append(build_list(text, effects, advice, _NOUNS.get(notice, "effect")))
    return lists


def list_evicted_notice(call: job_pb2.Call) -> EffectList:
    """Return the list for a notice of which only the first call is still known."""
    (found,) = list_notices([call])
    found.advice += " Any further calls with this notice are no longer kept."
    return found


def advise_on(notice: int) -> str:
    _, advice = _NOTICES[notice]
    return advice


def list_unused_approvals(functions: Sequence[str]) -> list[EffectList]:
    if not functions:
        return []
    effects = [ListedEffect(name=name) for name in functions]
    advice = "If its item has left the work list, a retry skips it again. Make the work list a step."
    return [build_list("The handler returned without calling {} that a reviewer had approved", effects, advice)]
