"""A million events a day on three small voters."""
