#!/usr/bin/env python3
"""Measures what a small result costs among many series, beside Prometheus and VictoriaMetrics.

Usage: benches/small_results.py ISOBAR PROMETHEUS VICTORIA [PART...]     parts: joins, churn, days, values, tenants
"""

import contextlib
import dataclasses
import http.client
import itertools
import json
import random
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from remote_write import encode_labels, encode_request, encode_sample

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
NOW = int(time.time()) // 60 * MINUTE
# The end of the last day that can be sealed.
MIDNIGHT = (NOW - 3 * HOUR) // DAY * DAY
RUNS = 15


@dataclasses.dataclass
class Server:
    pid: int
    port: int
    folder: Path

    def request(self, path: str, body: bytes | None = None, tenant: str = "") -> bytes:
        """Repeats the request while the server is starting or overloaded."""
        headers = {"Content-Encoding": "snappy", "Content-Type": "application/x-protobuf"} if body else {}
        headers |= {"X-Scope-OrgID": tenant} if tenant else {}
        text = b"no connection"
        for _ in range(600):
            connection = http.client.HTTPConnection("127.0.0.1", self.port)
            with contextlib.suppress(ConnectionRefusedError), contextlib.closing(connection):
                connection.request("POST" if body else "GET", path, body, headers)
                response = connection.getresponse()
                text = response.read()
                if response.status < 300:
                    return text
                if response.status < 500:
                    break
            time.sleep(0.2)
        sys.exit(f"{path}: {text[:300]!r}")

    def cpu_ms(self) -> float:
        # This is the id that clock_getcpuclockid returns.
        return time.clock_gettime(~self.pid << 3 | 2) * 1000

    def anonymous_bytes(self) -> int:
        return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{self.pid}/status").read_text())[0]) * 1024

    def metric(self, name: str) -> float:
        return float(re.findall(rf"^{name} (\S+)", self.request("/metrics").decode(), re.MULTILINE)[0])

    def wait_until_idle(self) -> None:
        def is_idle() -> bool:
            before = self.cpu_ms()
            time.sleep(3)
            return self.cpu_ms() - before < 60

        wait_until("the server is idle", is_idle)

    def measure(self, path: str, **parameters: object) -> tuple[float, int]:
        """Returns the CPU milliseconds of a request, and the number of its series or values."""
        query = urllib.parse.urlencode({**parameters, "nocache": 1})
        before = self.cpu_ms()
        text = self.request(f"/api/v1/{path}?{query}")
        used = self.cpu_ms() - before
        data = json.loads(text)["data"]
        return used, len(data["result"] if isinstance(data, dict) else data)


def wait_until(description: str, is_done: Callable[[], bool]) -> None:
    print(f"waiting until {description}", file=sys.stderr)
    deadline = time.monotonic() + 1200
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"timed out waiting until {description}")
        time.sleep(0.5)


@contextlib.contextmanager
def run(binary: str, flags: str) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder, Path(folder, "log").open("wb") as log:
        arguments = flags.format(address=f"127.0.0.1:{port}").split()
        with subprocess.Popen([Path(binary).resolve(), *arguments], cwd=folder, stdout=log, stderr=log) as process:
            try:
                server = Server(process.pid, port, Path(folder))
                server.request("/-/ready")
                yield server
            finally:
                process.kill()


def isobar(flags: str = "") -> contextlib.AbstractContextManager[Server]:
    common = "--config.file=/dev/null --web.listen-address={address} --cluster.listen-address=127.0.0.1:0"
    return run(sys.argv[1], f"{common} --storage.tsdb.path=data --storage.tsdb.retention.time=90d {flags}")


def prometheus() -> contextlib.AbstractContextManager[Server]:
    return run(sys.argv[2], "--config.file=/dev/null --web.listen-address={address} --web.enable-remote-write-receiver")


def victoria() -> contextlib.AbstractContextManager[Server]:
    return run(sys.argv[3], "-httpListenAddr={address} -retentionPeriod=90d -search.latencyOffset=1ms")


def write(servers: list[Server], series: Iterable[bytes], tenant: str = "") -> None:
    remaining = iter(series)
    while batch := list(itertools.islice(remaining, 2000)):
        body = encode_request(batch)
        for server in servers:
            server.request("/api/v1/write", body, tenant)


