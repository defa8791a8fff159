"""Prints a problem in the short or the wide form of ``tenure status``. story/problems chooses its repairs."""

from __future__ import annotations

from sidecar.cli.terminal import output
from sidecar.cli.terminal.output import INDENT
from sidecar.cli.terminal.stubs import overview_pb2
from sidecar.text import display
from sidecar.text.brief_errors import brief_error


def print_brief(problem: overview_pb2.Problem) -> None:
    """Print one sentence, the work concerned or else the advice, and one command."""
    sentence = problem.sentence
    if problem.error and not problem.error_in_sentence:
        sentence = f"{sentence.removesuffix('.')} ({brief_error(problem.error)})."
    output.lines(["", display.one_line(sentence)])
    if note := _name_work(problem) or problem.advice:
        output.line(f"  {display.one_line(note)}")
    output.line(f"    {next(action.command for action in problem.actions if action.command)}")


def _name_work(problem: overview_pb2.Problem) -> str:
    if problem.other_jobs:
        return f"Such as {': '.join(filter(None, (problem.job, problem.work)))}; also {problem.other_jobs}"
    return problem.work and f"{'For' if problem.occurrences == 1 else 'Such as'} {problem.work}"


def print_in_full(problem: overview_pb2.Problem, indent: str = "") -> None:
    output.lines(["", f"{indent}{problem.state.upper():<{INDENT}}{display.one_line(problem.sentence)}"])
    lines = [
        ("began", display.wall(problem.since_wall_ms) if problem.since_wall_ms else ""),
        ("owner", problem.owner),
        ("work", _name_work(problem)),
        *list_details(problem, without="details"),
        ("runbook", problem.runbook_url or problem.guide),
    ]
    output.lines(f"{indent}{' ' * INDENT}{label:<8}{display.one_line(text)}" for label, text in lines if text)
    for part in problem.parts:
        print_in_full(part, indent="  ")


def list_details(problem: overview_pb2.Problem, *, without: str) -> list[tuple[str, str]]:
    """Return (label, text) pairs, some without text. ``without`` names the action that leads to the caller's view."""
    return [
        *((fact.label, fact.text) for fact in problem.facts),
        ("error", problem.error),
        ("action", problem.advice),
        *((action.name.removesuffix("_all"), action.command) for action in problem.actions if action.name != without),
    ]
