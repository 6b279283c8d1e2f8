"""Commands and requests on the node of scripts/testing/kubernetes.sh, for the release `isobar` in `monitoring`."""

import contextlib
import http.client
import json
import re
import ssl
import subprocess
import time
import urllib.parse
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
SERVICE = "isobar.monitoring"
INSTALL = "helm upgrade --install isobar deploy/helm/isobar --namespace monitoring --create-namespace"
UPGRADE = "helm upgrade isobar deploy/helm/isobar --namespace monitoring --reset-then-reuse-values"
TEMPLATE = "helm template isobar deploy/helm/isobar --namespace monitoring"


@dataclass
class Client:
    """How requests reach the release: the TLS settings, and the headers that authenticate queries and writes."""

    tls: ssl.SSLContext | None = None
    reader: dict[str, str] = field(default_factory=dict)
    writer: dict[str, str] = field(default_factory=dict)


client = Client()


def sh(script: str, *, fails: bool = False, stdin: str = "") -> str:
    """The standard output of a script, or all its output if it is expected to fail."""
    done = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script], input=stdin, capture_output=True, text=True, timeout=600
    )
    assert (done.returncode != 0) == fails, f"exit code {done.returncode}: {script}\n{done.stdout}{done.stderr}"
    return done.stdout + (done.stderr if fails else "")


def rejected(script: str, message: str) -> None:
    output = sh(script, fails=True)
    assert message in output, f"{message!r} is not in: {output}"


def kubectl(arguments: str) -> str:
    return sh(f"kubectl --namespace monitoring {arguments}")


def get(what: str) -> Any:
    return json.loads(kubectl(f"get {what} --output json"))


def apply(*objects: dict[str, Any]) -> None:
    sh("kubectl apply --filename -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def guide(heading: str, page: str = "operate/kubernetes.md") -> str:
    """The commands of a section of the documentation, except `make image`, which has run before."""
    found = re.search(rf"^#+ {heading}\n(?:(?!^#).)*?```sh\n(.*?)```", (ROOT / "docs" / page).read_text(), re.S | re.M)
    assert found, f"{page} has no commands under {heading}"
    return found[1].replace("make image\n", "")


def push_image() -> None:
    sh(guide("Kubernetes", "get-started/install.md").splitlines()[0])


def import_image() -> None:
    sh("ctr --namespace k8s.io images import --all-platforms --digests - <target/image/isobar_*.oci.tar")


def request(
    host: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None, timeout: float = 20
) -> tuple[int, str]:
    connection = http.client.HTTPConnection(host, 9090, timeout=timeout)
    if client.tls:
        connection = http.client.HTTPSConnection(host, 9090, timeout=timeout, context=client.tls)
    with contextlib.closing(connection):
        connection.request("POST" if body else "GET", path, body, headers or {})
        response = connection.getresponse()
        return response.status, response.read().decode()


def api(path: str, host: str = SERVICE) -> Any:
    status, body = request(host, f"/api/v1/{path}", headers=client.reader)
    assert status == 200, f"{path}: {status} {body}"
    return json.loads(body)["data"]


def query(expression: str, host: str = SERVICE) -> Any:
    return api(f"query?query={urllib.parse.quote(expression)}", host)["result"]


def eventually(what: str, holds: Callable[[], object], seconds: float = 300) -> None:
    deadline = time.monotonic() + seconds
    while True:
        try:
            assert holds(), "not yet"
            return
        except (AssertionError, OSError, http.client.HTTPException) as error:
            assert time.monotonic() < deadline, f"{what}: {error}"
        time.sleep(2)


def processes() -> dict[str, str]:
    """The container id of each storage pod, which changes with any restart."""
    pods = get("pods --selector app.kubernetes.io/name=isobar")["items"]
    return {pod["metadata"]["name"]: pod["status"].get("containerStatuses", [{}])[0].get("containerID", "") for pod in pods}


def restarted(before: dict[str, str]) -> list[str]:
    now = processes()
    return [name for name in before if now.get(name) != before[name]]


def wait_for_log(pod: str, text: str) -> None:
    eventually(f"{pod} logs {text!r}", lambda: text in kubectl(f"logs {pod}"))


def wait_healthy(count: int) -> None:
    def is_healthy() -> bool:
        rollout = get("statefulset isobar")["status"]
        assert all(rollout.get(key) == count for key in ("replicas", "readyReplicas", "updatedReplicas")), rollout
        assert "Terminating" not in kubectl("get pods")
        status = api("cluster/status")
        members = [member for member in status["members"] if member["stores"]]
        assert [member["answers"] and not member["drained"] for member in members] == [True] * count, members
        return not (status["shardsWithoutLeader"] or status["underReplicatedShards"] or status["moves"])

    eventually(f"{count} nodes are healthy", is_healthy)
