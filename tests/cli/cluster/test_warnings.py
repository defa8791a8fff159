"""Each warning appears in every form of ``tenure status`` while its cause exists, and disappears with it.

A case causes its problem, yields, and then removes the cause.
"""

import ast
import dataclasses
import datetime
import re
import time
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from tenure.v1 import lease_pb2

import sidecar
from sidecar.consensus import history
from sidecar.consensus.divergence import mismatches
from sidecar.consensus.files import DiskSpace
from sidecar.core import fullness
from sidecar.core.commands import Limits, SetTzdata
from sidecar.core.coordination import elections
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.ports import free_ports
from sidecar.duties import scheduler
from sidecar.host import open_files
from sidecar.scheduling.zones import tzdata_version
from sidecar.server import memory_guard, process, sampler, scheduled_backups
from sidecar.services.overview import operations
from sidecar.tls.issue import write_certificates
from tests.cli.agent import agent
from tests.cli.cluster.scenes import EACH_SECOND, YEARLY, paste
from tests.server.backup_headers import header
from tests.server.test_process import settings
from tests.services.api import DEADLINE_S, acquire
from tests.services.cluster import Sidecar, running_cluster
from tests.services.overview.sickness import abandon, start_replica
from tests.services.test_members import change, unused
from tests.services.translate.webhook_server import SECRET, hooked
from tests.services.work import apply, definition, machine, trigger
from tests.support.waiting import eventually

DAY_MS = 86_400_000
CASES = {}


def case(words, *variants):
    def register(function):
        for arguments in [(each,) for each in variants] or [()]:
            CASES["-".join((function.__name__, *arguments))] = words, asynccontextmanager(function), arguments
        return function

    return register


class Site:
    def __init__(self, folder, patch, cleanup):
        self.folder, self.patch, self.cleanup = folder, patch, cleanup

    async def start(self, size=1, **options):
        """Start a cluster. Commands go to a follower if there is one, and ``runtime`` is the leader's."""
        self.cluster = await self.cleanup.enter_async_context(running_cluster(self.folder, size, **options))
        await eventually(lambda: machine(self.cluster).level == LEVEL)
        self.runtime = self.cluster.leader.runtime
        self.stubs = self.cluster.stubs(self.cluster.leader, local=True)
        self.patch.setenv("TENURE_ADDRESS", (self.cluster.follower if size > 1 else self.cluster.leader).socket)

    async def serve(self, **options):
        """Start a whole sidecar, with the checks of its host."""
        for name in ("DISK_EVERY", "CERTIFICATES_EVERY", "REST_PROBES"):
            self.patch.setattr(sampler, name, 1)
        sockets = {"socket": "", "operator_socket": str(self.folder / "operator")}
        node = process.Sidecar(dataclasses.replace(settings(self.folder), **sockets | options))
        self.cleanup.push_async_callback(node.stop)
        await node.start()
        self.patch.setenv("TENURE_ADDRESS", f"unix:{self.folder}/operator")

    def move_clock(self, by_ms):
        read = self.runtime.clock.wall_ms
        self.patch.setattr(self.runtime.clock, "wall_ms", lambda: read() + by_ms)

    async def restart(self, **options):
        node = self.cluster[0]
        await node.stop()
        node.settings = dataclasses.replace(node.settings, **options)
        await node.start()

    async def add_voter(self, name):
        first = self.cluster[0].settings.peers
        node = Sidecar(name, {name: free_ports(1)[0]}, self.folder / name, Limits())
        node.settings = dataclasses.replace(node.settings, bootstrap=False, peers={**first, **node.settings.peers})
        self.cluster.sidecars.append(node)
        await node.start()
        await do(f"cluster add {name} {node.settings.peers[name]} --reason growth")
        await do(f"cluster promote {name} --reason growth")


