"""A mock of the Kubernetes API server, after "Kubernetes API Concepts" and the types in `k8s.io/api`."""

import json
import re
import time
from collections.abc import Callable, Iterator
from typing import ClassVar

from service import Json, Request, Response, Service, require

PORTS = [{"name": "http", "port": 8080, "protocol": "TCP", "appProtocol": "http"}]


def pod(n: int) -> Json:
    app = {"name": "app", "image": "app:1", "ports": [{"name": "http", "containerPort": 8080, "protocol": "TCP"}]}
    extra = {"name": "extra", "image": "extra:1", "ports": [{"containerPort": 9000, "protocol": "UDP"}] * (n % 2)}
    return {
        "spec": {
            "nodeName": f"item-{n}",
            "containers": [app, extra],
            "initContainers": [{"name": "init", "image": "init:1"}],
        },
        "status": {
            "phase": "Running",
            "podIP": f"10.1.0.{n}",
            "hostIP": f"10.0.0.{n}",
            "conditions": [{"type": "Ready", "status": str(n != 2)}],
            "containerStatuses": [{"name": "app", "containerID": f"containerd://{n}"}],
        },
    }


def node(n: int) -> Json:
    addresses = [{"type": "Hostname", "address": f"item-{n}"}, {"type": "InternalIP", "address": f"10.0.0.{n}"}]
    status = {"daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}, "conditions": [{"type": "Ready", "status": "True"}]}
    return {"spec": {"providerID": f"aws:///i-{n}"}, "status": status | {"addresses": addresses}}


def service(n: int) -> Json:
    kinds = {
        2: {"type": "ExternalName", "externalName": "db.example"},
        3: {"type": "LoadBalancer", "loadBalancerIP": "192.0.2.3"},
    }
    return {"spec": {"ports": PORTS, "clusterIP": f"10.2.0.{n}", "type": "ClusterIP"} | kinds.get(n, {})}


def backend(n: int) -> Json:
    reference = {"targetRef": {"kind": "Pod", "namespace": "shop", "name": f"item-{n}"}}
    return {"nodeName": f"item-{n}", "hostname": f"host-{n}"} | ({} if n == 3 else reference)


def endpoints(n: int) -> Json:
    return {
        "subsets": [{"notReadyAddresses" if n == 2 else "addresses": [backend(n) | {"ip": f"10.1.0.{n}"}], "ports": PORTS}]
    }


def endpoint_slice(n: int) -> Json:
    state = {
        "addresses": [f"10.1.0.{n}"],
        "zone": "a",
        "conditions": {"ready": n != 2, "serving": True, "terminating": False},
    }
    return {"addressType": "IPv4", "ports": PORTS, "endpoints": [backend(n) | state]}


def ingress(n: int) -> Json:
    rules = [{"host": f"app-{n}.example", "http": {"paths": [{"path": "/a"}, {"path": ""}]}}, {"host": "other.test"}]
    return {"spec": {"ingressClassName": "nginx", "tls": [{"hosts": ["*.example"]}] * (n % 2), "rules": rules}}


RESOURCES: dict[str, tuple[str, str, Callable[[int], Json]]] = {
    "pods": ("v1", "Pod", pod),
    "nodes": ("v1", "Node", node),
    "services": ("v1", "Service", service),
    "endpoints": ("v1", "Endpoints", endpoints),
    "namespaces": ("v1", "Namespace", lambda _: {}),
    "endpointslices": ("discovery.k8s.io/v1", "EndpointSlice", endpoint_slice),
    "ingresses": ("networking.k8s.io/v1", "Ingress", ingress),
}


class Kubernetes(Service):
    """An object's number is also its resource version."""

    mechanism = "kubernetes"
    variants: ClassVar = {
        "pod": ("pods", "nodes", "namespaces"),
        "node": (),
        "service": (),
        "ingress": (),
        "endpoints": (),
        "endpointslice": ("endpointslices", "services", "pods"),
    }
    has_pages = True

    def settings(self) -> Json:
        own: dict[str, Json] = {
            "pod": {"attach_metadata": {"node": True, "namespace": True}},
            "endpoints": {"attach_metadata": {"node": True}},
            "service": {
                "namespaces": {"names": ["shop"]},
                "selectors": [{"role": "service", "label": "a=b", "field": "c=d"}],
            },
        }
        return {"api_server": self.url, "role": self.variant} | own.get(self.variant, {})

    def error(self, status: int, message: str) -> Response:
        return Response(
            {"kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "code": status}, status
        )

    def respond(self, request: Request) -> Response:
        match = re.fullmatch(r"/apis?/((?:[\w.]+/)?v1)(?:/namespaces/shop)?/(\w+)", request.path)
        require(match and match[2] in RESOURCES and RESOURCES[match[2]][0] == match[1], "unknown path")
        assert match
        resource = match[2]
        if request.parameter("sendInitialEvents"):
            return self.error(422, "sendInitialEvents is forbidden for watch unless the WatchList feature gate is enabled")

        is_watch = request.parameter("watch") in ("true", "1")
        # Versions and timeouts depend on when a request is sent.
        varying = ("watch", "resourceVersion", "timeoutSeconds", "timeout")
        parameters = [f"{name}={value}" for name, value in request.parameters if name not in varying]
        verb = "watch" if is_watch else "list"
        self.record_details(resource, *(f"{verb} {detail}" for detail in [request.path, *parameters]))
        if is_watch:
            return Response(stream=self.events(resource, int(request.parameter("resourceVersion"))))

        require(
            not (request.parameter("continue") and request.parameter("resourceVersion")), "continue with a resource version"
        )
        start, numbers = int(request.parameter("continue", "0")), self.numbers_of(resource)
        page, has_more = self.page(numbers, start) if request.parameter("limit") else (numbers, False)
        metadata = {"resourceVersion": str(numbers[-1]), "continue": str(start + len(page)) * has_more}
        items = [build_object(resource, n) for n in page]
        return Response(
            {"apiVersion": match[1], "kind": RESOURCES[resource][1] + "List", "metadata": metadata, "items": items}
        )

    def numbers_of(self, resource: str) -> list[int]:
        """The objects that the role's own refer to exist from the start, so that the order of events does not matter."""
        return self.numbers if resource.startswith(self.variant) else [1, 2, 3, 4]

    def events(self, resource: str, version: int) -> Iterator[str]:
        while True:
            numbers = self.numbers_of(resource)
            if self.fault == resource:
                return
            for n in numbers[version:]:
                version = n
                yield json.dumps({"type": "ADDED", "object": build_object(resource, n)})
            time.sleep(1)


def build_object(resource: str, n: int) -> Json:
    version, kind, build = RESOURCES[resource]
    metadata = {
        "name": "shop" if kind == "Namespace" and n == 1 else f"item-{n}",
        "uid": f"uid-{n}",
        "resourceVersion": str(n),
        "labels": {"kubernetes.io/service-name": f"item-{n}", "empty": ""},
        "annotations": {"prometheus.io/scrape": kind},
        "ownerReferences": [
            {"apiVersion": "apps/v1", "kind": "StatefulSet", "name": "app", "uid": "owner", "controller": True}
        ],
    } | ({} if kind in ("Node", "Namespace") else {"namespace": "shop"})
    return {"apiVersion": version, "kind": kind, "metadata": metadata} | build(n)
