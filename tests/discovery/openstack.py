"""A mock of OpenStack, after its API references and `keystone/auth/core.py`."""

import json
from collections.abc import Callable
from typing import ClassVar

from service import Json, Request, Response, Service, leaves, require

USER = {"username": "u", "password": "p", "domain_name": "Default"}
IDENTITIES: dict[str, Json] = {
    "project-id-and-name": USER | {"project_id": "p1", "project_name": "shop"},
    "default-project": USER,
    "domain-id": {"username": "u", "password": "p", "domain_id": "default", "project_name": "shop"},
    "user-id": {"userid": "u1", "password": "p", "project_id": "p1"},
    "credential-id": {
        "application_credential_id": "c1",
        "application_credential_name": "c",
        "application_credential_secret": "s",
    },
    "credential-name": USER | {"password": "", "application_credential_name": "c", "application_credential_secret": "s"},
}


def server(n: int) -> Json:
    floating = [{"addr": f"192.0.2.{n}", "version": 4, "OS-EXT-IPS:type": "floating"}] * (n % 2)
    return {
        "id": f"server-{n}",
        "name": f"vm-{n}",
        "status": "ACTIVE",
        "tenant_id": "p1",
        "user_id": "u1",
        "flavor": {"original_name": "m1.small"} if n == 1 else {"id": "2"},
        # A server that boots from a volume has an empty string here.
        "image": "" if n == 2 else {"id": "image-1"},
        "metadata": {"env-x": "prod"},
        "addresses": {"private": [{"addr": f"10.0.0.{n}", "version": 4}, *floating], "six": [{"addr": f"2001:db8::{n}"}]},
    }


def hypervisor(n: int) -> Json:
    return {
        "id": n,
        "hypervisor_hostname": f"host-{n}",
        "host_ip": f"10.9.0.{n}",
        "status": "enabled",
        "state": "up",
        "hypervisor_type": "QEMU",
        "hypervisor_version": 8002000,
        "cpu_info": "{}",
        "free_disk_gb": 1,
        "local_gb": 1,
        "service": {"host": f"host-{n}", "id": n},
    }


def balancer(n: int) -> Json:
    return {
        "id": f"lb-{n}",
        "name": f"front-{n}",
        "vip_address": f"10.8.0.{n}",
        "vip_port_id": f"port-{n}",
        "operating_status": "ONLINE",
        "provisioning_status": "ACTIVE",
        "availability_zone": "az1" if n == 1 else None,
        "provider": "amphora",
        "project_id": "p1",
        "tags": ["a", "b"][: n % 3],
    }


def listener(n: int) -> Json:
    protocol = "HTTP" if n == 3 else "PROMETHEUS"
    return {"id": f"listener-{n}", "protocol": protocol, "protocol_port": 8088, "loadbalancers": [{"id": f"lb-{n}"}]}


def floating_ip(n: int) -> Json:
    attachment = {"port_id": f"port-{n}", "fixed_ip_address": f"10.0.0.{n}"} if n % 2 else {"port_id": None}
    return {"id": f"ip-{n}", "floating_ip_address": f"192.0.2.{n}"} | attachment


LISTS: dict[str, tuple[str, Callable[[int], Json]]] = {
    "/compute/v2.1/servers/detail": ("servers", server),
    "/compute/v2.1/os-hypervisors/detail": ("hypervisors", hypervisor),
    "/network/v2.0/ports": ("ports", lambda n: {"id": f"port-{n}", "device_id": f"server-{n}"}),
    "/network/v2.0/floatingips": ("floatingips", floating_ip),
    "/load-balancer/v2.0/lbaas/loadbalancers": ("loadbalancers", balancer),
    "/load-balancer/v2.0/lbaas/listeners": ("listeners", listener),
}


class OpenStack(Service):
    mechanism = "openstack"
    variants: ClassVar = {
        "instance": ("sign-in", "versions", "servers", "ports", "floatingips"),
        "hypervisor": ("hypervisors",),
        "loadbalancer": ("loadbalancers", "listeners", "floatingips"),
    } | dict.fromkeys(IDENTITIES, ())
    sent_once = ("sign-in", "versions")
    has_pages = True

    def settings(self) -> Json:
        identity = IDENTITIES.get(self.variant, USER | {"project_name": "shop"})
        role = "hypervisor" if self.variant in IDENTITIES else self.variant
        place = {"identity_endpoint": self.url + "/identity/v3", "region": "one", "availability": "internal"}
        return identity | place | {"role": role, "all_tenants": True}

    def respond(self, request: Request) -> Response:
        if request.path == "/identity/v3/auth/tokens":
            return self.sign_in(request)
        if request.path in ("/network/", "/load-balancer/"):
            self.record("versions", request)
            return Response({"versions": [{"id": "v2.0", "status": "CURRENT"}]})
        require(request.path in LISTS, "unknown path")
        if not self.has_session(request.header("X-Auth-Token")):
            return self.error(401, "The request you have made requires authentication.")
        name, build = LISTS[request.path]
        self.record(name, request)
        numbers, has_more = self.page(self.numbers, int(request.parameter("marker", "0")))
        links = [{"rel": "next", "href": f"{self.url}{request.path}?marker={numbers[-1]}"}] * has_more
        return Response({name: list(map(build, numbers)), f"{name}_links": links})

    def sign_in(self, request: Request) -> Response:
        auth = json.loads(request.body)["auth"]
        scope = auth.get("scope", {})
        require("domain" not in scope, "the user has no role on the domain")
        (method,) = auth["identity"]["methods"]
        require(method == "password" or not scope, "application credentials cannot request a scope")
        for named in (scope.get("project", {}), auth["identity"][method].get("user", {})):
            require("name" not in named or "domain" in named, "a name needs a domain")
        self.record("sign-in", request, *leaves(auth, "auth"))

        def endpoints(path: str) -> list[Json]:
            return [
                {"interface": interface, "region": region, "region_id": region, "url": self.url + prefix + path}
                for interface, region, prefix in [
                    ("public", "one", "/wrong"),
                    ("internal", "two", "/wrong"),
                    ("internal", "one", ""),
                ]
            ]

        paths = {"compute": "/compute/v2.1", "network": "/network", "load-balancer": "/load-balancer"}
        catalog = [{"type": kind, "endpoints": endpoints(path)} for kind, path in paths.items()]
        token = {"expires_at": "2100-01-01T00:00:00.000000Z", "catalog": catalog}
        return Response({"token": token}, 201, {"X-Subject-Token": self.session})
