"""A shortened error keeps its cause, wherever it is shown."""

import pytest
from tenure._base.remedies import STORE_ELSEWHERE
from tenure.v1 import job_pb2

from sidecar.cli.explain_summary import clip
from sidecar.cli.jobs.retry_batch import _cause
from sidecar.text.brief_errors import brief_error, error_with_remedy, shorten

ERRORS = {
    "余额不足": "ValueError: 余额不足" + "请稍后再试" * 200,
    "quota_exceeded": 'ApiError: {"code":"quota_exceeded","ids":[' + "1," * 900 + "1]}",
    "card_declined": 'ApiError: {"ids":[' + "1," * 900 + '1],"code":"card_declined"} (402)',
    "disk is full": "exit status 1: old flag, see https://x.test/a\n" + "copied a file\n" * 250 + "fatal: disk is full",
}


def preview_retry(error):
    return _cause(job_pb2.Occurrence(error=error))


@pytest.mark.parametrize("cause", ERRORS)
@pytest.mark.parametrize("show", [shorten, brief_error, error_with_remedy, clip, preview_retry])
def test_long_error_keeps_its_type_and_cause(show, cause):
    shown = show(ERRORS[cause])
    assert cause in shown and ERRORS[cause].partition(":")[0] in shown and len(shown) <= 900


def test_cause_outlasts_the_clients_advice():
    error = (
        "nobody was asked to approve email, because a replay may not come to the same request: the result of fetch "
        f"is not stored (it has 4000215 bytes, more than 1048576. {STORE_ELSEWHERE}). "
        "Return plain data or a reference, and then retry the occurrence"
    )
    assert brief_error(error).endswith("fetch is not stored (it has 4000215 bytes, more than 1048576)")


def test_cut_exposes_no_credential_and_fits():
    for after in range(120):
        shown = shorten("x" * 400 + "?api_key=hunter2&" + "y" * after)
        assert "2" not in shown and len(shown) <= 300


def test_cut_leaves_no_partial_command():
    assert "--reason" not in shorten("timed out " * 40 + f"`tenure dedup resolve {'k' * 99} --reason x`")
