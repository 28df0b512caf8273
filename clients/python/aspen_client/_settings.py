"""Reads the endpoints, the CA and the token, as people type and save them."""

import codecs
import ipaddress
import math
import os
import re
import ssl
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import SplitResult, urlsplit

from ._endpoint import Endpoint, Nodes

DEFAULT_PORT = 8080
VISIBLE_ASCII = re.compile("[!-~]+")


@dataclass(frozen=True)
class Settings:
    nodes: Nodes
    token: "Token | None"
    timeout: float


def read_settings(
    endpoints: str | Iterable[str] | None,
    cacert: str | os.PathLike[str] | None,
    token: str | None,
    token_file: str | os.PathLike[str] | None,
    timeout: float,
) -> Settings:
    if token is not None and token_file is not None:
        raise ValueError("give either token or token_file, not both")
    if not 0 < timeout < math.inf:
        raise ValueError("the timeout must be a positive number of seconds")
    if endpoints is None:
        endpoints = os.environ.get("ASPENCTL_ENDPOINTS", "").strip() or "127.0.0.1"
    cacert = cacert or os.environ.get("ASPENCTL_CACERT") or None
    token_file = token_file or os.environ.get("ASPENCTL_TOKEN_FILE")
    bearer = None
    if token is not None:
        bearer = Token(token)
    elif token_file:
        bearer = Token(Path(token_file).absolute())
    urls = parse_endpoints(endpoints, has_ca=bool(cacert), has_token=bool(bearer))
    tls = None
    if any(url.scheme == "https" for url in urls):
        try:
            tls = ssl.create_default_context(cafile=cacert)
        except OSError as error:
            raise OSError(f"cannot read the CA in {cacert}: {error}") from error
    return Settings(Nodes([Endpoint(url, tls) for url in urls]), bearer, timeout)


def parse_endpoints(
    endpoints: str | Iterable[str], *, has_ca: bool, has_token: bool
) -> list[SplitResult]:
    text = endpoints if isinstance(endpoints, str) else ",".join(endpoints)
    urls = []
    for endpoint in text.replace(",", " ").split():
        try:
            urls.append(_parse_url(endpoint, has_ca, has_token))
        except ValueError:
            expected = "the URL of a node, such as http://10.0.0.1:8080"
            raise ValueError(f"{endpoint!r} is not {expected}") from None
    if not urls:
        raise ValueError("the list of endpoints is empty")
    return urls


def _parse_url(endpoint: str, has_ca: bool, has_token: bool) -> SplitResult:
    if "://" in endpoint:
        url = urlsplit(endpoint.rstrip("/"))
    else:
        url = urlsplit("//" + endpoint.rstrip("/"))
        if url.port is None:
            url = url._replace(netloc=f"{url.netloc}:{DEFAULT_PORT}")
        # A token does not leave the machine unencrypted unless the URL says so.
        needs_tls = has_ca or (has_token and not _is_loopback(url.hostname or ""))
        url = url._replace(scheme="https" if needs_tls else "http")
    if url.scheme not in ("http", "https") or not url.hostname or url.port == 0:
        raise ValueError
    if url.username or url.query or not VISIBLE_ASCII.fullmatch(endpoint):
        raise ValueError
    # A proxy may need a path, but with one of these it would become part of each key.
    if re.search("/api/(kv|raw)(/|$)", url.path):
        raise ValueError
    return url


def _is_loopback(host: str) -> bool:
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


class Token:
    """A fixed token, or the one in a file."""

    def __init__(self, source: str | Path) -> None:
        self._source = source
        self.value = self._read()

    def reload(self) -> None:
        """Follows a rotation. A file that is being rewritten leaves the old token."""
        if isinstance(self._source, Path):
            with suppress(OSError, ValueError):
                if self._source.is_file():  # A pipe can be read only once.
                    self.value = self._read()

    def _read(self) -> str:
        if isinstance(self._source, Path):
            data = self._source.read_bytes()
            is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            text = data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")
            name = f"the token in {self._source}"
        else:
            text = self._source
            name = "the token"
        if not VISIBLE_ASCII.fullmatch(text.strip()):
            raise ValueError(f"{name} must be one line of visible ASCII characters")
        return text.strip()
