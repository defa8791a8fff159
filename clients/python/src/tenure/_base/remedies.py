"""Advice that the messages of several parts share."""

STORE_ELSEWHERE = (
    "The limit is fixed. Store the data elsewhere, and keep only a reference: "
    "docs/guide/steps-and-effects.md#large-results"
)
