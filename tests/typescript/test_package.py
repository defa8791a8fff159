"""The npm package as a user gets it: packed, installed in an empty directory, and used as its docs show."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from tenure.v1 import job_pb2
from tenure.v1.cluster_pb2 import GetStatusRequest

from scripts.check_install import verify_checksums
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.processes import Process
from tests.docs.page import Part, block, parts
from tests.docs.test_pages import NEED_NODE, ROOT, Reader
from tests.services.api import DEADLINE_S
from tests.services.cluster import Stubs
from tests.services.work import UNFINISHED, last, trigger
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

CLIENT = ROOT / "clients" / "typescript"
EXAMPLES = ROOT / "examples" / "typescript"
ELECTION = ROOT / "docs/guide/leader-election.md"
PAGES = [ELECTION, *(ROOT / f"docs/guide/{name}.md" for name in ("typescript", "customer-tasks", "slow-work"))]
TSC = CLIENT / "node_modules" / ".bin" / "tsc"
NODE = shutil.which("node") or "node"
PATIENCE_S = 60


def run(*command: object, folder: Path) -> str:
    done = subprocess.run(
        list(map(str, command)), cwd=folder, capture_output=True, text=True, timeout=300, input="", check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def tarball(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the tarball as `make dist` does."""
    out = tmp_path_factory.mktemp("dist")
    run(sys.executable, "scripts/dist.py", "npm", "--out", out, folder=ROOT)
    verify_checksums(out)
    (packed,) = out.glob("tenure-npm-*.tgz")
    return packed


@pytest.fixture(scope="module")
def project(tarball: Path) -> Iterator[Path]:
    """Return a new npm project with only the package and its dependencies, so without the optional peers."""
    with tempfile.TemporaryDirectory(prefix="t-") as name:  # Short, because `tenure dev` creates sockets in it.
        run("npm", "init", "-y", folder=Path(name))
        run("npm", "install", "--prefer-offline", "--no-audit", "--no-fund", tarball, folder=Path(name))
        yield Path(name)


def with_libraries(project: Path, folder: Path) -> Path:
    """Give ``folder`` the installed package, and the libraries of the client's lock file."""
    modules = folder / "node_modules"
    shutil.copytree(project / "node_modules" / "tenure", modules / "tenure")
    for library in (CLIENT / "node_modules").iterdir():
        (modules / library.name).symlink_to(library)
    return folder


def test_the_tarball_has_no_development_files(tarball: Path) -> None:
    with tarfile.open(tarball) as archive:
        names = {name.removeprefix("package/") for name in archive.getnames()}
    built = {name for name in names if re.fullmatch(r"dist/.*\.(js|d\.ts)", name) and ".test." not in name}
    assert names - built == {"package.json", "README.md", "LICENSE"}


def test_import_and_require_give_the_same_classes(project: Path) -> None:
    (project / "same.mjs").write_text("""
        import assert from "node:assert/strict";
        import { createRequire } from "node:module";
        const entries = { tenure: "Agent", "tenure/testing": "runHandler", "tenure/ai": "durable" };
        for (const [entry, known] of Object.entries(entries)) {
          const [imported, required] = [await import(entry), createRequire(import.meta.url)(entry)];
          assert.equal(typeof required[known], "function");
          for (const name of Object.keys(required)) assert.equal(imported[name], required[name], name);
        }
    """)
    run(NODE, "same.mjs", folder=project)
    assert not any((project / "node_modules" / peer).exists() for peer in ("@opentelemetry", "ai"))


