#!/usr/bin/env python3
"""Measures the write and query latency of three nodes with a delay between them and slow fsyncs.

Usage: benches/latency.py ISOBAR     needs a C compiler as `cc`
"""

import contextlib
import http.client
import itertools
import os
import queue
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
from collections.abc import Callable, Iterator
from pathlib import Path

from remote_write import encode_labels, encode_request, encode_sample

SERIES = 2000
REQUESTS = 300
QUERIES = ['load{instance="7",core="0"}', "sum by (core) (rate(load[1m]))"]
# Replaces the fsync, so that the disk of the machine adds nothing to the delay.
FSYNC = "#include <unistd.h>\nint fsync(int f) { return usleep(DELAY); }\nint fdatasync(int f) { return usleep(DELAY); }\n"


def start_thread(work: Callable[[], None]) -> None:
    threading.Thread(target=work, daemon=True).start()


def relay(source: socket.socket, sink: socket.socket, delay: float) -> None:
    """Copies what `source` receives to `sink`, each part `delay` seconds later."""
    parts: queue.SimpleQueue[tuple[float, bytes]] = queue.SimpleQueue()

    def receive() -> None:
        with contextlib.suppress(ConnectionError):
            while data := source.recv(1 << 20):
                parts.put((time.monotonic() + delay, data))
        parts.put((0, b""))

    def send() -> None:
        # The other end is gone when a node stops.
        with contextlib.suppress(OSError):
            while (part := parts.get())[1]:
                time.sleep(max(0, part[0] - time.monotonic()))
                sink.sendall(part[1])
            sink.shutdown(socket.SHUT_WR)

    source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    start_thread(receive)
    start_thread(send)


def start_proxy(port: int, round_trip: float) -> int:
    """Returns the port of a proxy to `port`."""
    listener = socket.create_server(("127.0.0.1", 0))

    def serve() -> None:
        while True:
            near = listener.accept()[0]
            try:
                far = socket.create_connection(("127.0.0.1", port))
            except ConnectionRefusedError:
                near.close()
                continue
            relay(near, far, round_trip / 2)
            relay(far, near, round_trip / 2)

    start_thread(serve)
    return int(listener.getsockname()[1])


def is_ready(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port)
    with contextlib.suppress(ConnectionError):
        connection.request("GET", "/-/ready")
        return connection.getresponse().status == 200
    return False


@contextlib.contextmanager
def cluster(isobar: str, round_trip_ms: int, fsync_ms: int) -> Iterator[list[int]]:
    """Runs three nodes, and yields their HTTP ports."""
    web, peer = [19290, 19291, 19292], [19390, 19391, 19392]
    addresses = [f"127.0.0.1:{start_proxy(port, round_trip_ms / 1000)}" for port in peer]
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        library, config = f"{folder}/fsync.so", Path(folder, "prometheus.yml")
        config.write_text("{}")
        compiler = ["cc", "-shared", "-fPIC", f"-DDELAY={fsync_ms * 1000}", "-xc", "-", "-o", library]
        subprocess.run(compiler, input=FSYNC.encode(), check=True)
        for node in range(3):
            flags = {
                "config.file": config,
                "storage.tsdb.path": f"{folder}/{node}",
                "log.level": "error",
                "node.name": node,
                "web.listen-address": f"127.0.0.1:{web[node]}",
                "cluster.name": "bench",
                "cluster.listen-address": f"127.0.0.1:{peer[node]}",
                "cluster.advertise-address": addresses[node],
                "cluster.join": ",".join(addresses),
                "cluster.bootstrap-expect": 3,
            }
            command = [isobar, *(f"--{name}={value}" for name, value in flags.items())]
            process = stack.enter_context(subprocess.Popen(command, env={**os.environ, "LD_PRELOAD": library}))
            stack.callback(process.kill)
        deadline = time.monotonic() + 60
        while not all(map(is_ready, web)):
            if time.monotonic() > deadline:
                sys.exit("the cluster did not become ready")
            time.sleep(0.2)
        yield web


def time_request(connection: http.client.HTTPConnection, path: str, body: bytes | None = None) -> float:
    """Returns the milliseconds that a request takes."""
    started = time.perf_counter()
    connection.request("POST" if body else "GET", path, body)
    response = connection.getresponse()
    text = response.read()
    if response.status >= 300 or b'"result":[]' in text:
        sys.exit(f"{path}: {response.status} {text!r}")
    return (time.perf_counter() - started) * 1000


def measure(ports: list[int]) -> list[list[float]]:
    """Returns the latencies of the writes and of each query. The nodes take turns."""
    connections = itertools.cycle([http.client.HTTPConnection("127.0.0.1", port) for port in ports])
    all_labels = [encode_labels({"__name__": "load", "core": it % 20, "instance": it // 20}) for it in range(SERIES)]
    warm_up = REQUESTS // 3
    start = int(time.time()) - warm_up - REQUESTS
    rounds = []
    for step in range(warm_up + REQUESTS):
        connection = next(connections)
        sample = encode_sample((start + step) * 1000, step)
        row = [time_request(connection, "/api/v1/write", encode_request(labels + sample for labels in all_labels))]
        for query in QUERIES if step > 0 else []:
            parameters = urllib.parse.urlencode({"query": query, "time": start + step, "nocache": 1})
            row.append(time_request(connection, f"/api/v1/query?{parameters}"))
        rounds.append(row)
    return [list(column) for column in zip(*rounds[warm_up:], strict=True)]


def main() -> None:
    print("| round trip | fsync | write: p50 | p99 | one series: p50 | p99 | all series: p50 | p99 |\n" + "|---:" * 8 + "|")
    for round_trip_ms, fsync_ms in [(0, 0), (2, 0), (0, 5), (2, 5)]:
        with cluster(sys.argv[1], round_trip_ms, fsync_ms) as ports:
            percentiles = [statistics.quantiles(latencies, n=100) for latencies in measure(ports)]
        cells = [f"{each[49]:.1f} | {each[98]:.1f}" for each in percentiles]
        print(f"| {round_trip_ms} ms | {fsync_ms} ms | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
