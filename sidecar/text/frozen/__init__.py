"""The patterns for Tenure's own English, where its wording can no longer change.

For any other text, let the writer return the brief form or the fact too. tests/text/test_frozen.py ties each pattern
to its writer, or to a released text. The codes in stored reasons have their own parser, core/jobs/reasons.py.
"""
