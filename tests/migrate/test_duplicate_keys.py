"""A duplicate key stops an import exactly if it can change a job."""

import json
import re

import pytest
import yaml

from sidecar.files.errors import FileError
from tests.cli.jobs.test_imports import FULL, cronjobs


def convert(text):
    return [(each.definition, each.command) for each in cronjobs(text)[0]]


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["CronJob", "List", "CronJobList"])
def test_only_unused_keys_may_repeat(kind):
    document = yaml.safe_load(FULL)
    text = json.dumps(document if kind == "CronJob" else {"kind": kind, "items": [document]})
    expected = convert(text)
    accepted = set()
    for key in re.finditer(r'"(\w+)": ', text):
        try:
            found = convert(f"{text[: key.start()]}{key[0]}0, {text[key.start() :]}")
        except FileError as error:
            assert "appears twice" in str(error)
        else:
            assert found == expected, key[1]
            accepted.add(key[1])
    assert accepted >= {"apiVersion", "annotations", "note", "restartPolicy", "cpu", "secretKeyRef"}


def test_remark_names_both_lines():
    (_,), lines = cronjobs(FULL + "          dnsPolicy: Default\n" * 2 + "---\n{kind: Service, spec: 1, spec: 2}")
    assert lines[0] == "k8s:32: key 'dnsPolicy' appears twice, first on line 31; the import does not use it"


@pytest.mark.parametrize("spec", ["*shared", "{<<: *shared}"])
def test_key_is_used_through_an_alias(spec):
    with pytest.raises(FileError, match="'suspend' appears twice"):
        cronjobs(f"kind: CronJob\nx: &shared {{suspend: false, suspend: true}}\nspec: {spec}")
