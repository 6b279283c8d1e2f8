"""`make compare-discovery`: runs Prometheus and Isobar against the same mocks, and compares targets and requests.

Usage: compare.py PROMETHEUS ISOBAR [MECHANISM...]

Both run in a network namespace that has only loopback, with an empty environment, and scrape nothing. A difference
that intended.py does not list is a failure, and so is a listed one that does not occur.

Azure, DigitalOcean, GCE, Hetzner, IONOS and Vultr are not compared, because Prometheus has their URLs built in.
"""

import fcntl
import json
import os
import re
import resource
import shutil
import socket
import struct
import subprocess
import sys
import time
import urllib.request
from collections import Counter, defaultdict
from pathlib import Path

import aws
import dns
import docker
import hosting
import kubernetes
import openstack
import registries
from cases import ISOBAR, PROGRAMS, PROMETHEUS, Case, cases_of
from intended import INTENDED
from service import Json, Request, Response, Service, serve

SERVICES: list[type[Service]] = [
    aws.Ec2,
    aws.Lightsail,
    dns.Dns,
    docker.Docker,
    docker.DockerSwarm,
    hosting.Linode,
    hosting.OvhCloud,
    hosting.Scaleway,
    kubernetes.Kubernetes,
    openstack.OpenStack,
    registries.Consul,
    registries.Eureka,
    registries.Http,
    registries.Kuma,
    registries.Marathon,
    registries.Nomad,
    registries.PuppetDb,
    registries.Triton,
    registries.Uyuni,
]
DIRECTORY = Path(__file__).resolve().parents[2] / "target/compare-discovery"
PORTS = {PROMETHEUS: 9090, ISOBAR: 9190}
# A good result must last for a refresh with retries, plus the 5 s for which Prometheus holds back an update. A bad one
# must outlast the longest backoff, that of Kubernetes's client.
GOOD_SECONDS, BAD_SECONDS, ROUND_SECONDS = 15, 70, 300
IN_NAMESPACE = "--in-namespace"


def set_up_namespace() -> None:
    if [name for _, name in socket.if_nameindex()] != ["lo"]:
        sys.exit("the network namespace has an interface other than loopback")
    set_interface_flags, is_up = 0x8914, 1
    with socket.socket() as control:
        fcntl.ioctl(control, set_interface_flags, struct.pack("16sH22x", b"lo", is_up))
    shutil.rmtree(DIRECTORY, ignore_errors=True)
    DIRECTORY.mkdir(parents=True)
    (DIRECTORY / "resolv.conf").write_text("nameserver 127.0.0.1\n")
    subprocess.run(["mount", "--bind", DIRECTORY / "resolv.conf", "/etc/resolv.conf"], check=True)
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    certificate = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=mock"
    extensions = " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run((certificate + extensions).split(), cwd=DIRECTORY, check=True, capture_output=True)


def start_mocks(cases: list[Case]) -> dict[str, str]:
    """Starts a mock for each case and program, and returns the programs' environment."""
    mocks: dict[str, Service] = {}
    for case in cases:
        for program in PROGRAMS:
            key = f"mock{len(mocks):04}"
            mocks[key] = case.mocks[program] = case.service(key, case.variant, case.is_paged, DIRECTORY)
            mocks[key].fault = case.faults[0]

    def forward(request: Request) -> Response:
        (key,) = re.findall(r"mock\d{4}", request.header("Authorization") + request.body.decode())
        return mocks[key].handle(request)

    dns.serve(mocks)
    shared = f"http://127.0.0.1:{serve(forward)}"
    return {"HOME": str(DIRECTORY), "AWS_EC2_METADATA_DISABLED": "true", "AWS_ENDPOINT_URL": shared, "LINODE_URL": shared}


def start_program(program: str, binary: str, cases: list[Case], environment: dict[str, str]) -> subprocess.Popen[bytes]:
    def job(case: Case) -> Json:
        mechanism = case.service.mechanism
        settings = case.mocks[program].settings() | ({} if mechanism == "kubernetes" else {"refresh_interval": "4s"})
        return {
            "job_name": case.name,
            f"{mechanism}_sd_configs": [settings],
            "relabel_configs": [{"action": "drop", "regex": ".*"}],
        }

    config = DIRECTORY / f"{program}.yml"
    config.write_text(json.dumps({"scrape_configs": list(map(job, cases))}, indent=1))
    flags = [f"--config.file={config}", f"--storage.tsdb.path={program}", f"--web.listen-address=127.0.0.1:{PORTS[program]}"]
    flags.append("--cluster.shards=1" if program == ISOBAR else "--scrape.discovery-reload-interval=500ms")
    with (DIRECTORY / f"{program}.log").open("wb") as log:
        return subprocess.Popen([binary, *flags], cwd=DIRECTORY, env=environment, stdout=log, stderr=log)


