"""``tenure backup``: save the cluster's state to a file, verify the file, and restore a new cluster from it."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, BinaryIO

import click

from sidecar.cli.switches.scopes import RESTORE_ACTOR
from sidecar.cli.terminal import output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.failures import USAGE, CliError, UsageError
from sidecar.cli.terminal.options import Json
from sidecar.cli.terminal.progress_bar import progress_bar
from sidecar.cli.terminal.settings_flags import build_parser, load_settings, takes_settings
from sidecar.cli.terminal.stubs import cluster_pb2, find_rpc, lease_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

if TYPE_CHECKING:
    from sidecar.config.settings import Settings
    from sidecar.consensus.snapshots import Header
    from sidecar.core.machine import Machine
    from sidecar.server.restoring import Backup

TOKEN_MAX = 1 << 52
CHUNK_TIMEOUT_S = 120  # timeout for each chunk; a large state takes a while to encode


@calling
async def save(
    target: Target,
    file: Annotated[Path, Argument("FILE", help="The new file; - for standard output.")],
    local: Annotated[
        bool, Option("--local", help="Save this node's copy, without a quorum. Recent changes may be missing.")
    ] = False,
) -> None:
    """Save the state of a running cluster. The file contains payloads, so protect it like a secret."""
    consistency = lease_pb2.CONSISTENCY_LOCAL if local else lease_pb2.CONSISTENCY_LINEARIZABLE
    request = cluster_pb2.SaveBackupRequest(consistency=consistency)
    size = 0
    async with target.channel(ready=not local) as channel:
        with open_output(file) as stream, progress_bar("Saving") as on_progress:
            call = find_rpc(channel, request)(request)
            while part := await read_chunk(call):
                size += stream.write(part.data)
                on_progress(part.fraction_done)
    if str(file) == "-":
        return  # A summary on standard output would corrupt the backup.
    if target.json:
        target.print({"file": str(file), "size_bytes": size})
    else:
        print(f"{file}: {size} bytes. To see its contents: tenure backup verify {display.quote(str(file))}")


async def read_chunk(call: Any) -> cluster_pb2.SaveBackupResponse | None:
    """Return the next chunk of the backup stream, or None at its end."""
    import grpc

    try:
        part = await asyncio.wait_for(call.read(), CHUNK_TIMEOUT_S)
    except TimeoutError:
        message = f"the sidecar has sent nothing for {CHUNK_TIMEOUT_S} s"
        raise CliError(message, reason="DEADLINE", todo="try another node with --address") from None
    return None if part is grpc.aio.EOF else part


@contextmanager
def open_output(file: Path) -> Iterator[BinaryIO]:
    """Open a new file for writing, or standard output for "-". An existing file is never replaced."""
    from sidecar.consensus.files import new_file

    if str(file) == "-":
        yield sys.stdout.buffer
        return
    if os.path.lexists(file):  # fail before the download starts
        raise file_exists_error(file)
    try:
        with new_file(file) as stream:
            yield stream
    except FileExistsError as error:
        raise file_exists_error(file) from error
    except OSError as error:
        raise CliError(f"{file}: {error.strerror or error}", reason="FILE") from error


def file_exists_error(file: Path) -> CliError:
    return CliError(f"{file} already exists, and was not changed", reason="FILE_EXISTS", todo="name another file")


def verify(
    file: Annotated[
        Path, Argument("FILE", help="A backup, or a snapshot from a data directory; - for standard input.")
    ],
    json: Json = False,
) -> None:
    """Check that a backup is intact and that this release can restore it, and summarize its contents."""
    with read_backup(file, "Verifying") as (header, machine, blocks):
        for _ in blocks:
            pass
    facts = summarize_backup(header, machine)
    if json:
        output.print_json(facts)
        return
    print(f"{'the backup' if str(file) == '-' else file} is intact, and this release can restore it")
    print(f"cluster   {header.cluster_id}, saved by node {header.node_id}")
    print(f"state     as of {display.wall(facts['state_wall_ms'])}; anything later is missing")
    print(f"release   {header.release or 'not known'}; feature level {machine.level}")
    kept = ("job", "occurrence", "lease", "record")
    print(f"holds     {', '.join(display.pluralize(facts[f'{noun}s'], noun) for noun in kept)}")
    print(f"tenants   {', '.join(facts['tenants']) or 'none'}")
    print(f"active    {display.pluralize(facts['sessions'], 'session')}, {display.pluralize(facts['runs'], 'run')}")
    print(f"numbers   last token {facts['last_token']}, revision {facts['revision']}, kill epoch {facts['kill_epoch']}")


@contextmanager
def read_backup(file: Path | None, activity: str) -> Iterator[Backup]:
    """Open a backup, and show the progress of reading it. Without a file, the state is empty."""
    from sidecar.core.machine import Machine
    from sidecar.server.restoring import NOTHING, Backup, BackupError, open_backup

    if file is None:
        yield Backup(NOTHING, Machine(), iter(()))
        return
    try:
        with progress_bar(activity) as on_progress, open_backup(file, on_progress) as backup:
            yield backup
    except BackupError as error:
        todo = "use another backup; this file was not changed"
        if isinstance(error.__cause__, OSError):
            todo = "check the path, and that this user may read the file. '-' reads it from standard input"
        elif isinstance(error.__cause__, MemoryError):
            todo = "give every node that much memory, and repeat this command. The file was not changed"
        raise CliError(str(error), reason="BACKUP", todo=todo) from error


def summarize_backup(header: Header, machine: Machine) -> dict[str, Any]:
    counts = machine.counts()
    kept = ("jobs", "occurrences", "leases", "records", "sessions", "runs", "switches")
    tenants = {tenant for usage in machine.usage.values() for tenant in usage.used}
    return {
        "cluster_id": header.cluster_id,
        "node_id": header.node_id,
        "release": header.release,
        "feature_level": machine.level,
        "saved_wall_ms": header.wall_ms or machine.stamp.wall_ms,
        # A node that has fallen behind saves an old state, so only this time says what the backup lacks.
        "state_wall_ms": machine.stamp.wall_ms,
        **{name: counts[name] for name in kept},
        "tenants": sorted(filter(None, tenants)),
        "last_token": machine.last_token,
        "revision": machine.revision,
        "kill_epoch": machine.kill_epoch,
    }


def build_restore_parser() -> argparse.ArgumentParser:
    parser = build_parser("backup restore", restore.__doc__ or "")
    parser.usage = "%(prog)s [FILE] [FLAGS]"
    parser.add_argument(
        "file", metavar="FILE", nargs="?", type=Path, help="the backup; without one, nothing is restored"
    )
    parser.add_argument(
        "--first-token", metavar="N", type=int, default=0, help="the first fencing token [derived from the clock]"
    )
    parser.add_argument("--if-empty", action="store_true", help="succeed without restoring if the directory has data")
    return parser


@takes_settings
def restore(context: click.Context) -> None:
    """Create a node's data directory for a new cluster from a backup.

    This command takes the settings of 'tenure serve'. Run it with the same FILE and options for every node, before you
    start any of them.
    """
    parser = build_restore_parser()
    settings = load_settings(parser, context.args).settings
    given = parser.parse_args(context.args)
    from sidecar.config.checks import CLUSTER_SIZES
    from sidecar.consensus.ports import StoreError
    from sidecar.server import restoring

    if len(settings.peers) not in CLUSTER_SIZES:
        message = f"peers names {len(settings.peers)} nodes, and a new cluster has 1, 3, 5 or 7"
        raise UsageError(message, todo="a node that joins a cluster needs no restore")
    try:
        # Handle --if-empty before reading the backup. A node that was restored long ago may no longer have the file.
        if given.if_empty and restoring.has_data(settings):
            print(f"{settings.data_dir} already has data, and was not changed")
            return
    except StoreError as error:
        raise CliError(str(error), reason="STORE") from error

    with read_backup(given.file, "Restoring") as backup:
        as_of = display.wall(backup.machine.stamp.wall_ms)
        create_data_dir(settings, backup, given.first_token, as_of)

    print(f"{settings.data_dir} is ready for node {settings.node_id} of the new cluster {settings.cluster_id}")
    if given.file:
        print(f"Its state is as of {as_of}. Anything later is missing.")
    others = ", ".join(settings.peer_ids)
    if others:
        print(f"Do the same, with the same file, for {others}. Then start all of them.")
    output.lines(describe_restored(backup.machine))


def create_data_dir(settings: Settings, backup: Backup, first_token: int, as_of: str) -> None:
    from sidecar.consensus.ports import StoreError
    from sidecar.core.coordination.restored import Restored
    from sidecar.server import restoring

    header, machine, _ = backup
    # A single node accepts no peer, so it can keep its id.
    if header.cluster_id == settings.cluster_id and not settings.single:
        message = f"the backup is of cluster {header.cluster_id} itself: old and new nodes could join each other"
        raise CliError(message, reason="CLUSTER_ID", status=USAGE, todo="give the new cluster another cluster_id")
    # Fencing tokens must keep growing across the restore.
    if first_token and not machine.last_token < first_token <= TOKEN_MAX:
        message = f"--first-token {first_token} is not allowed: {machine.last_token + 1} to {TOKEN_MAX}"
        raise UsageError(message)

    # Every node must store an identical record of the restore, so the record contains neither the user's name nor the
    # current time.
    reason = f"restored from a backup of {as_of}: {restoring.describe_review(machine)}"
    try:
        restoring.restore(settings, backup, Restored(RESTORE_ACTOR, reason, first_token))
    except StoreError as error:
        raise CliError(str(error), reason="STORE") from error


def _count_held(machine: Machine, tenant: str) -> int:
    """Count a tenant's holds, including those that a sweep has yet to store."""
    jobs = machine.jobs_with_history(tenant, "", "")
    return sum(row.held for job in jobs for row in machine.walk_live(tenant, job, notable=True))


