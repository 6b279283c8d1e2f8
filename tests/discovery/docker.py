"""A mock of the Docker Engine API, after the types in the module `github.com/moby/moby/api`."""

import json
import re
from collections.abc import Callable
from typing import ClassVar

from service import Json, Request, Response, Service, leaves, require


def container(n: int) -> Json:
    """The second container shares the network of the first, and the third that of the host."""
    mode = {2: "container:c1", 3: "host"}.get(n, "front")
    networks = {
        "front": {
            "front": {"NetworkID": "n1", "IPAddress": f"10.1.0.{n}"},
            "back": {"NetworkID": "n2", "IPAddress": "", "GlobalIPv6Address": f"2001:db8::{n}"},
        },
        "host": {"host": {"NetworkID": "n3", "IPAddress": ""}},
    }
    ports = [
        {"IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080 + n, "Type": "tcp"},
        {"PrivatePort": 81, "Type": "tcp"},
        {"PrivatePort": 53, "Type": "udp"},
    ]
    return {
        "Id": f"c{n}",
        "Names": [f"/app-{n}"],
        "Image": "app:1",
        "ImageID": "sha256:1",
        "Labels": {"com.example": "x"},
        "Ports": ports * (mode == "front"),
        "HostConfig": {"NetworkMode": mode},
        "NetworkSettings": {"Networks": networks.get(mode, {})},
    }


def network(n: int) -> Json:
    return {
        "Id": f"n{n}",
        "Name": f"net-{n}",
        "Scope": "swarm",
        "Internal": n == 2,
        "Ingress": n == 1,
        "Labels": {"a.b": "c"},
    }


def node(n: int) -> Json:
    manager = {"Reachability": "reachable", "Addr": f"10.0.0.{n}:2377"} | ({"Leader": True} if n == 1 else {})
    platform = {"Architecture": "x86_64", "OS": "linux"}
    return {
        "ID": f"node-{n}",
        "Spec": {"Role": "manager" if n < 3 else "worker", "Availability": "active", "Labels": {"rack.no": "7"}},
        "Description": {"Hostname": f"host-{n}", "Platform": platform, "Engine": {"EngineVersion": "28.0.0"}},
        "Status": {"State": "ready", "Addr": f"10.0.0.{n}"},
    } | ({"ManagerStatus": manager} if n < 3 else {})


def service(n: int) -> Json:
    ports = [
        {"Name": "http", "Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
        {"Protocol": "udp", "TargetPort": 53, "PublishedPort": 53, "PublishMode": "ingress"},
    ]
    return {
        "ID": f"service-{n}",
        "Spec": {
            "Name": f"app-{n}",
            "Labels": {"com.example": "x"},
            "Mode": {"Global": {}} if n == 2 else {"Replicated": {"Replicas": 1}},
            "TaskTemplate": {"ContainerSpec": {"Image": "app:1", "Hostname": "app"}},
        },
        "Endpoint": {"Ports": ports * (n % 2), "VirtualIPs": [{"NetworkID": "n1", "Addr": f"10.9.0.{n}/24"}]},
    } | ({"UpdateStatus": {"State": "completed"}} if n == 1 else {})


def task(n: int) -> Json:
    ports = [{"Protocol": "tcp", "TargetPort": 90, "PublishedPort": 9000, "PublishMode": "host"}] * (n == 1)
    return {
        "ID": f"task-{n}",
        "ServiceID": f"service-{n}",
        "NodeID": f"node-{n}",
        "DesiredState": "running",
        "Spec": {"ContainerSpec": {"Labels": {"x.y": "z"}}},
        "Status": {"State": "running", "ContainerStatus": {"ContainerID": f"c{n}"}, "PortStatus": {"Ports": ports}},
        "NetworksAttachments": [{"Network": {"ID": "n1"}, "Addresses": [f"10.9.1.{n}/24"]}],
    } | ({} if n == 2 else {"Slot": 1})


LISTS: dict[str, Callable[[int], Json]] = {
    "/containers/json": container,
    "/networks": network,
    "/nodes": node,
    "/services": service,
    "/tasks": task,
}


class Docker(Service):
    mechanism = "docker"
    variants: ClassVar[dict[str, tuple[str, ...]]] = {
        "first-network": ("ping", "containers", "networks"),
        "all-networks": (),
    }
    sent_once = ("ping",)

    def settings(self) -> Json:
        own = (
            {"match_first_network": self.variant == "first-network"}
            if self.mechanism == "docker"
            else {"role": self.variant}
        )
        return own | {"host": self.url, "filters": [{"name": "label", "values": ["a=b", "c"]}]}

    def respond(self, request: Request) -> Response:
        if request.path == "/_ping":
            self.record("ping", request)
            return Response(text="OK", headers={"Api-Version": "1.56"})
        # Without a version in the path, the daemon uses its own.
        path = re.sub(r"^/v1\.56", "", request.path)
        require(path in LISTS, "unknown path")
        parameters = [f"{name}={value}" for name, value in request.parameters if name != "filters"]
        filters = leaves(json.loads(request.parameter("filters", "{}")), "filters")
        self.record_details(path.split("/")[1], f"{request.method} {path}", *parameters, *filters)
        return Response(list(map(LISTS[path], self.numbers)))


class DockerSwarm(Docker):
    mechanism = "dockerswarm"
    variants: ClassVar = {
        "nodes": ("nodes",),
        "services": ("services", "networks"),
        "tasks": ("tasks", "services", "nodes", "networks"),
    }