def median_costs(requests: list[tuple[Server, dict[str, object]]], path: str, size: int) -> list[float]:
    """Returns the CPU milliseconds of each request, whose result must have `size` series or values."""
    # The requests take turns, because the speed of the machine varies.
    turns = [[server.measure(path, **parameters) for server, parameters in requests] for _ in range(RUNS)]
    for (_, parameters), (_, found) in zip(requests, turns[-1], strict=True):
        if found != size:
            sys.exit(f"{parameters} has {found} results instead of {size}")
    return [statistics.median(used for used, _ in runs) for runs in zip(*turns, strict=True)]


def report(name: str, own: float, peer: str, other: float) -> None:
    own_text, other_text = (f"{it:,.0f}" if it >= 100 else f"{it:.3g}" for it in (own, other))
    print(f"| {name} | {own_text} | {peer} | {other_text} | {own / other:.2f} |", flush=True)


def pod_labels(metric: str, namespace: int, rng: random.Random) -> dict[str, object]:
    pod, uid = f"app-{rng.getrandbits(40):010x}", f"{rng.getrandbits(128):032x}"
    return {"__name__": metric, "job": "kube", "instance": "kube", "namespace": f"team-{namespace}", "pod": pod, "uid": uid}


def joins() -> None:
    times = range(NOW - 30 * MINUTE, NOW + 1, MINUTE)
    rising = b"".join(encode_sample(it, (it - times[0]) / 4000) for it in times)
    constant = b"".join(encode_sample(it, 1) for it in times)
    rng = random.Random(1)
    pods = [pod_labels("kube_pod_info", it // 50, rng) | {"node": f"node-{it % 1000}"} for it in range(50_000)]
    cpu = [{"__name__": "cpu", "instance": it["node"], "namespace": it["namespace"], "pod": it["pod"]} for it in pods]
    join = 'rate(cpu{namespace="team-7"}[5m]) * on (namespace, pod) group_left (node)'
    mixin = "topk by (namespace, pod) (1, max by (namespace, pod, node) (kube_pod_info))"
    with isobar() as own, victoria() as peer:
        write([own, peer], (encode_labels(it) + constant for it in pods))
        write([own, peer], (encode_labels(it) + rising for it in cpu))
        peer.request("/internal/force_flush")
        own.wait_until_idle()
        peer.wait_until_idle()
        for name, side in [("plain", "kube_pod_info"), ("as in the Kubernetes mixin", mixin)]:
            panel = {"query": f"sum by (node) ({join} {side})", "start": times[5] // 1000, "end": NOW // 1000, "step": 15}
            costs = median_costs([(own, panel), (peer, panel)], "query_range", 50)
            report(f"one namespace joined with 50,000 pods, {name}: CPU ms", costs[0], "VictoriaMetrics", costs[1])


def churning_pods(start: int, hours: int) -> Iterator[bytes]:
    """Yields 40,000 pods that live until the end, and those that they replace at 30 % an hour, in order of birth."""
    rng, end = random.Random(2), start + hours * HOUR
    lives = []
    for namespace in (it % 20 for it in range(40_000)):
        born = start
        while born <= end:
            lives.append((born, ended := born + MINUTE * (1 + int(rng.expovariate(0.3 / 60))), namespace))
            born = ended
    for born, ended, namespace in sorted(lives):
        recent = range(max(born + MINUTE, end - 10 * MINUTE), min(ended, end + 1), MINUTE)
        samples = [encode_sample(it, 1) for it in [born, *recent]] + [encode_sample(ended, None)] * (ended <= end)
        yield encode_labels(pod_labels("restarts_total", namespace, rng)) + b"".join(samples)


def churn() -> None:
    start = MIDNIGHT - DAY
    # The day stays unsealed, like the current one.
    with isobar("--storage.seal-delay=1h") as first, isobar("--storage.seal-delay=1h") as last:
        write([first], churning_pods(start, 1))
        write([last], churning_pods(start, 21))

        def has_indexed_ended_series() -> bool:
            last.measure("query", query="none[1d]", time=MIDNIGHT // 1000)
            return last.metric("isobar_storage_loaded_index_bytes_total") > 0

        wait_until("the ended series have left memory", has_indexed_ended_series)
        last.wait_until_idle()
        for name, query in [("newest values", "restarts_total"), ("increases", "increase(restarts_total[5m])")]:
            alert = f"sum by (namespace) ({query}) >= 0"
            times = [(last, start + 21 * HOUR), (first, start + HOUR)]
            costs = median_costs([(server, {"query": alert, "time": at // 1000}) for server, at in times], "query", 20)
            report(f"an alert on {name} after 21 hours of churn: CPU ms", costs[0], "its first hour", costs[1])


def short_lived_pods(day: int, rng: random.Random) -> Iterator[bytes]:
    for number in range(50_000):
        born = day + number * 1380 // 50_000 * MINUTE
        ended = min(born + MINUTE * (1 + int(rng.expovariate(0.3 / 60))), day + DAY - MINUTE)
        labels = encode_labels(pod_labels("kube_pod_info", rng.randrange(50), rng))
        yield labels + encode_sample(born, 1) + encode_sample(ended, None)


def days() -> None:
    start, rng = MIDNIGHT - 30 * DAY, random.Random(3)
    sealing = "--storage.seal-delay=10s"
    with isobar(sealing) as own, victoria() as peer:
        for day in range(start, MIDNIGHT, DAY):
            hourly = b"".join(encode_sample(it, 1) for it in range(day, day + DAY, HOUR))
            write([own, peer], [encode_labels({"__name__": "up", "job": "db", "instance": "db"}) + hourly])
            write([own, peer], short_lived_pods(day, rng))
        peer.request("/internal/force_flush")
        wait_until("the days are sealed", lambda: is_sealed(own, 30))
        for server in (own, peer):
            server.wait_until_idle()

        month = {"start": start // 1000, "end": MIDNIGHT // 1000}
        graphs = [it.measure("query_range", query='up{instance="db"}', step=3600, **month) for it in (own, peer)]
        if [size for _, size in graphs] != [1, 1]:
            sys.exit(f"the series is missing: {graphs}")
        name = "one series over 30 days among 50,000 a day, first request: CPU ms"
        report(name, graphs[0][0], "VictoriaMetrics", graphs[1][0])


def is_sealed(server: Server, day_count: int) -> bool:
    dates = {it.name.split("_")[1] for it in server.folder.glob("data/db/days/*.day")}
    return len(dates) == day_count and server.metric("isobar_storage_days_in_pages") == 0


def values() -> None:
    rng, sample = random.Random(4), encode_sample(NOW, 1)
    ids = [f"{rng.getrandbits(128):032x}" for _ in range(500_000)]
    series = ({"__name__": "requests", "instance": f"api-{at % 19}", "id": it} for at, it in enumerate(ids))
    with isobar() as own, prometheus() as peer:
        write([own, peer], (encode_labels(it) + sample for it in series))
        own.wait_until_idle()
        peer.wait_until_idle()
        costs = median_costs([(it, {"limit": 100}) for it in (own, peer)], "label/id/values", 100)
        report("100 of 500,000 label values: CPU ms", costs[0], "Prometheus", costs[1])
        for name, pattern in [("a substring", ".*abc1.*"), ("a value in any case", f"(?i){ids[7].upper()}")]:
            query = f'count(requests{{id=~"{pattern}"}})'
            costs = median_costs([(it, {"query": query, "time": NOW // 1000}) for it in (own, peer)], "query", 1)
            report(f"{name} among 500,000 values: CPU ms", costs[0], "Prometheus", costs[1])


def tenants() -> None:
    sample = encode_sample(NOW, 1)
    for name, label in [("with", "instance"), ("without", "host")]:
        series = [{"__name__": f"app_{it % 10}", "job": "app", label: f"pod-{it // 10}"} for it in range(50)]
        with isobar("--tenancy.enabled") as own, victoria() as peer:
            own.wait_until_idle()
            idle = [own.anonymous_bytes(), peer.anonymous_bytes()]
            for tenant in (f"customer-{it}" for it in range(2000)):
                write([own], [encode_labels(it) + sample for it in series], tenant)
                write([peer], [encode_labels(it | {"tenant": tenant}) + sample for it in series])
            # Both return the memory of requests to the system meanwhile.
            time.sleep(15)
            used = [(it.anonymous_bytes() - before) / 100_000 for it, before in zip((own, peer), idle, strict=True)]
            report(f"2,000 tenants with 50 series, {name} `instance`: bytes per series", used[0], "VictoriaMetrics", used[1])


def main() -> None:
    parts = {part.__name__: part for part in (joins, churn, days, values, tenants)}
    if len(sys.argv) < 4 or not set(sys.argv[4:]) <= parts.keys():
        sys.exit(__doc__)
    print("| | Isobar | compared with | | ratio |\n|---|---:|---|---:|---:|")
    for name in sys.argv[4:] or parts:
        parts[name]()


if __name__ == "__main__":
    main()
