"""The hand-written loop of docs/guide/agent-loops.md. tests/typescript/test_guide.py has its twin."""

import re
import sys

import pytest

from tests.docs import tool_loops
from tests.docs.page import block
from tests.support import sidecars

pytestmark = pytest.mark.process

PROGRAM = """
import json, os, signal, sys, uuid
import requests, tenure

plan = json.loads(sys.argv[1])

def die_at(point):
    if plan["killed"] == point:
        os.kill(os.getpid(), signal.SIGKILL)

async def notify(to):
    with requests.Session() as session:
        session.trust_env = False
        response = session.post(f"{plan['url']}/{to}", timeout=30)
    die_at(f"write {to}")
    if response.status_code == 429 and plan["tells_model"]:
        raise tenure.NotDone("busy")
    response.raise_for_status()
    return "sent"

TOOLS = {"notify": notify}
EXAMPLE

@tenure.step
async def ask(results):
    die_at(f"turn {len(results)}")
    left = plan["wanted"][sum(not each.startswith("Error") for each in results if each) :]
    return ["notify", {"to": left[0]}, uuid.uuid4().hex] if left and len(results) < 6 else None

agent = tenure.Agent("loop")

@agent.job(plan["job"])
async def handler(run):
    results = []
    while call := await ask(results):
        results.append(await use_tool(*call))
    if plan["deferrals"]:
        plan["deferrals"] -= 1
        raise tenure.NotNow(after=0.01)
    return results

agent.run()
"""


@pytest.fixture(scope="module")
def address():
    with sidecars.running_sync() as sidecar:
        yield sidecar.address


@pytest.mark.parametrize("form", ["async", "sync"])
@pytest.mark.parametrize("name", tool_loops.CASES)
async def test_loop_writes_what_the_model_wants(address, tmp_path, name, form):
    case = tool_loops.CASES[name]
    source = PROGRAM.replace("EXAMPLE", block("guide/agent-loops.md", "def use_tool"))
    if case.catches_all:
        source = source.replace("except tenure.NotDone", "except Exception")
    program = tmp_path / "loop.py"
    program.write_text(source if form == "async" else re.sub("async |await ", "", source))
    await tool_loops.check(case, address, [sys.executable, program])
