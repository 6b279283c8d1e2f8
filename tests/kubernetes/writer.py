"""A remote write sender that runs during a scenario and verifies its samples afterwards."""

import http.client
import struct
import threading
import time

from kube import SERVICE, client, query, request

SERIES = 32
# Seconds from the start of a write by which it must have succeeded.
LIMIT = 5.0


def varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number: int, body: bytes) -> bytes:
    return varint(number << 3 | 2) + varint(len(body)) + body


def encode(timestamp: int, metric: str = "written") -> bytes:
    """One sample for each series, whose value is its timestamp, as a single Snappy literal."""
    sample = field(2, b"\x09" + struct.pack("<d", timestamp) + b"\x10" + varint(timestamp))
    body = b""
    for instance in range(SERIES):
        labels = [(b"__name__", metric.encode()), (b"instance", b"%d" % instance), (b"job", b"writer")]
        body += field(1, b"".join(field(1, field(1, name) + field(2, value)) for name, value in labels) + sample)
    return varint(len(body)) + b"\xf4" + struct.pack("<H", len(body) - 1) + body


class Writer(threading.Thread):
    """Appends the timestamps of its successful writes to `acknowledged`."""

    def __init__(self, acknowledged: list[int], host: str = SERVICE, metric: str = "written") -> None:
        super().__init__(daemon=True)
        self.acknowledged = acknowledged
        self.host, self.metric = host, metric
        self.stopping = threading.Event()
        self.durations: list[float] = []
        self.errors: list[str] = []

    def run(self) -> None:
        while len(self.durations) < 10 or not self.stopping.is_set():
            started, timestamp = time.monotonic(), time.time_ns() // 1_000_000
            while not self.send(timestamp) and time.monotonic() - started <= LIMIT:
                time.sleep(0.2)
            self.durations.append(time.monotonic() - started)
            time.sleep(0.2)

    def send(self, timestamp: int) -> bool:
        headers = {"Content-Type": "application/x-protobuf", "Content-Encoding": "snappy"} | client.writer
        try:
            status, body = request(self.host, "/api/v1/write", encode(timestamp, self.metric), headers, timeout=2)
        except (OSError, http.client.HTTPException) as error:
            status, body = 0, str(error)
        if 200 <= status < 300:
            self.acknowledged.append(timestamp)
            return True
        self.errors.append(f"{status} at {time.strftime('%X')}: {body.strip()}")
        return False

    def verify(self) -> str:
        assert self.is_alive(), "the writer has crashed"
        self.stopping.set()
        self.join()
        assert max(self.durations) <= LIMIT, f"a write failed for more than {LIMIT} s: {self.errors}"
        assert not any(error.startswith("4") for error in self.errors), f"a sender would not retry: {self.errors}"
        stored = query(f"{self.metric}[1d]")
        assert len(stored) == SERIES, f"{len(stored)} of {SERIES} series"
        for series in stored:
            difference = {int(value) for _, value in series["values"]} ^ set(self.acknowledged)
            assert not difference, f"{series['metric']} differs at {sorted(difference)}"
        return f"{len(self.durations)} writes, {len(self.errors)} retries, slowest {max(self.durations):.1f} s"
