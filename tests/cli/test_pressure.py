"""`tenure limit follow`: the signals of a vLLM server hold a shared limit."""

from __future__ import annotations

import asyncio
import sys
from subprocess import PIPE

import pytest

from sidecar.cli.pressure import CACHE, OLD_CACHE, describe_pressure, parse_metrics
from sidecar.core.kernel.levels import LEVEL
from sidecar.web.http import HttpServer, text_response
from tests.cli.test_commands import CLEAN, tenure
from tests.docs.page import block
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, trigger, worker
from tests.support.waiting import eventually


def metrics(*engines):
    return "".join(
        f'vllm:num_requests_waiting{{engine="{number}",model_name="a}} b"}} {waiting}\n'
        f'vllm:num_requests_waiting_by_reason{{engine="{number}",reason="capacity"}} {waiting}\n'
        f'vllm:kv_cache_usage_perc{{engine="{number}",model_name="m"}} {cache}\n'
        for number, (waiting, cache) in enumerate(engines)
    )


@pytest.mark.parametrize(
    ("engines", "said"),
    [
        ([(2, 0.89)], ""),
        ([(0, 0.5), (0, 0.5)], ""),
        ([(1, 0), (2, 0)], "the queue of vLLM has length 3"),
        ([(0, 0.1), (0, 0.9)], "the KV cache of vLLM is 90% full"),
    ],
)
@pytest.mark.parametrize("name", [CACHE, "vllm:gpu_cache_usage_perc"])
def test_metrics_above_thresholds_count_as_busy(engines, said, name):
    assert describe_pressure(*parse_metrics(metrics(*engines).replace(CACHE, name)), waiting=3, cache=90) == said


@pytest.mark.process
def test_non_http_metrics_url_is_rejected(tmp_path):
    done = tenure("limit", "follow", "vllm", tmp_path.as_uri(), "--address", f"unix:{tmp_path}/none")
    assert done.returncode == 2 and "such as http://" in done.stderr


class Server(HttpServer):
    page = metrics((0, 0))

    async def handle(self, request, body, client):
        return text_response(200, self.page)


@pytest.mark.process
async def test_limit_backs_off_while_server_is_busy(tmp_path):
    server = Server()
    await server.start("127.0.0.1", 0)
    async with running_cluster(tmp_path) as cluster:
        machine = cluster[0].runtime.proposer.machine
        stubs = cluster.stubs()
        await eventually(lambda: machine.level == LEVEL)
        await apply(stubs, definition("digest", limits=["model"]))
        documented = block("guide/limits-and-budgets.md", "tenure limit follow model http://localhost:8000/")
        command = documented.replace("localhost:8000", f"127.0.0.1:{server.port}").split()[1:]
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "sidecar", *command, "--address", cluster[0].socket, env=CLEAN, stderr=PIPE
        )

        def reason():
            return getattr(machine.shared_limit("default", "model"), "held_reason", "")

        try:
            server.page = metrics((36, 0))
            await eventually(lambda: "has length 36" in reason(), 60)
            assert machine.shared_limit("default", "model").held_by == "tenure limit follow"
            for length in (37, 38):
                server.page = f"vllm:num_requests_waiting {length}\n"
                await eventually(lambda length=length: f"has length {length}" in reason(), 60)
            server.page = "<html>"
            await eventually(lambda: "ends in /metrics" in reason(), 60)
            async with worker(stubs, ["digest"], ttl_ms=600_000) as agent:
                await trigger(stubs, "digest")
                server.page = metrics((0, 0))
                assert (await agent.push("run_assigned")).run.job == "digest"
        finally:
            process.kill()
            _, warnings = await process.communicate()
            await server.stop()
    assert warnings.decode().count(f"{OLD_CACHE}, so --cache has no effect") == 1