@pytest.fixture
async def site(tmp_path, monkeypatch):
    monkeypatch.setattr(operations, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(operations, "SCAN_PAUSE_FACTOR", 0)
    monkeypatch.setattr(sampler, "read_busy_s", lambda: 0.0)  # The sidecar shares its thread with the test's commands.
    async with AsyncExitStack() as cleanup:
        yield Site(tmp_path, monkeypatch, cleanup)


async def do(command):
    result = await paste(f"tenure {command}")
    assert result.status == 0, result.text
    return result.text


async def list_shown(form=""):
    text = (await paste(f"tenure status {form}")).text
    assert text and "not known" not in text
    return re.findall(r"^WARNING +(.*)", text, re.MULTILINE)


# ---- hosts -----------------------------------------------------------------------------------------------------------


@case("a write to the disk of")
async def slow_disk(site):
    await site.start()
    with site.patch.context() as fault:
        fault.setattr(site.runtime.node, "write_s", lambda: 0.4)
        yield


@case("running out of space for snapshots")
async def small_disk(site):
    await site.serve()
    with site.patch.context() as fault:
        fault.setattr(process, "disk_space", lambda *_: DiskSpace(1, 1 << 32, False))
        yield


@case("cannot check the load: no such counter")
async def failing_check(site):
    site.patch.setattr(sampler, "OVERLOAD_EVERY", 1)
    await site.serve()
    with site.patch.context() as fault:
        fault.setattr(sampler, "read_busy_s", Mock(side_effect=OSError("no such counter")))
        yield


@case("short of connections")
async def few_open_files(site):
    site.patch.setattr(sampler, "OVERLOAD_EVERY", 1)
    await site.serve()
    with site.patch.context() as fault:
        fault.setattr(open_files, "CROWDED", 0)
        yield


@case("is overloaded: it has no idle CPU time")
async def saturated_voter(site):
    site.patch.setattr(sampler, "OVERLOAD_EVERY", 1)
    await site.serve()
    with site.patch.context() as fault:
        fault.setattr(sampler, "read_busy_s", time.monotonic)
        yield


@case("the others: repair its NTP")
async def wrong_clock(site):
    await site.start(3)
    site.move_clock(3_000)
    yield
    site.move_clock(-3_000)


@case("check NTP on each")
async def scattered_clocks(site):
    await site.start()
    with site.patch.context() as fault:
        fault.setattr(site.runtime.node, "clock_offsets_ms", lambda: {"n2": 2_000, "n3": -2_000})
        yield


@case("cannot write a scheduled backup")
async def missing_backup_directory(site):
    site.patch.setattr(scheduled_backups, "POLL_S", 0.05)
    site.patch.setattr(scheduled_backups, "RETRY_S", 0)
    await site.serve(backup_dir=site.folder / "backups")
    yield
    (site.folder / "backups").mkdir()


@case("beside an earlier one's backups")
async def predecessor(site):
    site.patch.setattr(scheduled_backups, "POLL_S", 0.05)
    file = site.folder / "backups/state.backup"
    file.parent.mkdir()
    file.write_bytes(header(cluster_id=settings(site.folder).cluster_id))
    await site.serve(backup_dir=file.parent)
    yield
    file.rename(site.folder / file.name)


async def serve_with_certificate(site, age_days, ca_age_days=0):
    certs = site.folder / "certs"
    cluster_id = settings(site.folder).cluster_id
    for days in filter(None, (ca_age_days, age_days)):
        then = datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=days)
        write_certificates(certs, cluster_id, {"n1": ["127.0.0.1"]}, now=then)
    site.patch.setattr(process, "RENEWAL_CHECK_S", 0.05)
    files = {"peer_tls_cert": certs / "n1.pem", "peer_tls_key": certs / "n1.key", "peer_tls_ca": certs / "ca.pem"}
    await site.serve(insecure=False, bootstrap_listen_ms=0, **files)
    return f"certs --renew --out {certs}"


@case("n1.pem expires at")
async def expiring_certificate(site):
    renew = await serve_with_certificate(site, 61)
    yield
    await do(renew)


@case("ca.pem expires at")
async def expiring_ca(site):
    renew = await serve_with_certificate(site, 20, ca_age_days=340)
    yield
    await do(renew)


@case("peer_listen is closed")
async def closed_listener(site):
    await site.serve()
    await eventually(is_ready)
    await site.cleanup.aclose()
    renew = await serve_with_certificate(site, 91)
    yield
    assert "new connections with it fail" in await do("status")
    await do(renew)


async def is_ready():
    return (await paste("tenure health --ready")).status == 0


# ---- consensus -------------------------------------------------------------------------------------------------------


@case("is not a voter yet")
async def learner(site):
    await site.start()
    await change(site.cluster, "ADD", "n2", unused())
    yield
    await do("cluster remove n2 --reason gone")


@case("could bootstrap a second cluster")
async def leftover_bootstrap(site):
    await site.start()
    await site.add_voter("n2")
    yield
    await site.restart(bootstrap=False)
    await site.cluster.ready()
    await do("cluster remove n2 --reason even")


@case("Add or remove one")
async def even_voters(site):
    await site.start()
    await site.add_voter("n2")
    yield
    await do("cluster remove n2 --reason even")


@case("a second cluster with the same cluster_id")
async def second_cluster(site):
    await site.start()
    ours, theirs = (SimpleNamespace(identity=each, alone=False) for each in "ab")
    site.runtime.node.other_clusters.check("n2", ours, theirs)
    yield
    site.patch.setattr(history, "WARN_FOR_S", 0)


@case("writes from that time may be lost")
async def repaired_state(site):
    await site.start()
    site.runtime.node.mismatches.on_repaired(1)
    yield
    site.move_clock(mismatches.WARNING_MS)


