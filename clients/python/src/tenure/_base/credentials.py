"""Recognizes credentials by their names and their forms, so that they are neither stored nor shown."""

from __future__ import annotations

import base64
import functools
import re

__all__ = ["MASK", "has_secret", "is_credential", "mask_text", "name_of_pair"]

MASK = "***"

_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[\W_]+")
_NAME = re.compile(
    r"(password|passwd|passphrase|secrets?|token|credentials?|authorization|cookies?|(^|_)(o?auth|pwd|jwt|bearer)"
    r"|(api|access|auth|private|secret|signing|encryption|subscription)_?keys?|auth_headers?)$"
)
# These tokens name a thing or a position, and grant nothing.
_REFERENCE = re.compile(r"(page|next|continuation|sync|card|payment|idempotency|fencing|current)_token$")
_SIGNING_PARAMETER = re.compile(r"key|sig|appid|(.*-)?signature", re.IGNORECASE)
_PARAMETER = re.compile(r"""(?<=[?&])([\w.-]{1,64})=[^\s&#"'<>\\)]+""")
# In each pattern, the credential follows the first group. Every match needs one of the clues before its pattern, and
# those are much faster to search for.
_FORMS = [
    (clues.split(), re.compile(pattern))
    for clues, pattern in (
        ("@", r"""(://[^\s/:"']{0,256}:)[^\s/"']+(?=@)"""),
        ("@", r"(://)[\w-]{20,}(?=:?@)"),
        ("=", r"""(\b(?i:password|pwd)=)[^\s&;"'\\)]+"""),
        ("Bearer Basic", r"(\b(?:Bearer|Basic) )(?![A-Za-z][a-z]*\b(?![-=]))[\w.~+/=-]{6,}"),
        ("/", r"(/services/T\w+/B\w+/|/api/webhooks/\d+/|/bot\d+:)[\w-]+"),
        ("_ xox", r"(\b(?:[sr]k_live_|[sr]k_test_|whsec_|xox[abps]-|gh[ops]_|github_pat_))[\w-]+"),
        ("sk- AIza", r"(\b(?:sk-|AIza))[\w-]{20,}"),
    )
]
_SIGNED_QUERY = re.compile(r"""\?(?:[^\s"'?]*&)?(?:sig|(?:[\w-]*-)?signature)=[^\s"']*""", re.IGNORECASE)
BEARER_LENGTH_MIN = 12


@functools.lru_cache(maxsize=1024)
def is_credential(name: str) -> bool:
    """Return whether an attribute, a key or a header of this name holds a credential."""
    words = _WORD_BOUNDARY.sub("_", name).lower()
    return bool(_NAME.search(words)) and not _REFERENCE.search(words)


def mask_text(text: str) -> str:
    """Mask the passwords and keys in URLs and connection strings, and the keys that have a well-known form."""
    for clues, form in _FORMS:
        for clue in clues:
            if clue in text:
                text = form.sub(rf"\g<1>{MASK}", text)
                break
    return _PARAMETER.sub(_mask_parameter, text) if "=" in text else text


def has_secret(text: str) -> bool:
    """Return whether a text has a password or a key in a known form.

    Such a text is not stored, so this is stricter than `mask_text`. A signed URL or a link with a token grants only one
    thing, and does not count.
    """
    if "=" in text:
        text = _SIGNED_QUERY.sub("", text)
        if any(name.lower() != "token" and is_credential(name) for name in _PARAMETER.findall(text)):
            return True
    forms = (form for clues, form in _FORMS if any(clue in text for clue in clues))
    return any(_is_secret_match(found) for form in forms for found in form.finditer(text))


def _is_secret_match(found: re.Match[str]) -> bool:
    """Return False for prose such as "Basic e-mail", for a keyword argument in code, and for a placeholder."""
    start = found[1]
    secret = found[0][len(start) :]
    if start == "Basic ":
        try:
            return b":" in base64.b64decode(secret, validate=True)
        except ValueError:
            return False
    if start == "Bearer ":
        return len(secret) >= BEARER_LENGTH_MIN
    is_argument = start.endswith("=") and found.string.endswith(("(", ", "), 0, found.start())
    return not is_argument and not secret.startswith((MASK, "${", "<"))


def _mask_parameter(found: re.Match[str]) -> str:
    name = found[1]
    return f"{name}={MASK}" if is_credential(name) or _SIGNING_PARAMETER.fullmatch(name) else found[0]


def name_of_pair(value: object) -> str:
    """Return the name in a pair such as ``("Authorization", "...")``, or "" for any other value."""
    if not isinstance(value, list | tuple) or len(value) != 2:
        return ""
    name = value[0].decode("latin-1") if issubclass(type(value[0]), bytes) else value[0]
    return name if issubclass(type(name), str) and re.fullmatch(r"[\w-]{1,64}", name) else ""