def test_adapter_works_in_both_module_systems(project: Path, tmp_path: Path) -> None:
    program = """
        import { generateText } from "ai";
        import { MockLanguageModelV3 } from "ai/test";
        import { durable } from "tenure/ai";
        import { runHandler } from "tenure/testing";
        const answer = { content: [{ type: "text", text: "hello" }], finishReason: { unified: "stop" } };
        const usage = { inputTokens: {}, outputTokens: {} };
        const model = new MockLanguageModelV3({ doGenerate: { ...answer, usage, warnings: [] } as never });
        const handler = async () => (await durable(generateText)({ model, prompt: "hi" })).text;
        const ended = runHandler(handler, { crashAfter: 2, attempts: 2 });
        ended.then(({ result }) => console.log(result, model.doGenerateCalls.length));
    """
    folder = with_libraries(project, tmp_path)
    names = ("loop.mts", "loop.cts")
    for name in names:
        (folder / name).write_text(program)
    run(TSC, "--strict", "--skipLibCheck", "--module", "node16", "--types", "node", *names, folder=folder)
    assert [run(NODE, name, folder=folder) for name in ("loop.mjs", "loop.cjs")] == ["hello 1\n"] * 2


def test_both_module_systems_pass_the_type_check(project: Path) -> None:
    program = """
        import { Agent, effect, Permanent, type Run, step } from "tenure";
        import { runHandler } from "tenure/testing";
        const length = step("length", (text: string) => text.length);
        const send = effect("send", async (mail: { to: string }) => length(mail.to), { key: "to" });
        const word = step("word", () => "four");
        // @ts-expect-error The argument has no such property.
        effect("send", async (mail: { to: string }) => mail.to, { key: "from" });
        async function handler(run: Run): Promise<number> {
          // @ts-expect-error A token does not fit into a number.
          const token: number = run.token;
          if (!token) throw new Permanent("no token");
          return await send({ to: await word() });
        }
        new Agent("typed").job("typed", handler);
        runHandler(handler).then((ended) => console.log(ended.state, ended.result));
    """
    for name in ("typed.mts", "typed.cts"):
        (project / name).write_text(program)
    run(TSC, "--strict", "--module", "node16", "--target", "es2022", "typed.mts", "typed.cts", folder=project)
    assert 'require("tenure")' in (project / "typed.cjs").read_text()
    assert [run(NODE, name, folder=project) for name in ("typed.mjs", "typed.cjs")] == ["succeeded 4\n"] * 2


@pytest.fixture
def directory(project: Path) -> Iterator[Path]:
    """Return a directory that has the package, and no cluster of an earlier test."""
    with tempfile.TemporaryDirectory(prefix="t-") as name:
        Path(name, "node_modules").symlink_to(project / "node_modules")
        yield Path(name)


@pytest.mark.usefixtures("manual")
@pytest.mark.parametrize("name", sorted(NEED_NODE))
async def test_documented_snippets_work(directory: Path, name: str) -> None:
    reader = Reader(ROOT / name, directory)
    reader.environment["PATH"] = f"{Path(NODE).parent}:{reader.environment['PATH']}"
    try:
        for part in parts(reader.page):
            try:
                await reader.read(part)
            except AssertionError as error:
                raise AssertionError(f"{name}:{part.line}: {error}") from None
    finally:
        async with AsyncExitStack() as closing:
            for terminal in reader.terminals.values():
                closing.push_async_callback(terminal.close)


@pytest.mark.usefixtures("manual")
async def test_election_guides_standby_replaces_killed_leader(project: Path) -> None:
    (project / "poller.mjs").write_text(block("guide/leader-election.md", "new Agent("))
    reader = Reader(ELECTION, project)
    start = ("start", f"{NODE} poller.mjs")
    leads = ("says", r"leading with fencing token \d")
    leader = ("terminal", "leader")
    standby = ("terminal", "standby")
    steps = [leader, start, leads, standby, start, leader, ("key", "^\\"), standby, leads]
    with sidecars.running_sync() as sidecar:
        reader.environment["TENURE_ADDRESS"] = sidecar.address
        await reader.work_through(Part(kind, text, 0) for kind, text in steps)


