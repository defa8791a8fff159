"""Finds the duplicate keys in Kubernetes manifests that cannot change an imported job."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from sidecar.files.yaml_nodes import DuplicateKey, Items, Mapping, Node, Text, YamlError, as_list

# The keys that cronjob.py reads, each with those that it reads below. None stands for all keys.
Keys = dict[str, Any] | None
_CONTAINER: Keys = {
    **dict.fromkeys(("image", "command", "args", "workingDir")),
    "env": {"name": None, "value": None, "valueFrom": {}},
}
_POD: Keys = {"containers": _CONTAINER, "activeDeadlineSeconds": None, "terminationGracePeriodSeconds": None}
_JOB: Keys = {
    **dict.fromkeys(("backoffLimit", "activeDeadlineSeconds", "suspend", "parallelism", "completions")),
    "template": {"spec": _POD},
}
_SPEC: Keys = {
    **dict.fromkeys(("schedule", "timeZone", "concurrencyPolicy", "suspend", "startingDeadlineSeconds")),
    "jobTemplate": {"spec": _JOB},
}
_CRONJOB: Keys = {"metadata": dict.fromkeys(("name", "namespace", "labels")), "spec": _SPEC}


def find_unused(documents: Sequence[Node], errors: Sequence[YamlError]) -> set[YamlError]:
    """Return the errors that are only about a repeat of a key that the importer does not read."""
    duplicates = [each for each in errors if isinstance(each, DuplicateKey)]
    if not duplicates:
        return set()
    # An entry is identified by its value's node, which stays the same through an alias or a merge.
    used = {(key, id(value)) for each in documents for key, value in _entries_of_object(each)}
    return {each for each in duplicates if (each.key, id(each.kept)) not in used}


def _entries_of_object(node: Node, kind: str = "") -> Iterator[tuple[str, Node]]:
    for key, value in _entries(node, {"kind": {}}):
        yield key, value
        if not kind and isinstance(value, Text):
            kind = value.text
    if kind == "CronJob":
        yield from _entries(node, _CRONJOB)
    elif kind in ("List", "CronJobList"):
        for key, value in _entries(node, {"items": {}}):
            yield key, value
            for item in as_list(value):
                yield from _entries_of_object(item, kind.removesuffix("List"))


def _entries(node: Node, keys: Keys) -> Iterator[tuple[str, Node]]:
    """Yield the entries that ``keys`` selects, at any depth."""
    if isinstance(node, Items):
        # Only a pod's first container is imported.
        for item in node.items[:1] if keys is _CONTAINER else node.items:
            yield from _entries(item, keys)
    elif isinstance(node, Mapping):
        for key, entry in node.entries.items():
            if keys is None or key in keys:
                yield key, entry.value
                yield from _entries(entry.value, None if keys is None else keys[key])
