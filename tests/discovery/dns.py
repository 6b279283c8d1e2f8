"""A mock of a name server, after RFC 1035, 2782 and 3596."""

import socket
import struct
import threading
from collections.abc import Mapping
from typing import ClassVar

from service import Failure, Json, Service, item_kind

TYPES = {"A": 1, "NS": 2, "MX": 15, "AAAA": 28, "SRV": 33}
SERVER_FAILURE, NO_SUCH_NAME = 2, 3


def encode_name(name: str) -> bytes:
    return b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) + b"\0"


class Dns(Service):
    mechanism = "dns"
    variants: ClassVar = dict.fromkeys(TYPES, ()) | {"SRV": ("one name",)}

    def settings(self) -> Json:
        return {"names": [f"{n}.{self.key}.example" for n in range(1, 5)], "type": self.variant, "port": 9100}

    def record_data(self, n: int, record_type: int) -> bytes | None:
        """Returns the only record of a name, or `None` if the name does not exist."""
        self.record_details(item_kind("name", n), f"name {n}", f"type {record_type}")
        host = encode_name(f"host-{n}.example")
        data = {
            "A": bytes([10, 0, 0, n]),
            "AAAA": socket.inet_pton(socket.AF_INET6, f"2001:db8::{n}"),
            "NS": host,
            "MX": struct.pack("!H", 10) + host,
            "SRV": struct.pack("!HHH", 0, 0, 8000 + n) + host,
        }
        return data[self.variant] if n in self.numbers else None


def respond(query: bytes, mocks: Mapping[str, Service]) -> bytes:
    labels, end = [], 12
    while length := query[end]:
        labels.append(query[end + 1 : end + 1 + length].decode())
        end += 1 + length
    (record_type,) = struct.unpack_from("!H", query, end + 1)
    mock = mocks.get(labels[1]) if len(labels) == 3 else None
    try:
        data = mock.record_data(int(labels[0]), record_type) if isinstance(mock, Dns) else None
        code = 0 if data else NO_SUCH_NAME
    except Failure:
        data, code = None, SERVER_FAILURE
    # The record's name is a pointer to that of the query.
    record = struct.pack("!HHHIH", 0xC00C, record_type, 1, 0, len(data)) + data if data else b""
    return query[:2] + struct.pack("!HHHHH", 0x8180 | code, 1, bool(record), 0, 0) + query[12 : end + 5] + record


def serve(mocks: Mapping[str, Service]) -> None:
    """Starts the name server of the network namespace."""
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("127.0.0.1", 53))

    def run() -> None:
        while True:
            query, client = server.recvfrom(4096)
            server.sendto(respond(query, mocks), client)

    threading.Thread(target=run, daemon=True).start()
