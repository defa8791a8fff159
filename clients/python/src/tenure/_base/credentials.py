"""Recognizes credentials by their names and their forms, so that they are neither stored nor shown."""

from __future__ import annotations

import base64
import functools
import re
from collections.abc import Iterator

MASK = "***"
# The key of a step or an effect. The first group ends its occurrence's key, and the rest can be a digest of a password.
CALL_KEY = re.compile(r"(-\d+-[0-9a-f]{24}[-/])[\w/-]+")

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
# A name that is given a value, as in code, JSON, a header or a command. The value starts where the match ends.
_LABEL = re.compile(
    r"""(?<![\w-])(?:(?P<name>(?:(?i:api) )?[\w-]{1,64})\\?["']?(?P<sign>: ?|=| = )|(?P<option>--[\w-]{1,64}) (?!-))"""
    r"""(?:b?\\?["'])?(?:(?:Bearer|Basic|Token) )?""",
    re.ASCII,
)
_VALUE = re.compile(r"""(?<=["'])[^\s"'\\]+|[^\s"'\\,;&(){}\[\]<>=][^\s"'\\,;&)}\]]*""")
# Ends at any character after which a URL, a command or a sentence can continue.
_SHORT_VALUE = re.compile(r"(?:[\w.~+/%!*^@-]|\$(?![({]|IFS))+=*", re.ASCII)
# After a colon, these say what is wrong with a credential, as in "token: expired".
_WORDS = re.compile(r"(?:[A-Za-z][a-z]{0,12}(?:_[a-z]+)*|[A-Z]{1,12}(?:_[A-Z]+)*|\d{1,7})[.:]?")
_CURRENCY = re.compile(r"[A-Z]{2,5}")
URL_KEY_LENGTH_MIN = 16


@functools.lru_cache(maxsize=1024)
def is_credential(name: str) -> bool:
    """Return whether an attribute, a key or a header of this name holds a credential."""
    words = _WORD_BOUNDARY.sub("_", name).lower()
    return bool(_NAME.search(words)) and not _REFERENCE.search(words)


def mask_text(text: str) -> str:
    """Mask the passwords and keys in URLs and connection strings, and the keys that have a well-known form.

    Stored digests depend on the result, so add any new form to `mask_error` instead.
    """
    for clues, form in _FORMS:
        for clue in clues:
            if clue in text:
                text = form.sub(rf"\g<1>{MASK}", text)
                break
    return _PARAMETER.sub(_mask_parameter, text) if "=" in text else text


def mask_error(text: str) -> str:
    """Like `mask_text`, but also mask any value that follows the name of a credential."""
    return _mask_labelled(mask_text(text), _VALUE)


def mask_for_approver(data: object, name: str = "", *, is_secret: bool = False) -> object:
    """Mask the credentials in JSON data, and as little else as possible. Numbers and the structure always stay.

    A model may have written a text, so a mask within it never covers more than one word.
    """
    is_secret = is_secret or is_credential(name)
    if isinstance(data, dict):
        return {key: mask_for_approver(each, key, is_secret=is_secret) for key, each in data.items()}
    if isinstance(data, list):
        # An item can name the next, as in ("Authorization", "...") or ["login", "--token", "..."].
        options = [each if _is_option(each) else "" for each in data]
        names = ["", name_of_pair(data)] if len(data) == 2 else ["", *options]
        return [
            mask_for_approver(each, label if _is_one_value(each) else "", is_secret=is_secret)
            for label, each in zip(names, data, strict=False)
        ]
    if not isinstance(data, str) or not data:
        return data
    is_currency = name.lower().endswith("token") and _CURRENCY.fullmatch(data)
    if is_secret and not is_currency:
        return MASK
    for _, form in _FORMS:
        data = form.sub(_mask_first_word, data)
    return _mask_labelled(data, _SHORT_VALUE)


def _is_option(item: object) -> bool:
    return isinstance(item, str) and re.fullmatch(r"--[\w-]{1,64}", item) is not None


def _is_one_value(item: object) -> bool:
    return isinstance(item, str) and not item.startswith("--") and re.fullmatch(r"(\w+ )?\S+", item) is not None


def _mask_first_word(found: re.Match[str]) -> str:
    word = _SHORT_VALUE.match(found[0], len(found[1]))
    return found[1] + MASK + found[0][word.end() :] if word and _is_secret_match(found) else found[0]


def find_labelled_secrets(text: str) -> list[str]:
    """Return the values that follow the names of credentials."""
    return [value[0] for value in _find_labelled(text, _VALUE)]


def _mask_labelled(text: str, value_form: re.Pattern[str]) -> str:
    parts: list[str] = []
    end = 0
    for value in _find_labelled(text, value_form):
        parts += [text[end : value.start()], MASK]
        end = value.end()
    return "".join(parts) + text[end:]


def _find_labelled(text: str, value_form: re.Pattern[str]) -> Iterator[re.Match[str]]:
    end = 0
    for label in _LABEL.finditer(text):
        if label.start() >= end and (value := _find_secret_after(label, value_form)):
            end = value.end()
            yield value


def _find_secret_after(label: re.Match[str], value_form: re.Pattern[str]) -> re.Match[str] | None:
    name, text = label["name"] or label["option"], label.string
    is_url_key = _SIGNING_PARAMETER.fullmatch(name) and text.endswith(("?", "&"), 0, label.start())
    value = value_form.match(text, label.end()) if is_url_key or is_credential(name) else None
    if value is None or value[0].startswith(MASK):
        return None
    if is_url_key:  # A short key, or a path, names a thing.
        is_secret = name.lower() != "key" or (len(value[0]) >= URL_KEY_LENGTH_MIN and "/" not in value[0])
    else:
        is_secret = label["sign"] in ("=", " = ", None) or not _WORDS.fullmatch(value[0])
    return value if is_secret else None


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
