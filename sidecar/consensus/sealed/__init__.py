"""The sealed rows (sealed_rows.py) on disk: their database, its reads and writes, its scrub, and its copies."""
