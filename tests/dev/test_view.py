"""The description of a cluster in the live view and in plain output."""

from __future__ import annotations

import io
import re
import secrets
import time

import pytest
from rich.console import Console
from tenure.v1 import cluster_pb2, job_pb2, lease_pb2, session_pb2, switch_pb2, watch_pb2

from sidecar.dev import view
from sidecar.dev.cluster import NODES, DevCluster
from sidecar.dev.control import describe
from sidecar.dev.dashboard import TOKEN_BYTES
from sidecar.dev.effects import Tally
from sidecar.dev.observer import LEADER, Observed, Status

SUCCEEDED = job_pb2.OCCURRENCE_STATE_SUCCEEDED
FAILED = job_pb2.OCCURRENCE_STATE_FAILED
DUE_MS = 1_780_000_000_000


@pytest.fixture
def seen() -> Observed:
    """Two jobs: one at work, one killed by a switch."""
    seen = up(Tally(31, 0, 0, 1))
    run = job_pb2.Run(run_id="r44", job="digest", agent="agent-3", token=44, attempt=2)
    digest = job_pb2.Job(
        name="digest", schedule_text="every 3 s", next_due_wall_ms=int((time.time() + 90) * 1_000), runs=[run],
        pending=4, succeeded_total=31, failed_total=2, skipped_total=5, missed_total=1, recent=recent(2),
    )  # fmt: skip
    mode = switch_pb2.SWITCH_MODE_KILL
    heartbeat = job_pb2.Job(name="heartbeat", switch_id="k7", switch_mode=mode, succeeded_total=3)
    seen.work.jobs = {"digest": digest, "heartbeat": heartbeat}
    seen.work.switches = [
        switch_pb2.Switch(
            switch_id="k7", tenant="default", job="heartbeat", mode=mode, actor="ana", reason="too dear",
            suppressed=8, runs_left=1,
        )
    ]  # fmt: skip
    seen.chosen = "digest"
    kind = watch_pb2.EVENT_KIND_RUN_ASSIGNED
    event = watch_pb2.Event(revision=99, kind=kind, subject="digest", token=44, wall_ms=1, due_wall_ms=DUE_MS)
    seen.events.append(event)
    seen.note("killed agent-1 (kill -9)")
    return seen


def recent(count: int) -> list[job_pb2.Occurrence]:
    """Newest first: the newest has failed, the others succeeded."""
    found = [
        job_pb2.Occurrence(job="digest", due_wall_ms=DUE_MS + 3_000 * n, state=SUCCEEDED, attempt=1)
        for n in range(count)
    ]
    found[-1].state = FAILED
    found[-1].reason = "no paper"
    found[-1].attempt = 3
    return found[::-1]


def up(tally: Tally) -> Observed:
    """Three nodes, of which n2 leads, and a session of agent-3."""
    seen = Observed(tally=tally)
    for name in NODES:
        role = LEADER if name == "n2" else cluster_pb2.NODE_ROLE_FOLLOWER
        seen.statuses[name] = Status(node_id=name, role=role, leader_id="n2", term=5, applied_index=812, ready=True)
    info = session_pb2.AgentInfo(agent="agent-3")
    seen.sessions = [session_pb2.Session(session_id="s1", node_id="n3", info=info, remaining_ms=4_200)]
    return seen


def drawn(cluster: DevCluster, seen: Observed, width: int = 160, height: int = 40) -> str:
    console = Console(width=width, height=height, record=True, file=io.StringIO())
    console.print(view.screen(cluster, seen, (width, height)))
    return console.export_text()


def shows(text: str, *parts: str) -> None:
    for part in parts:
        assert part in text, part


def test_screen_shows_nodes_jobs_and_holders(cluster: DevCluster, seen: Observed) -> None:
    text = drawn(cluster, seen)
    shows(
        text, "Raft leader n2", "1 session", "4.2 s", "> digest", "agent-3, attempt 2; 4 waiting", "failed, succeeded",
        "kill (k7)", 'kill of heartbeat (k7, by "ana": too dear), 8 suppressed, 1 runs left',
        "31 posted in all", "twice 0  never 0  partial 1", "run assigned", "token 44", "killed agent-1 (kill -9)",
        "quit",
    )  # fmt: skip
    line = next(line for line in text.splitlines() if "> digest" in line)
    assert line.split()[-4:-1] == ["31", "2", "6"]  # ok, failed, other; then the border
    assert re.search(r" in (90\.0|89\.\d) s ", line)


def test_jobs_that_do_not_fit_are_counted(cluster: DevCluster, seen: Observed) -> None:
    seen.work.jobs |= {f"job-{number}": job_pb2.Job(name=f"job-{number}") for number in range(8)}
    shows(drawn(cluster, seen), "'tenure job ls' shows 4 more")