@pytest.mark.usefixtures("manual")
def test_the_snippets_of_the_manual_pass_the_type_check(project: Path, tmp_path: Path) -> None:
    folder = with_libraries(project, tmp_path)
    shutil.copy(Path(__file__).with_name("typed_usage.mts"), folder)
    shutil.copy(EXAMPLES / "tasks.ts", folder / "tasks.mts")
    before = ""
    for page, part in ((each, one) for each in PAGES for one in parts(each)):
        if part.kind == "before":
            before = part.text
        elif part.kind == "ts":
            agent = 'declare const agent: import("tenure").Agent;' if "new Agent(" not in part.text else ""
            # A snippet that starts with a file's name is a file of a bundled application.
            named = re.match(r"// (\S+\.ts)\n", part.text)
            file = folder / (f"app/{named[1]}" if named else f"{page.stem}-line{part.line}.mts")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(f"{agent} {before}\n{part.text}\n")
        if part.is_block:
            before = ""
    for module, pattern in (("node16", "*.mts"), ("preserve", "app/**/*.ts")):
        files = sorted(folder.glob(pattern))
        assert files
        run(TSC, "--strict", "--noEmit", "--skipLibCheck", "--module", module, "--types", "node", *files, folder=folder)


# ---- the examples ----------------------------------------------------------------------------------------------------


def test_examples_use_tested_dependency_versions() -> None:
    asked, tested = (json.loads((folder / "package.json").read_text()) for folder in (EXAMPLES, CLIENT))
    assert (asked["dependencies"] | asked["devDependencies"]).items() <= tested["devDependencies"].items()


