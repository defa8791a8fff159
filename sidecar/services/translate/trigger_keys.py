"""Hashes the keys of triggers. A key can name a customer, so the cluster never stores its text."""

from __future__ import annotations

import re
import unicodedata
from hashlib import blake2b

from sidecar.core.kernel.field_bounds import KEY_WORDS_BYTES_MAX
from sidecar.services.calls import fields as check

# A number is a word of its own, so that 4821 finds ORD4821.
_WORD = re.compile(r"\d+|[^\W\d_]+")
_WORD_HASH_BYTES = 6


def hash_trigger_key(key: str) -> str:
    return blake2b(unicodedata.normalize("NFC", check.key(key)).encode(), digest_size=16).hexdigest()


def trigger_record_key(job: str, key_hash: str) -> str:
    """Return the key of a trigger's record. Viewers can list records, so it has only a hash of the caller's key."""
    return f"trigger/{job}/{key_hash}"


def hash_words(text: str) -> bytes:
    """Join the hashes of the text's words.

    This allows a search: the result for "order 17" is a substring of the result for "shop/order-17".
    """
    words = _WORD.findall(unicodedata.normalize("NFC", text).casefold())
    return b"".join(blake2b(word.encode(), digest_size=_WORD_HASH_BYTES).digest() for word in words)


def words_to_store(key: str) -> bytes:
    """Return the hashes of a key's words. A long key keeps its end, because keys usually share their start."""
    return hash_words(key)[-KEY_WORDS_BYTES_MAX:]