def fetch(program: str, path: str) -> str:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{PORTS[program]}{path}", timeout=60) as response:
        return str(response.read().decode())


def observe(cases: list[Case], round: int) -> None:
    for program in PROGRAMS:
        by_job = defaultdict(list)
        for target in json.loads(fetch(program, "/api/v1/targets?state=dropped"))["data"]["droppedTargets"]:
            labels = target["discoveredLabels"]
            by_job[labels.pop("job")].append(labels)
        for case in cases:
            anonymize = case.mocks[program].anonymize
            case.targets[program, round] = frozenset(
                frozenset((name, anonymize(value)) for name, value in labels.items() if value)
                for labels in by_job[case.name]
            )

    failures: Counter[str] = Counter()
    pattern = r'^prometheus_sd_(?:refresh_failures_total\{.*config="(.*?)".*\}|kubernetes_failures_total) (\S+)'
    for job, count in re.findall(pattern, fetch(ISOBAR, "/metrics"), re.MULTILINE):
        failures[job] += int(float(count))
    for case in cases:
        # Kubernetes has one counter for all jobs.
        case.counted_failures = failures["" if case.service is kubernetes.Kubernetes else case.name]


def patterns_of(difference: str) -> set[str]:
    return {pattern for patterns in INTENDED.values() for pattern in patterns if re.fullmatch(pattern, difference)}


def run_round(cases: list[Case], round: int, processes: list[subprocess.Popen[bytes]]) -> tuple[set[str], set[str]]:
    """Waits until the result is stable, and returns the problems and the intended differences."""
    started = changed = time.monotonic()
    result: tuple[set[str], set[str]] = (set(), set())
    while True:
        time.sleep(2)
        if any(process.poll() is not None for process in processes):
            sys.exit(f"a program has exited; see the logs in {DIRECTORY}")
        try:
            observe(cases, round)
            differences = {f"{case.name}: {line}" for case in cases for line in case.differences(round)}
            intended = set(filter(patterns_of, differences))
            violations = {f"{case.name}: {line}" for case in cases for line in case.violations(round)}
            current = (differences - intended | violations, intended)
        except OSError as error:
            current = ({f"no response: {error}"}, set())
        now = time.monotonic()
        if current != result:
            result, changed = current, now
        if now - changed > (BAD_SECONDS if result[0] else GOOD_SECONDS):
            return result
        if now - started > ROUND_SECONDS:
            return result[0] | {"the result keeps changing"}, result[1]


def main(prometheus: str, isobar: str, *selected: str) -> int:
    mechanisms = [service.mechanism for service in SERVICES]
    if unknown := set(selected) - set(mechanisms):
        sys.exit(f"no mock for {', '.join(unknown)}; there are {', '.join(mechanisms)}")
    set_up_namespace()
    cases = [case for service in SERVICES if service.mechanism in (selected or mechanisms) for case in cases_of(service)]
    environment = start_mocks(cases)
    processes: list[subprocess.Popen[bytes]] = []
    try:
        for program, binary in zip(PROGRAMS, (prometheus, isobar), strict=True):
            processes.append(start_program(program, str(Path(binary).absolute()), cases, environment))
        problems, intended = run_round(cases, 0, processes)
        for case in cases:
            for mock in case.mocks.values():
                mock.grow(case.faults[1])
        later_problems, later_intended = run_round(cases, 1, processes)
    finally:
        for process in processes:
            process.kill()
            process.wait()

    problems |= later_problems
    intended |= later_intended
    (DIRECTORY / "intended.txt").write_text("".join(f"{line}\n" for line in sorted(intended)))
    if not selected:
        used = {pattern for difference in intended for pattern in patterns_of(difference)}
        problems |= {f"listed, but did not occur: {p}" for patterns in INTENDED.values() for p in patterns if p not in used}
    print(*sorted(problems), sep="\n")
    print(f"{len(cases)} cases, {len(intended)} intended differences, {len(problems)} problems; logs are in {DIRECTORY}")
    return bool(problems)


if __name__ == "__main__":
    if sys.argv[1:2] == [IN_NAMESPACE]:
        sys.exit(main(*sys.argv[2:]))
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    unshare = ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
    os.execvp("unshare", [*unshare, sys.executable, "-B", __file__, IN_NAMESPACE, *sys.argv[1:]])