@case("cannot replace its outdated snapshot")
async def outdated_snapshot(site):
    def fail(*_, **__):
        raise OSError("no space left")

    await site.start()
    compaction = site.runtime.node._compaction
    with site.patch.context() as fault:
        fault.setattr(compaction._snapshots, "write", fail)
        site.patch.setattr(compaction._raft, "needs_snapshot", lambda: bool(compaction._error))
        await apply(site.stubs, definition("a"))  # The snapshot after the raise of the level may cover the whole log.
        await paste("tenure cluster snapshot")
        yield


# ---- schedules -------------------------------------------------------------------------------------------------------


@case("scheduling is paused")
async def outvoted_clock(site):
    await site.start()
    with site.patch.context() as fault:
        fault.setattr(site.runtime.scheduler, "voters", lambda: 3)
        fault.setattr(site.runtime.node, "clock_offsets_ms", lambda: {"n2": 600_000, "n3": 600_000})
        yield


@case("schedules are")
async def late_schedules(site):
    await site.start()
    await apply(site.stubs, definition("tick", schedule=EACH_SECOND))
    await eventually(machine(site.cluster).next_due_wall_ms)
    with site.patch.context() as fault:
        fault.setattr(site.runtime.scheduler, "_settle", lambda *_: False)
        site.move_clock(4_000)
        yield


@case("Install the same tzdata")
async def other_zone_rules(site):
    await site.start()
    await eventually(lambda: machine(site.cluster).tzdata)
    await site.runtime.proposer.propose(SetTzdata(version="1999.1"), timeout_ms=10_000)
    yield
    await site.runtime.proposer.propose(SetTzdata(version=tzdata_version()), timeout_ms=10_000)


@case("cannot be scheduled", "leader", "follower")
async def unschedulable_job(site, how):
    await site.start(3 if how == "follower" else 1)
    plan = scheduler.plan
    with site.patch.context() as fault:
        fault.setattr(scheduler, "plan", lambda *arguments: replace(plan(*arguments), next_due_ms=1))
        await apply(site.stubs, definition("tick", schedule=YEARLY))
        yield
    await apply(site.stubs, definition("tick", schedule=YEARLY, owner="ann"))


@case("already scheduled up to a future time", "waited", "reapplied")
async def clock_was_ahead(site, how):
    await site.start()
    site.move_clock(DAY_MS)
    await apply(site.stubs, definition("tick", schedule=EACH_SECOND))
    site.move_clock(-DAY_MS)
    yield
    if how == "waited":
        site.move_clock(DAY_MS)
    else:
        site.patch.chdir(site.folder)
        (commands,) = re.findall("`tenure (job export .*?)`", await do("status"))
        for each in commands.split(" && tenure "):
            command, _, file = each.partition(" > ")
            (site.folder / (file or "output")).write_text(await do(command))
        assert "tick" in await do("job ls")


@case("in shadow mode for 31 days", "changed", "deleted")
async def old_flag(site, how):
    await site.start()
    await apply(site.stubs, definition("trial", mode="JOB_MODE_SHADOW"))
    site.move_clock(31 * DAY_MS)
    yield
    await (apply(site.stubs, definition("trial")) if how == "changed" else do("job delete trial --reason over"))


# ---- webhooks --------------------------------------------------------------------------------------------------------


@case("no signed webhooks are sent")
async def unreadable_key(site):
    key = site.folder / "hooks.key"
    key.write_text(SECRET)
    await site.start(hooks_allowed=("http://127.0.0.1:1",), hooks_key=key)
    key.unlink()
    yield
    key.write_text(SECRET)


@case("no webhooks are sent through the proxy")
async def unusable_proxy(site):
    site.patch.setenv("no_grpc_proxy", "*")
    site.patch.setenv("https_proxy", "socks5://127.0.0.1:1")
    await site.start(hooks_allowed=("https://hooks.test",))
    yield
    site.patch.setenv("https_proxy", "http://127.0.0.1:1")
    await site.restart()


@case("A notification has not reached", "retried", "repaired", "changed", "deleted")
async def lost_notification(site, how):
    async def fail():
        await trigger(stubs, "mail")
        async with agent(stubs.address) as one:
            await one.fail(await one.claim("mail"), "no route", retryable=False)

    site.patch.setattr("sidecar.core.extensions.notifications.webhooks.BACKOFF_MAX_MS", 200)
    stubs, server, address = await site.cleanup.enter_async_context(hooked())
    site.patch.setenv("TENURE_ADDRESS", stubs.address)
    server.answers = ["HTTP/1.1 500 Broken" if how == "retried" else "HTTP/1.1 410 Gone"]
    await apply(stubs, definition("mail", on_failure=f"{address}/tenure"))
    await fail()
    yield
    server.answers = ["HTTP/1.1 204 No Content"]
    if how == "repaired":
        await fail()
    elif how == "changed":
        await apply(stubs, definition("mail", on_failure=f"{address}/tenure/new"))
    elif how == "deleted":
        await do("job delete mail --reason obsolete")


