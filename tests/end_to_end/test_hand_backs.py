"""One real process hands a run back twice: because its sidecar is frozen, and because it shuts down."""

import asyncio
import re
import sys

import pytest

from tests.cli.cluster.scenes import paste
from tests.end_to_end.test_protected_jobs import clients_of, node_in

pytestmark = pytest.mark.process

AGENT = """
import asyncio, os, signal, sys, tenure

agent = tenure.Agent("shop", timeout=3)
sidecar = int(sys.argv[1])

@agent.job("order")
{kind} order(run):
    if run.attempt == 1:
        os.kill(sidecar, signal.SIGSTOP)
        try:
            {wait}run.checkpoint(b"1")
        finally:
            os.kill(sidecar, signal.SIGCONT)
    os.kill(os.getpid(), signal.SIGTERM)
    {linger}

agent.run(finish_timeout=0)
"""
FORMS = {
    "async": {"kind": "async def", "wait": "await ", "linger": "await asyncio.Event().wait()"},
    "sync": {"kind": "def", "wait": "", "linger": "run.wait_cancelled(600)"},
}


@pytest.mark.parametrize("form", FORMS)
async def test_explain_tells_an_outage_from_a_shutdown(tmp_path, monkeypatch, form):
    node = node_in(tmp_path / "node")
    monkeypatch.setenv("TENURE_ADDRESS", node.address)
    async with clients_of(node) as (operator, _):
        await operator.apply_job("order", owner="team", runbook_url="https://runbooks.test/job")
        await operator.trigger_job("order")
        program = AGENT.format(**FORMS[form])
        replica = await asyncio.create_subprocess_exec(sys.executable, "-c", program, str(node.process.pid))
        try:
            assert await asyncio.wait_for(replica.wait(), 120) == 0
        finally:
            if replica.returncode is None:
                replica.kill()
        text = (await paste("tenure explain order")).text
    assert re.search(r"Attempt 1.*Handed back \(not counted\): OperationTimeout", text), text
    assert re.search(r"\nerror .*its agent was stopping.*Attempt 2[^\n]*Handed back", text, re.DOTALL), text
