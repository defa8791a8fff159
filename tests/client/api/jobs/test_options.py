"""The values that describe jobs and occurrences."""

from tenure._api.jobs.options import job_info
from tenure._inspection.identity.arguments import digest
from tenure.v1 import job_pb2


def test_values_identify_a_call_as_in_0_7():
    job = job_info(job_pb2.Job(name="a", recent=[job_pb2.Occurrence(job="a")]))
    assert digest(job) == "2f037fc0707bec1553211717cd74f1c5cf82e4e82ed7e7af21c4172ae856ecce"
