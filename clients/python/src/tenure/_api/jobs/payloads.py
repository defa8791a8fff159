"""Encodes a job's payload. A program that sends only plain data does not load the conversion of models."""

from __future__ import annotations

from contextlib import suppress

from tenure._base.serialization import encode_value


def encode_payload(payload: object) -> bytes:
    with suppress(Exception):
        return encode_value(payload, "payload")
    from tenure._base.job_values.encoding import encode_job_value

    return encode_job_value(payload, "payload")
