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
from ._errors import shorten

DEFAULT_PORT = 8080
VISIBLE_ASCII = re.compile("[!-~]+")
# A node takes 16 KiB of headers, and a token file may be in UTF-16.
MAX_TOKEN_FILE_BYTES = 64 << 10
# Many times the size of a machine's trust store.
MAX_CA_FILE_BYTES = 16 << 20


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
        tls = _trust(Path(cacert)) if cacert else ssl.create_default_context()
    return Settings(Nodes([Endpoint(url, tls) for url in urls]), bearer, timeout)


def _trust(cacert: Path) -> ssl.SSLContext:
    try:
        data = _read_file(cacert, MAX_CA_FILE_BYTES)
        if cacert.is_file():  # OpenSSL accepts more kinds of PEM in a file.
            return ssl.create_default_context(cafile=cacert)
        # A pipe can be read only once. An empty text would mean the system's CAs.
        return ssl.create_default_context(cadata=data.decode("ascii", "ignore") + "\n")
    except OSError as error:
        name = shorten(str(cacert))
        raise OSError(f"cannot read the CA in {name}: {error}") from error


def _read_file(path: Path, max_bytes: int) -> bytes:
    try:
        with path.open("rb") as file:
            data = file.read(max_bytes + 1)
    except OSError as error:
        error.filename = shorten(str(path))
        raise
    if len(data) > max_bytes:
        raise OSError(f"{path} is larger than {max_bytes} bytes")
    return data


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
            raise ValueError(f"{shorten(endpoint)!r} is not {expected}") from None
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
    if "@" in url.netloc or url.query or not VISIBLE_ASCII.fullmatch(endpoint):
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
            data = _read_file(self._source, MAX_TOKEN_FILE_BYTES)
            is_utf16 = data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            text = data.decode("utf-16" if is_utf16 else "utf-8-sig", "replace")
            name = f"the token in {self._source}"
        else:
            text = self._source
            name = "the token"
        if not VISIBLE_ASCII.fullmatch(text.strip()):
            raise ValueError(f"{name} must be one line of visible ASCII characters")
        return text.strip()
