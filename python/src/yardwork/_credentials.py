"""Recognizes credentials among the caller's settings, which the integrations must not send."""

from __future__ import annotations

import re
from urllib.parse import unquote

_NAME = re.compile(
    r"(PASSWORD|PASSWD|PASSPHRASE|SECRET|(API|ACCESS|SECRET|PRIVATE)_?KEY|CONNECTION_STRING)$"
    # The special tokens of a tokenizer are settings.
    r"|(?<!BOS_|EOS_|PAD_|UNK_|SEP_|CLS_)(?<!MASK_)TOKEN$",
    re.IGNORECASE,
)
# A password before the host, a token in place of an HTTP user, or either in the query.
_URI = re.compile(
    r"://[^/:]*:(?!\d+/).*@|^https?://[^/]*@|[?&;=]\w*(password|passwd|pwd|token|secret)=",
    re.IGNORECASE,
)


def is_credential(name: str, value: str) -> bool:
    return bool(_NAME.search(name) or _URI.search(value) or _URI.search(unquote(value)))


def secret_name(variable: str) -> str:
    """A name for the secret that would replace a variable."""
    return variable.lower().replace("_", "-")
