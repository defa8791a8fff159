"""The forms of durable calls that predate the decorators, and the records of older releases."""