@pytest.fixture(scope="module")
def examples(project: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Compile the examples with their strict settings, and return the directory of the programs."""
    folder = tmp_path_factory.mktemp("examples") / "typescript"
    shutil.copytree(EXAMPLES, folder, ignore=shutil.ignore_patterns("node_modules", "build"))
    run("npm", "run", "build", folder=with_libraries(project, folder))
    return folder / "build"


@pytest.fixture(scope="module")
def sidecar() -> Iterator[sidecars.Process]:
    with sidecars.running_sync() as process:
        yield process


@pytest.fixture
async def stubs(sidecar: sidecars.Process) -> AsyncIterator[Stubs]:
    stubs = Stubs(sidecar.address)

    async def has_its_level() -> bool:
        status = await stubs.cluster.GetStatus(GetStatusRequest(), timeout=DEADLINE_S)
        return status.feature_level.level == LEVEL

    async with stubs.channel:
        await eventually(has_its_level, PATIENCE_S)
        yield stubs


@asynccontextmanager
async def running(program: Path, sidecar: sidecars.Process, **environment: str) -> AsyncIterator[Path]:
    """Run an example until it serves its job, and yield its log. Afterwards it must exit cleanly on SIGTERM."""
    log = program.with_suffix(".log")
    environment |= {"TENURE_ADDRESS": sidecar.address, "PATH": os.environ["PATH"]}
    process = Process(program.stem, [NODE, str(program)], environment, log, lambda _: None)
    await process.start()
    try:
        await eventually(lambda: "serving" in log.read_text() or not process.running, PATIENCE_S)
        assert process.running
        yield log
        await process.stop(PATIENCE_S)
        assert process.exit_status == 0
    finally:
        await process.kill()
        print(log.read_text())


@asynccontextmanager
async def stand_in(respond: Callable[[web.Request], Awaitable[web.Response]]) -> AsyncIterator[str]:
    """Answer every POST on a loopback port with ``respond``, and yield the URL."""
    app = web.Application()
    app.router.add_post("/{path:.*}", respond)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    finally:
        await runner.cleanup()


async def outcome(stubs: Stubs, job: str, payload: object = None) -> job_pb2.Occurrence:
    """Trigger the job if there is a payload. Return its newest occurrence once that has ended."""
    if payload is not None:
        await trigger(stubs, job, payload=json.dumps(payload).encode())

    async def has_ended() -> bool:
        return (await last(stubs, job)).state not in UNFINISHED

    await eventually(has_ended, PATIENCE_S)
    return await last(stubs, job)


async def test_an_invoice_is_validated_traced_and_charged_once(
    examples: Path, sidecar: sidecars.Process, stubs: Stubs
) -> None:
    charges = []
    rejections = [429]

    async def charge(request: web.Request) -> web.Response:
        if rejections:
            return web.Response(status=rejections.pop())
        charges.append(await request.json())
        return web.Response(text="R-1")

    invoice = {"invoice": "A-17", "cents": 4200}
    async with stand_in(charge) as url, running(examples / "invoice.js", sidecar, PAYMENTS_URL=url) as log:
        for _ in range(2):
            charged = await outcome(stubs, "invoice", invoice)
            assert charged.state == job_pb2.OCCURRENCE_STATE_SUCCEEDED
            assert json.loads(charged.result) == {"receipt": "R-1"}
        rejected = await outcome(stubs, "invoice", {"invoice": "A-18", "cents": -1})
        assert rejected.state == job_pb2.OCCURRENCE_STATE_FAILED and "cents" in str(rejected)
    assert charges == [invoice]
    spans = log.read_text().split("\n}\n")
    parent = re.search(r"spanId: '(\w+)'", next(span for span in spans if "name: 'charge'" in span))
    assert parent and any(f" id: '{parent[1]}'" in span and "tenure.job" in span for span in spans)


async def test_ticket_gets_one_reply_despite_throttling(
    examples: Path, sidecar: sidecars.Process, stubs: Stubs
) -> None:
    def call(name: str, **arguments: str) -> dict[str, Any]:
        function = {"name": name, "arguments": json.dumps(arguments)}
        return {"tool_calls": [{"id": name, "type": "function", "function": function}]}

    script = [call("findOrder", order="7"), call("reply", text="It has shipped."), None, {"content": "Replied."}]
    requests = []

    async def model(request: web.Request) -> web.Response:
        requests.append(await request.json())
        message = script[len(requests) - 1]
        if message is None:
            return web.json_response({"error": {"message": "slow down"}}, status=429, headers={"Retry-After": "1"})
        choice = {"index": 0, "message": {"role": "assistant", **message}}
        choice["finish_reason"] = "stop" if "content" in message else "tool_calls"
        usage = {"prompt_tokens": 100, "completion_tokens": 10, "total_tokens": 110}
        return web.json_response({"model": "gpt-4o-mini", "choices": [choice], "usage": usage})

    async with (
        stand_in(model) as url,
        running(examples / "support.js", sidecar, OPENAI_BASE_URL=url, OPENAI_API_KEY="none") as log,
    ):
        answered = await outcome(stubs, "support", {"ticket": "T-1", "text": "Where is order 7?"})
    assert (answered.state, answered.result) == (job_pb2.OCCURRENCE_STATE_SUCCEEDED, b"Replied.")
    assert len(requests) == len(script) and requests[1]["messages"][-1]["content"] == "shipped on Monday"
    assert requests[3]["messages"] == requests[2]["messages"]
    assert re.findall("^reply to .*", log.read_text(), re.MULTILINE) == ["reply to T-1: It has shipped."]


async def test_the_express_server_serves_the_job_that_a_request_triggers(
    examples: Path, sidecar: sidecars.Process, stubs: Stubs
) -> None:
    async with running(examples / "server.js", sidecar, PORT="0") as log, aiohttp.ClientSession() as http:
        await eventually(lambda: "listening on" in log.read_text(), PATIENCE_S)
        (url,) = re.findall(r"listening on (\S+)", log.read_text())
        async with asyncio.timeout(PATIENCE_S), http.post(f"{url}/exports/ann") as response:
            assert response.status == 202
        exported = await outcome(stubs, "export")
    assert (exported.state, exported.result) == (job_pb2.OCCURRENCE_STATE_SUCCEEDED, b"ann.csv")
    assert log.read_text().count("ann.csv is ready") == 1
