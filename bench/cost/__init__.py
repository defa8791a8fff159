"""The cost of every command and read, beside a small and a large state. ``timing.py`` is the command."""
