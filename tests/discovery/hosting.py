"""Mocks of Linode, OVHcloud and Scaleway, after the types and request builders of their Go SDKs."""

import hashlib
import json
import math
import re
import time
from typing import ClassVar

from service import Json, Request, Response, Service, item_kind, leaves, require


class Linode(Service):
    """Its URL comes from `LINODE_URL`."""

    mechanism = "linode"
    variants: ClassVar = {"region": ("instances", "ips", "ranges", "events")}
    has_pages = True

    def settings(self) -> Json:
        return {"authorization": {"credentials": self.key}, "region": "eu-west", "tag_separator": ";"}

    def error(self, status: int, message: str) -> Response:
        return Response({"errors": [{"reason": message}]}, status)

    def respond(self, request: Request) -> Response:
        require(25 <= int(request.parameter("page_size", "100")) <= 500, "page_size is out of range")
        lists = {
            "/v4/linode/instances": list(map(linode_instance, self.numbers)),
            "/v4/networking/ips": [address for n in self.numbers for address in linode_addresses(n)],
            "/v4/networking/ipv6/ranges": [{"range": "2001:db8:1::", "prefix": 64, "route_target": "2001:db8::1"}],
            "/v4/account/events": [{"id": 1, "action": "linode_boot", "status": "finished"}],
        }
        require(request.path in lists, "unknown path")
        kind = request.path.rpartition("/")[2]
        conditions = {} if kind == "events" else json.loads(request.header("X-Filter") or "{}")
        self.record(kind, request, *leaves(conditions, "filter"))
        number, items = int(request.parameter("page", "1")), lists[request.path]
        data, _ = self.page(items, (number - 1) * self.page_size)
        return Response(
            {"data": data, "page": number, "pages": math.ceil(len(items) / self.page_size), "results": len(items)}
        )


def linode_addresses(n: int) -> list[Json]:
    return [
        {"address": f"192.0.2.{n}", "public": True, "rdns": f"vm-{n}.example"},
        {"address": f"192.168.128.{n}", "public": False, "rdns": None},
        {"address": f"198.51.100.{n}", "public": True, "rdns": None},
        {"address": f"2001:db8::{n}", "public": True, "rdns": f"six-{n}.example"},
    ]


def linode_instance(n: int) -> Json:
    return {
        "id": n,
        "label": f"vm-{n}",
        "group": "",
        "status": "running",
        "type": "g6-nanode-1",
        "region": "eu-west",
        "image": None if n == 2 else "linode/debian12",
        "hypervisor": "kvm",
        "ipv4": [address["address"] for address in linode_addresses(n)[: min(n, 3)]],
        "ipv6": None if n == 3 else f"2001:db8::{n}/128",
        "tags": ["a", "b"][: n % 3],
        "specs": {"disk": 25600, "memory": 1024, "vcpus": 1, "gpus": 0, "transfer": 1000},
        "backups": {"enabled": n == 1},
    }


class OvhCloud(Service):
    mechanism = "ovhcloud"
    variants: ClassVar = dict.fromkeys(
        ("vps", "dedicated_server"), ("time", "servers", "one server", "one list of addresses")
    )
    # Signatures must follow this clock.
    CLOCK_OFFSET = 1000

    def settings(self) -> Json:
        keys = {"application_key": "app", "application_secret": "secret", "consumer_key": "consumer"}
        return keys | {"endpoint": self.url + "/1.0", "service": self.variant}

    def respond(self, request: Request) -> Response:
        now = int(time.time()) + self.CLOCK_OFFSET
        if request.path == "/1.0/auth/time":
            self.record("time", request)
            return Response(now)

        stamp = request.header("X-Ovh-Timestamp")
        text = "+".join(["secret", "consumer", "GET", self.url + request.target, "", stamp])
        require(request.header("X-Ovh-Signature") == "$1$" + hashlib.sha1(text.encode()).hexdigest(), "invalid signature")
        require(
            (request.header("X-Ovh-Application"), request.header("X-Ovh-Consumer")) == ("app", "consumer"), "invalid keys"
        )
        require(abs(int(stamp) - now) < 180, "query out of time")
        match = re.fullmatch(r"/1\.0/(?:vps|dedicated/server)(?:/ns(\d)\.example(/ips)?)?", request.path)
        require(match, "unknown path")
        assert match
        if not match[1]:
            self.record("servers", request)
            return Response([f"ns{n}.example" for n in self.numbers])
        n = int(match[1])
        self.record(item_kind("list of addresses" if match[2] else "server", n), request)
        if self.variant == "vps":
            return Response([f"192.0.2.{n}", f"2001:db8::{n}"][n == 3 :] if match[2] else ovh_vps(n))
        return Response([f"192.0.2.{n}/32", "198.51.100.0/28", "2001:db8::/64"] if match[2] else ovh_dedicated_server(n))