# ---- limits and access -----------------------------------------------------------------------------------------------


@case("the limit of jobs is 90 % full")
async def fourth_fullest_limit(site):
    await site.start(limits=Limits(jobs_max=10, sessions_max=1, leases_max=1, switches_max=1), tenants=("default",))
    await apply(site.stubs, *(definition(f"job-{number}") for number in range(9)))
    async with agent(site.stubs.address) as one:
        await acquire(site.stubs, one.session, "lock")
        await do("pause job-0 --reason full")
        yield
        assert len(await list_shown()) > 3
    await do("resume job-0 --reason free")
    await do("job delete job-0 --reason obsolete")


@case("% of its quota of")
async def full_quota(site):
    await site.start(limits=Limits(sessions_per_tenant_max=1))
    async with agent(site.stubs.address):
        yield


@case("the state nears the limits that fit")
async def short_memory(site):
    smallest = [100_000_000, "n1"]
    site.patch.setattr(memory_guard.MemoryGuard, "_find_smallest", lambda _: smallest)
    site.patch.setattr(memory_guard.MemoryGuard, "_measure", lambda _: 20_000_000)
    await site.serve()
    yield
    smallest[0] *= 1_000


@case("To make space, ", "ELECTIONS_MAX", "ELECTIONS_PER_TENANT_MAX")
async def many_elections(site, limit):
    await site.start()
    site.patch.setattr(elections, limit, 1)
    await abandon(site.cluster, "poller", site.patch)
    yield
    await do("lease retire poller --reason obsolete")


@case("space for leaders", "BYTES_MAX", "BYTES_PER_TENANT_MAX")
async def large_checkpoints(site, limit):
    await site.start()
    site.patch.setattr(fullness, limit, 2_000)
    stubs, session = await start_replica(site.cluster)
    token = (await acquire(stubs, session, "poller", election={})).token

    async def store(sequence, size):
        request = lease_pb2.CheckpointLeaseRequest(
            tenant="default", session_id=session, name="poller", token=token, sequence=sequence, state=bytes(size)
        )
        await stubs.lease.CheckpointLease(request, timeout=DEADLINE_S)

    await store(1, 1_800)
    yield
    await store(2, 8)


@case("explains how to set up roles")
async def open_socket(site):
    await site.start(socket=str(site.folder / "open"))
    yield
    await site.restart(socket="")


@case("the access token", "replaced", "expired")
async def expiring_token(site, how):
    await site.start()
    await do("auth token create --role viewer --reason reports -- '-weekly report'")
    site.move_clock(90 * DAY_MS - 15 * 3_600_000)
    yield
    if how == "expired":
        site.move_clock(DAY_MS)
    else:
        create, revoke = re.findall("`tenure (.*?)`", await do("status"))
        await do(create)
        await do(revoke)
        assert "viewer" in await do("auth token ls")


@pytest.mark.gate
@pytest.mark.parametrize("name", CASES)
async def test_warning_fires_and_clears(site, name):
    words, cause, arguments = CASES[name]

    async def count(form=""):
        return sum(words in each for each in await list_shown(form))

    async def is_calm():
        # The test's own disk may be slow.
        return not [each for each in await list_shown() if words in each or "a write to the disk" not in each]

    async with cause(site, *arguments):
        await eventually(count, 30, words, poll_s=0.2)
        assert [await count(form) for form in ("", "--all", "-o wide", "--all -o wide")] == [1] * 4
        assert words in str((await paste("tenure status --json")).json()["verdict"]["warnings"])
    await eventually(is_calm, 30, f"the end of: {words}", poll_s=0.2)


def test_every_warning_has_a_case():
    root = Path(sidecar.__file__).parent
    files = [file for directory in ("consensus", "duties", "server") for file in (root / directory).rglob("*.py")]
    files += (root / name for name in ("services/cluster.py", "services/members.py", "text/warnings.py"))
    sources = [text for text in map(Path.read_text, files) if "warn" in text]
    assert len(re.findall(r"runtime\.warnings(?:\.append| \+=)", "".join(sources))) == 11, "add a case for a new check"

    nodes = (node for text in sources if re.search(r"def \w*warn", text) for node in ast.walk(ast.parse(text)))
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and "warn" in node.name]
    texts = [ast.unparse(node) for each in functions for node in ast.walk(each) if isinstance(node, ast.JoinedStr)]
    sentences = [text for text in texts if len(re.sub(r"\{.*?\}", "", text).split()) > 5]
    known = [*(words for words, _, _ in CASES.values()), "most of it by", "% full", "survive no more failures"]
    assert len(sentences) > 15
    assert not [text for text in sentences if not any(words in text for words in known)]