def test_view_fits_small_terminal(cluster: DevCluster, seen: Observed) -> None:
    lines = drawn(cluster, seen, width=80, height=24).rstrip("\n").splitlines()
    assert len(lines) <= 24
    assert max(map(len, lines)) <= 80
    assert any("quit" in line for line in lines)


def test_small_terminal_truncates_only_whole_words(cluster, seen):
    seen.dashboard = f"http://127.0.0.1:65535/#token=tenure_{secrets.token_urlsafe(TOKEN_BYTES)}"
    seen.work.jobs["digest-for-customer-0123456789"] = job_pb2.Job(name="digest-for-customer-0123456789")
    seen.note("applied " + ", ".join(f"job-number-{number} revision 1" for number in range(9)))
    narrow, wide = (drawn(cluster, seen, width, 24) for width in (80, 400))
    shows(narrow, seen.dashboard, "digest-for-customer-0123456789", "agent-3,", " …")
    words = [set(re.findall(r"[^\s─╭╮╰╯│]+", re.sub(r"in [\d.]+ s", "", text))) for text in (narrow, wide)]
    assert words[0] - words[1] == {"…"}


def test_empty_state_is_described_in_words(cluster: DevCluster) -> None:
    shows(drawn(cluster, Observed()), "none yet", "no Raft leader", "- posted in all", "twice -  never -  partial -")


class News:
    def __init__(self, cluster: DevCluster, seen: Observed) -> None:
        self.cluster = cluster
        self.seen = seen
        self.lines = view.PlainView()

    def __call__(self) -> list[str]:
        return [line[len("00:00:00 ") :] for line in self.lines.updates(self.cluster, self.seen)]


def test_plain_output_lists_only_changes(cluster: DevCluster, seen: Observed) -> None:
    news = News(cluster, seen)
    first = news()
    assert first[0] == "killed agent-1 (kill -9)"
    assert "Raft leader n2, term 5" in first
    earlier, later = (view.clock(DUE_MS + 3_000 * number) for number in range(2))
    assert f"digest due {earlier}: succeeded" in first
    assert f"digest due {later}: failed (no paper), attempt 3" in first
    assert any(line.startswith('kill of heartbeat (k7, by "ana": too dear)') for line in first)
    assert first[-1] == "31 posted in all; twice 0, never 0, partial 1; 1 session"
    assert news() == []
    seen.work.switches = []
    seen.work.jobs["digest"].recent.insert(
        0, job_pb2.Occurrence(job="digest", due_wall_ms=DUE_MS + 9_000, state=SUCCEEDED)
    )
    assert news() == [f"digest due {view.clock(DUE_MS + 9_000)}: succeeded", "no switch is active"]


def test_selection_cycles_through_jobs(seen: Observed) -> None:
    assert [seen.choose_next() for _ in range(3)] == ["heartbeat", "digest", "heartbeat"]
    assert (seen.holder_agent, seen.token) == ("", 0)
    seen.choose_next()
    assert (seen.holder_agent, seen.token) == ("agent-3", 44)
    seen.agents["s1"] = "agent-1"
    seen.work.jobs["digest"].runs[0].session_id = "s1"
    assert seen.holder_agent == "agent-1", "whatever it calls itself"
    assert Observed().choose_next() == ""


def test_each_outcome_is_printed_once_as_in_explain(cluster, seen):
    news = News(cluster, seen)
    news()
    occurrences = seen.work.jobs["digest"].recent
    due = f"digest due {view.clock(DUE_MS)}"
    occurrences.add(
        job="digest", due_wall_ms=DUE_MS, sequence=1, state=job_pb2.OCCURRENCE_STATE_UNKNOWN, held=True, attempt=1
    )
    assert news() == [f"{due}: held for review"]
    occurrences[-1].held = False
    assert news() == [f"{due}: outcome unknown"]
    occurrences[-1].MergeFrom(job_pb2.Occurrence(state=SUCCEEDED, attempt=2))
    assert news() == [f"{due}: succeeded, attempt 2"]
    succeeded = occurrences.pop()
    assert news() == []
    occurrences.append(succeeded)
    assert news() == []


def test_family_is_one_election_line(cluster: DevCluster, seen: Observed) -> None:
    family = {"prefix": "c:", "size": 12, "led": 12, "replicas": 3, "led_min": 4, "led_max": 4}
    seen.leases = [lease_pb2.Lease(name=f"c:{number}", election={"family": family}) for number in range(12)]
    assert view.elections(describe(cluster, seen), 100).plain == "c:* has 12 elections on 3 replicas, 4 each"