def ovh_vps(n: int) -> Json:
    model = {"name": "vps-1", "offer": "VPS 1", "version": "2019v1", "vcore": 1, "disk": 40, "memory": 2048}
    return {
        "name": f"ns{n}.example",
        "displayName": None if n == 1 else "shop",
        "zone": "Region OpenStack: os-gra7",
        "cluster": "",
        "state": "running",
        "netbootMode": "local",
        "offerType": "ssd",
        "memoryLimit": 2048,
        "vcore": 1,
        "model": model | {"maximumAdditionnalIp": 16, "datacenter": ["gra", "sbg"][: n % 3]},
    }


def ovh_dedicated_server(n: int) -> Json:
    return {
        "name": f"ns{n}.example",
        "serverId": n,
        "state": "ok",
        "commercialRange": "Advance-1",
        "linkSpeed": None if n == 3 else 1000,
        "rack": "G1",
        "noIntervention": n == 1,
        "os": "debian12_64",
        "supportLevel": "pro",
        "reverse": None if n == 1 else "shop.example",
        "datacenter": "gra3",
    }


class Scaleway(Service):
    mechanism = "scaleway"
    variants: ClassVar = {"instance": ("servers", "ips"), "baremetal": ("servers", "offers", "os")}
    has_pages = True
    SECRET = "11111111-1111-1111-1111-111111111111"

    def settings(self) -> Json:
        keys = {"access_key": "SCW" + "X" * 17, "secret_key": self.SECRET, "project_id": self.SECRET}
        filters = {"name_filter": "vm", "tags_filter": ["a", "b"]}
        return keys | filters | {"api_url": self.url, "role": self.variant, "zone": "nl-ams-1"}

    def respond(self, request: Request) -> Response:
        if request.path == "/metadata":
            self.record("metadata", request)
            return Response({"domain": "scw.example"})
        require(request.header("X-Auth-Token") == self.SECRET, "invalid token")
        nics = [value for name, value in request.parameters if name == "resource_ids"]
        lists = {
            "/instance/v1/zones/nl-ams-1/servers": list(map(scaleway_instance, self.numbers)),
            "/ipam/v1/regions/nl-ams/ips": [
                {"address": f"10.0.0.{nic[-1]}/22", "is_ipv6": False, "resource": {"id": nic}} for nic in nics
            ],
            "/baremetal/v1/zones/nl-ams-1/servers": list(map(scaleway_baremetal, self.numbers)),
            "/baremetal/v1/zones/nl-ams-1/offers": [{"id": f"offer-{n}", "name": f"EM-{n}"} for n in range(1, 5)],
            "/baremetal/v1/zones/nl-ams-1/os": [{"id": f"os-{n}", "name": "Debian", "version": str(n)} for n in range(1, 5)],
        }
        require(request.path in lists, "unknown path")
        name, items = request.path.rpartition("/")[2], lists[request.path]
        self.record(name, request)
        page, _ = self.page(items, (int(request.parameter("page", "1")) - 1) * self.page_size)
        if request.path.startswith("/instance/"):
            return Response({name: page}, headers={"X-Total-Count": str(len(items))})
        return Response({name: page, "total_count": len(items)})


def scaleway_instance(n: int) -> Json:
    """The second instance is only in a private network, and the third has only IPv6."""
    public = {"address": f"2001:db8::{n}", "family": "inet6"} if n == 3 else {"address": f"192.0.2.{n}", "family": "inet"}
    return {
        "id": f"id-{n}",
        "name": f"vm-{n}",
        "hostname": f"vm-{n}",
        "organization": "o",
        "project": "p",
        "state": "running",
        "boot_type": "local",
        "commercial_type": "DEV1-S",
        "zone": "nl-ams-1",
        "tags": ["a", "b"],
        "image": None if n == 2 else {"id": "i", "name": "Debian", "arch": "x86_64"},
        "location": {"cluster_id": "1", "hypervisor_id": "2", "node_id": "3"},
        "security_group": {"id": "s", "name": "default"},
        "public_ip": None if n == 2 else public,
        "public_ips": [public] * (n != 2),
        "private_ip": None,
        "ipv6": None,
        "private_nics": [{"id": f"nic-{n}"}],
    }


def scaleway_baremetal(n: int) -> Json:
    ips = [{"version": "IPv6", "address": f"2001:db8::{n}"}, {"version": "IPv4", "address": f"192.0.2.{n}"}]
    return {
        "id": f"id-{n}",
        "name": f"vm-{n}",
        "zone": "nl-ams-1",
        "status": "ready",
        "project_id": "p",
        "offer_id": f"offer-{n}",
        "install": None if n == 2 else {"os_id": f"os-{n}"},
        "tags": ["a", "b"],
        "ips": ips[: 1 if n == 3 else 2],
    }
