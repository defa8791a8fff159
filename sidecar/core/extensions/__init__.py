"""Features that attach to jobs through interfaces. Only the entry points of the core import them."""
