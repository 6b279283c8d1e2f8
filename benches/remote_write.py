"""Encodes remote write 1.0 requests for the benchmarks in this directory."""

import functools
import struct
from collections.abc import Iterable, Mapping

STALENESS_MARKER = struct.pack("<Q", 0x7FF0000000000002)


def varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + varint(value >> 7)


def field(number: int, content: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(content)) + content


@functools.lru_cache(maxsize=1 << 12)
def encode_label(name: str, value: object) -> bytes:
    return field(1, field(1, name.encode()) + field(2, str(value).encode()))


def encode_labels(labels: Mapping[str, object]) -> bytes:
    return b"".join(encode_label(name, labels[name]) for name in sorted(labels))


@functools.lru_cache(maxsize=1 << 12)
def encode_sample(time_ms: int, value: float | None) -> bytes:
    """The value `None` is a staleness marker."""
    bits = STALENESS_MARKER if value is None else struct.pack("<d", value)
    return field(2, b"\x09" + bits + b"\x10" + varint(time_ms))


def encode_request(series: Iterable[bytes]) -> bytes:
    """Returns a snappy block of one literal. Each series is its labels, followed by its samples."""
    body = b"".join(field(1, each) for each in series)
    return varint(len(body)) + b"\xfc" + struct.pack("<I", len(body) - 1) + body
