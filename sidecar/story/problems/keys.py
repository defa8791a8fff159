"""The problem of a tenant's keys in doubt that belong to no job."""

from __future__ import annotations

from tenure.v1 import dedup_pb2
from tenure.v1 import overview_pb2 as pb
from tenure.v1.story_pb2 import Action

from sidecar.story.problems.wording import list_facts, look, visible
from sidecar.text import keys
from sidecar.text.shell import Shell

_GUIDE = "docs/operate/runbook-jobs.md#resolve-a-record-in-doubt"
# For each value of --as: the action's name, its label, and what follows.
_ANSWERS = {
    "retry": ("redo", "It did not happen", "The next call with this key does the work. Tenure makes no such call."),
    "completed": ("done", "It happened", "Later calls with this key do no work. They get your result, or none."),
}


def describe_keys(team: pb.Team, shell: Shell) -> pb.Problem:
    parts = [_describe_key(record, shell) for record in team.keys_in_doubt]
    count = team.keys_in_doubt_total
    problem = parts[0]
    if count > 1:
        problem = pb.Problem(kind="key", tenant=team.tenant, state="in doubt", guide=_GUIDE, parts=parts)
        problem.sentence = f"{count} keys of tenant {team.tenant} are in doubt outside jobs."
        problem.facts.extend(list_facts(listed=f"{len(parts)} of them" if count > len(parts) else ""))
        problem.actions.append(look(keys.list_command(shell, team.tenant)))
    problem.advice = keys.ADVICE
    return problem


def _describe_key(record: dedup_pb2.Record, shell: Shell) -> pb.Problem:
    answers = [_offer_answer(record, outcome, shell) for outcome in _ANSWERS]
    return pb.Problem(
        kind="key",
        tenant=record.tenant,
        state="in doubt",
        sentence=f"A key of tenant {record.tenant} is in doubt outside a job.",
        occurrences=1,
        work=record.key,
        error=visible(record.error),
        actions=[look(keys.list_command(shell, record.tenant)), *answers],
        guide=_GUIDE,
    )


def _offer_answer(record: dedup_pb2.Record, outcome: str, shell: Shell) -> Action:
    name, label, text = _ANSWERS[outcome]
    resolution = dedup_pb2.Resolution.Value(f"RESOLUTION_{outcome.upper()}")
    request = dedup_pb2.ResolveRecordRequest(
        tenant=record.tenant, key=record.key, attempt=record.attempt, resolution=resolution
    )
    action = Action(name=name, label=label, text=text, resolve_record=request)
    action.takes_result = outcome == "completed"
    # Viewers can read every command. Only the CLI has a shell, and its overview already hides the keys from them.
    if shell.tenant:
        options = f" --attempt {record.attempt} --as {outcome} --reason '{label}'"
        action.command = shell.command_on("dedup resolve", record.tenant, record.key, options)
    return action
