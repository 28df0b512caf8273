"""JSON, by orjson if that is installed, because it is many times faster on long values."""

import json
import math
from contextlib import suppress
from typing import Any

try:
    import orjson
except ImportError:
    HAS_ORJSON = False
else:
    HAS_ORJSON = True

ENCODER = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"))
# orjson reserves many times the size of its input.
MAX_ORJSON_BYTES = 16 << 20


def to_json(body: object) -> bytes:
    if HAS_ORJSON:
        # `json` refuses dates and data classes, and its errors are the ones to raise.
        strict = orjson.OPT_PASSTHROUGH_DATETIME | orjson.OPT_PASSTHROUGH_DATACLASS
        with suppress(TypeError):
            return orjson.dumps(body, option=strict)
    return ENCODER.encode(body).encode()


def from_json(data: bytearray) -> Any:
    """Raises ValueError or RecursionError."""
    if HAS_ORJSON and len(data) <= MAX_ORJSON_BYTES:
        return orjson.loads(data)
    return json.loads(data.decode())


def checked_ttl(ttl: int | None) -> int | None:
    """orjson writes NaN and infinity as null, which would mean a permanent key."""
    if isinstance(ttl, float) and not math.isfinite(ttl):
        raise ValueError(f"a TTL must be a whole number of seconds, not {ttl}")
    return ttl
