"""How much of a response is read, and whether it is one of Aspen's API.

An endpoint may be any server. Whatever passes these checks has the fields and types
that the rest of the library uses.
"""

import re
from typing import Any
from urllib.parse import parse_qsl

from ._endpoint import RawResponse, Request
from ._json import from_json

# JSON takes up to this many bytes for one byte of a key or a value.
ESCAPED = 6
# For a body without values, such as an error.
MAX_PLAIN_BYTES = 1 << 20
# For a body with written values. A watch gets at most the node's whole history.
MAX_WRITTEN_BYTES = ESCAPED * (17 << 20)
# For a body with a stored value. Legacy data may have any value that redb can hold.
MAX_STORED_BYTES = ESCAPED * (3 << 30)
# For the JSON outside of strings, which takes many times its size once it is parsed.
# A history has up to 160,000 changes, with 4 strings and about 35 other bytes each.
MAX_SYNTAX_BYTES = 8 << 20
MAX_STRINGS = 1_000_000
# For the key at which a page ends. A node takes no URL of more than 16 KiB.
MAX_KEY_BYTES = 64 << 10

INDEX = re.compile("[0-9]{1,20}")
# The start of a body with values, whichever of its fields comes first.
HAS_VALUES = re.compile(
    rb'\s*\{\s*"(key|value|ttl|index|changes|pairs|next|current'
    rb'|error"\s*:\s*\{\s*"code"\s*:\s*"conflict)"'
)


def is_too_large(raw: RawResponse, declared_bytes: int | None) -> bool:
    """Whether to stop reading. `raw` has the part of the body that has arrived."""
    if len(raw.body) <= MAX_PLAIN_BYTES:
        return False
    if raw.status not in (200, 409) or not HAS_VALUES.match(raw.body, 0, 100):
        return True
    # Only a read or a conflict has a stored value, and a node declares their length.
    if declared_bytes and (raw.index is not None or raw.status == 409):
        return declared_bytes > MAX_STORED_BYTES
    return max(len(raw.body), declared_bytes or 0) > MAX_WRITTEN_BYTES


def parse_index(header: str | None) -> int | None:
    return int(header) if header and INDEX.fullmatch(header) else None


def parse_body(request: Request, raw: RawResponse) -> dict[str, Any] | None:
    """The body of a success or of an error, or None if it is not from Aspen."""
    if raw.is_cut or _has_too_much_syntax(raw.body):
        return None
    try:
        body: dict[str, Any] = from_json(raw.body)
        is_valid = _is_success if raw.status == 200 else _is_error
        return body if isinstance(body, dict) and is_valid(request, raw, body) else None
    except (ValueError, LookupError, TypeError, RecursionError):
        return None


def _has_too_much_syntax(body: bytearray) -> bool:
    if len(body) <= MAX_SYNTAX_BYTES:
        return False
    unescaped = body.replace(b"\\\\", b"").replace(b'\\"', b"")
    if unescaped.count(b'"') > 2 * MAX_STRINGS:
        return True
    return sum(map(len, unescaped.split(b'"')[::2])) > MAX_SYNTAX_BYTES


def _is_success(request: Request, raw: RawResponse, body: dict[str, Any]) -> bool:
    """Another server's 200 must not pass for a missing key or a finished write."""
    path, _, query = request.target.partition("?")
    if not _is_number(body.get("index", 0)):
        return False
    if request.method != "GET":
        return "index" in body
    if path == "/api/count":
        return _is_number(body["count"])
    if path == "/api/watch":
        key = dict(parse_qsl(query)).get("key")
        return "index" in body and _are_changes(body["changes"], key)
    if parse_index(raw.index) is None:
        return False
    if path == "/api/kv":
        return _is_page(body, dict(parse_qsl(query, True)).get("after"))
    return isinstance(body["value"], str) and _is_number(body.get("ttl") or 0)


def _are_changes(changes: object, watched_key: str | None) -> bool:
    return isinstance(changes, list) and all(
        isinstance(change["key"], str)
        and watched_key in (None, change["key"])
        and isinstance(change["value"], str | None)
        and _is_number(change["index"])
        for change in changes
    )


def _is_page(body: dict[str, Any], after: str | None) -> bool:
    pairs, last = body["pairs"], body["next"]
    if last is not None:
        # `last` goes into the next request's URL, which cannot hold a surrogate.
        if not isinstance(last, str) or len(last.encode()) > MAX_KEY_BYTES:
            return False
        if after is not None and last <= after:  # The listing would never end.
            return False
    return isinstance(pairs, list) and all(
        isinstance(pair["key"], str) and isinstance(pair["value"], str)
        for pair in pairs
    )


def _is_error(request: Request, raw: RawResponse, body: dict[str, Any]) -> bool:
    code, message = body["error"]["code"], body["error"]["message"]
    if code == "key_not_found":
        if raw.index is not None and parse_index(raw.index) is None:
            return False
        is_for_key = request.target.startswith("/api/kv/")
        return is_for_key and request.method in ("GET", "DELETE")
    if code == "conflict" and not (
        isinstance(body["key"], str) and isinstance(body["current"], str | None)
    ):
        return False
    return isinstance(code, str) and isinstance(message, str)


def _is_number(value: object) -> bool:
    return type(value) is int and 0 <= value < 1 << 64
