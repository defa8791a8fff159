"""The benchmark of many customers' tasks that are due together."""
