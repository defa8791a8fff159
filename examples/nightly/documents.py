"""Stands for your database: a SQLite file, named by DOCUMENTS, that all replicas share."""

import json
import os
import random
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager

PART_SIZE = 50
# A claim outlasts the purchases and a batch's 24 hours, or the next night would buy an unfinished batch again.
CLAIM_S = 36 * 3600
WORDS = ("invoice", "parcel", "refund", "contract", "meeting", "warranty", "Größe", "delivery", "price", "order")


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(os.environ["DOCUMENTS"], timeout=60)) as database, database:
        yield database


def create(count: int, customers: int) -> None:
    """Fill a new database with made-up documents. A few customers have many more than the others."""
    chance = random.Random(0)
    owners = chance.choices(range(customers), [1 / (rank + 3) for rank in range(customers)], k=count)
    rows = [(f"c{owner}", " ".join(chance.choices(WORDS, k=chance.randrange(50, 450)))) for owner in owners]
    with transaction() as database:
        database.execute("CREATE TABLE documents (id INTEGER PRIMARY KEY, customer, text, vector, night DEFAULT 0)")
        database.executemany("INSERT INTO documents (customer, text) VALUES (?, ?)", rows)


def claim_parts(night: float) -> dict[str, list[int]]:
    """Claim the documents that lack a vector, and split them into parts. Each customer's first part comes first."""
    with transaction() as database:
        database.execute("UPDATE documents SET night = ? WHERE vector IS NULL AND night < ?", (night, night - CLAIM_S))
        rows = database.execute(
            "SELECT (row_number() OVER (PARTITION BY customer ORDER BY id) - 1) / ? AS part, customer, id"
            " FROM documents WHERE night = ? ORDER BY part, customer, id",
            (PART_SIZE, night),
        )
        parts: dict[str, list[int]] = {}
        for number, customer, id in rows:
            parts.setdefault(f"{customer}-{number}", []).append(id)
    return parts


def release(ids: Sequence[int], claimed_before: float) -> None:
    """Offer documents to the next night. A later night's claim stays, so this is safe to repeat."""
    with transaction() as database:
        rows = [(id, claimed_before) for id in ids]
        database.executemany("UPDATE documents SET night = 0 WHERE id = ? AND night < ?", rows)


def read(ids: Sequence[int]) -> dict[int, str]:
    with transaction() as database:
        return dict(database.execute(f"SELECT id, text FROM documents WHERE id IN ({','.join('?' * len(ids))})", ids))


def save(vectors: Mapping[int, Sequence[float]]) -> None:
    with transaction() as database:
        rows = [(json.dumps(vector), id) for id, vector in vectors.items()]
        database.executemany("UPDATE documents SET vector = ? WHERE id = ?", rows)
