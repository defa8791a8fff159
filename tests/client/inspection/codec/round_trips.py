"""Stores and rebuilds an error, and describes it for a comparison."""

from tenure._inspection.codec.exceptions import decode_error, encode_error
from tenure._inspection.library_errors.error_outcomes import list_outcomes
from tenure._jobs.library_errors.provider_errors import classify


def describe(error):
    return [type(error).__module__, type(error).__qualname__, str(error), list_outcomes(error), classify(error)]


def replayed(error):
    rebuilt = decode_error(encode_error(error))
    assert type(rebuilt) is type(error)
    assert describe(rebuilt) == describe(error)
    return rebuilt