def describe_restored(machine: Machine) -> list[str]:
    """Advance ``machine`` to the new cluster's first state, and describe that state and the next steps."""
    from sidecar.core.commands import Request, SwitchMode, Tick

    machine.apply(machine.stamp, Request(command=Tick()))
    switch = machine.effective_switch("", "")  # the fleet's switch
    rewound = sorted(f"{row.tenant}/{row.name}" for row in machine.elections() if row.checkpoint is not None)
    assert switch is not None, "a restore stops the fleet"
    tenants = sorted(machine.usage["occurrences"].used)
    held = {tenant: _count_held(machine, tenant) for tenant in tenants}
    is_killed = switch.mode is SwitchMode.KILL
    # The pause of the restore gets its real id only when the cluster starts.
    switch_id = "restore" if switch.mode is SwitchMode.PAUSE else switch.switch
    resume = ["To let the work continue:", f"  tenure resume --fleet --id {switch_id} --reason '...'"]
    if is_killed:
        lines = ["The fleet was killed at the time of the backup. It stays killed until you resume the fleet."]
        resume.append("That command also prints how to continue the work that the kill cancelled.")
    else:
        lines = ["All jobs and leaders are paused until you resume the fleet."]
    lines.append(
        "Until then, idempotent functions reject new keys. After that, they repeat the work of each key that the "
        "backup lacks: see docs/operate/runbook-sidecars.md#recover-lost-keys"
    )
    if rewound:
        lines += [
            f"After that, {display.pluralize(len(rewound), 'election')} will continue from the backup's checkpoint, "
            "and may repeat later work:",
            *(f"  {display.one_line(name)}" for name in rewound),
            "Stop their agents before you resume: see docs/operate/runbook-sidecars.md#advance-a-checkpoint",
        ]
    if not any(held.values()):
        return [*lines, "No occurrences are held for review.", *resume]

    lines += [
        f"Held for review: {display.pluralize(sum(held.values()), 'occurrence')}. Work that was running or queued may "
        "have been done after the backup.",
        "Once the nodes are running, list it:",
        "  tenure job held --all-tenants",
    ]
    retry = ["To continue it (effects that the backup does not record are in doubt, and are not repeated):"]
    retry += [f"  tenure job retry '{tenant}/*' --state held --reason '...'" for tenant in tenants if held[tenant]]
    answer = [
        "Each occurrence is held at its first such effect. To answer whether the old cluster stopped before it:",
        *(f"  tenure dedup resolve --cause restored --tenant {tenant}" for tenant in tenants if held[tenant]),
    ]
    # A kill switch makes retries fail, so in that case list the resume command before the retry commands.
    return [*lines, *resume, *retry, *answer] if is_killed else [*lines, *retry, *resume, *answer]
