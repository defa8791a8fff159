"""An error about a limit names a real setting, a quota's command or the disk, or says that the limit is fixed."""

import ast
import re
from pathlib import Path

import pytest

import sidecar.core
from sidecar.config.settings import Settings
from sidecar.core import commands as c
from sidecar.core.kernel.context import reject_at_capacity
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.kernel.results import Reason
from sidecar.proposer import proposer
from sidecar.services.calls import errors, fields
from sidecar.services.calls.stream_quotas import StreamQuota, StreamsFullError
from sidecar.services.tenants import QUOTA_KINDS
from tests.core.job_world import WHO, World


def check(text):
    names = re.findall(r"\w+_max\b", text)
    assert all(name in Settings.__annotations__ for name in names), text
    assert names or "fixed" in text or "tenure tenant share" in text or "Enlarge the smallest" in text, text


def test_every_store_and_quota_names_its_remedy():
    world = World(level=LEVEL)
    quotas = sorted(world.machine.usage.keys() & set(QUOTA_KINDS))
    world.do(c.SetQuotas(tenant="small", most=tuple((kind, 1) for kind in quotas), **WHO))
    for usage in world.machine.usage.values():
        check(errors.error_from_rejection(usage.refusal("t", 1, beside=10**13)).message)
    for kind in quotas:
        check(errors.error_from_rejection(world.machine.usage[kind].refusal("small", 2)).message)


def test_every_other_limit_of_the_core_names_its_remedy():
    sources = (path.read_text() for path in Path(sidecar.core.__file__).parent.rglob("*.py"))
    nodes = (node for text in sources if "_FULL," in text for node in ast.walk(ast.parse(text)))
    calls = [node for node in nodes if isinstance(node, ast.Call) and node.args]
    rejections = [call for call in calls if re.fullmatch(r"Reason\.\w+_FULL", ast.unparse(call.args[0]))]
    assert rejections
    for call in rejections:
        assert ast.unparse(call.func) == "reject_at_capacity"
        reason, what, name, _ = call.args
        check(errors.error_from_rejection(reject_at_capacity(Reason[reason.attr], what.value, name.value, 1)).message)


@pytest.mark.parametrize(("kind", "quota"), [("watches", None), ("observers", None), ("watches", 0)])
def test_full_streams_name_their_remedy(kind, quota):
    with pytest.raises(StreamsFullError) as raised:
        StreamQuota(kind, 0, lambda *_: quota).acquire(["t"])
    check(str(raised.value))


def test_sizes_overloads_and_the_reference_name_their_remedy():
    listed = [row.meaning for reason, row in errors.table() if reason.endswith(("_FULL", "TOO_LARGE", "OVERLOADED"))]
    for text in (*listed, *proposer.SHED_LIMITS.values(), fields.too_large("payload", 2, 1).message):
        check(text)
