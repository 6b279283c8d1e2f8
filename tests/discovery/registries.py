"""Mocks of self-hosted registries, after their API references and the types of their Go clients."""

import json
import time
import xmlrpc.client
from typing import Any, ClassVar

from service import Json, Request, Response, Service, item_kind, leaves, require

XML = {"Content-Type": "text/xml"}


class Consul(Service):
    mechanism = "consul"
    variants: ClassVar = {"catalog": ("agent", "services", "one service"), "filters": (), "names": ("one service",)}
    sent_once = ("agent",)

    def settings(self) -> Json:
        filters = {
            "tags": ["a"],
            "node_meta": {"rack": "7"},
            "filter": "x == y",
            "health_filter": "z == 1",
            "allow_stale": False,
        }
        scope = {"datacenter": "dc1", "namespace": "shop", "partition": "west"}
        own: dict[str, Json] = {"filters": filters | scope, "names": {"services": [f"app-{n}" for n in range(1, 5)]}}
        return {"server": f"127.0.0.1:{self.port}", "token": "token"} | own.get(self.variant, {})

    def respond(self, request: Request) -> Response:
        require(request.header("X-Consul-Token") == "token", "ACL not found")
        # A blocking query may end at any time.
        if request.parameter("index") == str(len(self.numbers)):
            time.sleep(1)
        numbers = self.numbers
        headers = {"X-Consul-Index": str(len(numbers)), "X-Consul-LastContact": "0", "X-Consul-KnownLeader": "true"}
        if request.path == "/v1/agent/self":
            self.record("agent", request)
            return Response({"Config": {"Datacenter": "dc1"}})
        if request.path == "/v1/catalog/services":
            self.record("services", request)
            return Response({f"app-{n}": ["a", "b"][n == 3 :] for n in numbers}, headers=headers)
        require(request.path.startswith("/v1/health/service/app-"), "unknown path")
        n = int(request.path[-1])
        self.record(item_kind("service", n), request)
        return Response([consul_instance(n)] * (n in numbers), headers=headers)


def consul_instance(n: int) -> Json:
    check = {1: ("serfHealth", "passing"), 2: ("_service_maintenance:app", "critical")}.get(n, ("http", "warning"))
    node = {"Node": f"node-{n}", "Address": f"10.0.0.{n}", "Datacenter": "dc1"}
    service = {"ID": f"app-{n}-1", "Service": f"app-{n}", "Port": 80, "Namespace": "shop", "Partition": "west"}
    return {
        "Node": node | {"TaggedAddresses": {"lan_ipv4": f"10.0.0.{n}"}, "Meta": {"rack-no": "7"}},
        "Service": service
        | {"Address": "2001:db8::1" * (n == 1), "Tags": None if n == 3 else ["a", "b"], "Meta": {"a.b": "c"}},
        "Checks": [{"CheckID": check[0], "Status": check[1]}],
    }


class Nomad(Service):
    mechanism = "nomad"
    variants: ClassVar = {"default": ("services", "one service"), "scoped": ()}

    def settings(self) -> Json:
        scope = {"namespace": "*", "region": "west", "allow_stale": False, "tag_separator": ";"}
        return {"server": self.url} | (scope if self.variant == "scoped" else {})

    def respond(self, request: Request) -> Response:
        headers = {"X-Nomad-Index": "1", "X-Nomad-LastContact": "0", "X-Nomad-KnownLeader": "true"}
        if request.path == "/v1/services":
            self.record("services", request)
            services = [{"ServiceName": f"app-{n}", "Tags": []} for n in self.numbers]
            return Response([{"Namespace": "default", "Services": services}], headers=headers)
        require(request.path.startswith("/v1/service/app-"), "unknown path")
        n = int(request.path[-1])
        self.record(item_kind("service", n), request)
        instance = {
            "ID": f"_nomad-{n}",
            "ServiceName": f"app-{n}",
            "Namespace": "default",
            "NodeID": "n",
            "Datacenter": "dc1",
        }
        return Response([instance | {"Address": f"10.0.0.{n}", "Port": 80, "Tags": ["a", "b"][: n % 3]}], headers=headers)


class Eureka(Service):
    mechanism = "eureka"
    variants: ClassVar = {"default": ("apps",)}

    def settings(self) -> Json:
        return {"server": self.url + "/eureka"}

    def respond(self, request: Request) -> Response:
        require(request.path == "/eureka/apps" and "json" not in request.header("Accept"), "not a request for XML")
        self.record("apps", request)
        apps = "".join(
            f"""<application><name>APP-{n}</name><instance><instanceId>host-{n}:app</instanceId><hostName>host-{n}</hostName>
            <app>APP-{n}</app><ipAddr>10.0.0.{n}</ipAddr><status>UP</status><countryId>1</countryId>
            {'<port enabled="true">8080</port><securePort enabled="false">443</securePort>' * (n != 2)}
            <dataCenterInfo class="com.netflix.appinfo.AmazonInfo"><name>Amazon</name>
            <metadata><instance-id>i-{n}</instance-id></metadata></dataCenterInfo>
            <metadata><management.port>8081</management.port><query>a&amp;b</query></metadata>
            <homePageUrl>http://host-{n}/</homePageUrl><statusPageUrl>http://host-{n}/info</statusPageUrl>
            <healthCheckUrl>http://host-{n}/health</healthCheckUrl><vipAddress>app</vipAddress>
            <secureVipAddress>app</secureVipAddress></instance></application>"""
            for n in self.numbers
        )
        return Response(text=f"<applications><versions__delta>1</versions__delta>{apps}</applications>", headers=XML)


class Marathon(Service):
    mechanism = "marathon"
    variants: ClassVar = {"default": ("apps",), "undeclared-ports": ()}

    def settings(self) -> Json:
        return {"servers": [self.url], "auth_token": "token"}

    def respond(self, request: Request) -> Response:
        require(request.header("Authorization") == "token=token", "invalid token")
        self.record("apps", request)
        mappings = [{"containerPort": 80, "hostPort": 0, "labels": {"a-b": "c"}}, {"containerPort": 81, "hostPort": 9000}]
        definitions = [{"port": 10000, "labels": {"prometheus": "yes"}}, {"port": 10001}]
        ports: dict[int, Json] = {
            1: {"container": {"docker": {"image": "app:1"}, "portMappings": mappings}, "networks": [{"mode": "container"}]},
            2: {"container": {"docker": {"image": "app:1", "portMappings": mappings}}},
            3: {"portDefinitions": definitions, "requirePorts": True},
            4: {"portDefinitions": definitions},
        }
        tasks = [
            {
                "id": f"task-{t}",
                "host": f"host-{t}",
                "ports": [31000 + t, 32000 + t],
                "ipAddresses": [{"ipAddress": f"10.0.0.{t}"}],
            }
            for t in (1, 2)
        ]
        apps = [
            {"id": f"/app-{n}", "labels": {"team-a": "t"}, "tasks": tasks} | (ports[n] if self.variant == "default" else {})
            for n in self.numbers
        ]
        return Response({"apps": apps})


class PuppetDb(Service):
    mechanism = "puppetdb"
    variants: ClassVar = {"parameters": ("query",), "default": ()}

    def settings(self) -> Json:
        return {"url": self.url, "query": 'resources { type = "Class" }', "include_parameters": self.variant == "parameters"}

    def respond(self, request: Request) -> Response:
        require(request.header("Content-Type") == "application/json", "wrong content type")
        self.record("query", request, *leaves(json.loads(request.body), "body"))
        parameters = {
            "port": 9100,
            "big": 1e21,
            "on": True,
            "a-list": ["a", 1.5],
            "none": None,
            "inner": {"x.y": "z"},
            "no": [],
        }
        common = {"type": "Class", "title": "App", "file": None, "environment": "production", "parameters": parameters}
        return Response(
            [
                common | {"certname": f"host-{n}", "resource": f"hash-{n}", "exported": n == 1, "tags": ["a", "b"][: n % 3]}
                for n in self.numbers
            ]
        )


class Kuma(Service):
    mechanism = "kuma"
    variants: ClassVar = {"default": ("assignments",)}
    TYPE = "type.googleapis.com/kuma.observability.v1.MonitoringAssignment"

    def settings(self) -> Json:
        return {"server": self.url, "client_id": "me", "fetch_timeout": "90s"}

    def respond(self, request: Request) -> Response:
        # The JSON form of protobuf allows both spellings of a field.
        body = {name.replace("_", "").lower(): value for name, value in json.loads(request.body).items()}
        require(body.get("typeurl") == self.TYPE, "unknown type")
        self.record("assignments", request, *leaves(body, "body"))
        version = str(len(self.numbers))
        if body.get("versioninfo") == version:
            return Response(text="", status=304)
        resources = [
            {"@type": self.TYPE, "mesh": "default", "service": f"app-{n}", "labels": {"team": "mesh"}, "targets": [target]}
            for n in self.numbers
            for target in [
                {"name": f"app-{n}-1", "address": f"10.0.0.{n}:5670", "scheme": "https", "metricsPath": "/stats"}
                | {"labels": {"kuma.io/zone": "west", "team": "own"}}
            ]
        ]
        return Response({"versionInfo": version, "typeUrl": self.TYPE, "resources": resources})


class Triton(Service):
    mechanism = "triton"
    variants: ClassVar = {"container": ("machines",), "cn": ()}
    uses_tls = True

    def settings(self) -> Json:
        place = {"endpoint": "127.0.0.1", "port": self.port, "tls_config": {"ca_file": str(self.directory / "cert.pem")}}
        return place | {"account": "a", "dns_suffix": "cmon.example", "role": self.variant, "groups": ["a", "b"]}

    def respond(self, request: Request) -> Response:
        self.record("machines", request)
        if request.path == "/v1/gz/discover":
            return Response({"cns": [{"server_uuid": f"cn-{n}", "server_hostname": f"host-{n}"} for n in self.numbers]})
        require(request.path == "/v1/discover", "unknown path")
        common = {"server_uuid": "cn-1", "vm_brand": "lx", "vm_image_uuid": "image"}
        containers = [
            common | {"vm_uuid": f"vm-{n}", "vm_alias": f"app-{n}", "groups": ["a", "b"][: n % 3]} for n in self.numbers
        ]
        return Response({"containers": containers})


class Uyuni(Service):
    """Python's own XML-RPC library reads the calls and writes the results. Errors are faults with status 200."""

    mechanism = "uyuni"
    variants: ClassVar = {"default": ("sign-in", "systems", "endpoints", "networks")}
    sent_once = ("sign-in",)

    def settings(self) -> Json:
        return {"server": self.url, "username": "u", "password": "p&<w", "separator": ";"}

    def error(self, status: int, message: str) -> Response:
        return Response(text=xmlrpc.client.dumps(xmlrpc.client.Fault(-1, message), methodresponse=True), headers=XML)

    def respond(self, request: Request) -> Response:
        values, method = xmlrpc.client.loads(request.body.decode())
        arguments: list[Any] = list(values)
        result: object
        if method == "auth.login":
            require(arguments[:2] == ["u", "p&<w"], "wrong password")
            self.record("sign-in", request, f"duration={arguments[2]}")
            result = self.session
        elif not self.has_session(arguments[0]):
            return self.error(200, "Could not find session")
        elif method == "system.listSystemGroupsForSystemsWithEntitlement":
            self.record("systems", request, arguments[1])
            groups = [{"id": 1, "name": "a"}, {"id": 2, "name": "b"}]
            result = [{"id": n, "system_groups": groups[: n % 3]} for n in self.numbers]
        elif method == "system.monitoring.listEndpoints":
            self.record("endpoints", request, *(f"id={n!r}" for n in arguments[1]))
            endpoint = {"endpoint_name": "node", "exporter_name": "node_exporter", "module": "m", "path": "/m", "port": 9100}
            result = [endpoint | {"system_id": n, "tls_enabled": n == 1} for n in arguments[1]]
        else:
            require(method == "system.getNetworkForSystems", "unknown method")
            self.record("networks", request, *(f"id={n!r}" for n in arguments[1]))
            result = [{"system_id": n, "hostname": f"host-{n}", "primary_fqdn": f"host-{n}.example"} for n in arguments[1]]
        return Response(text=xmlrpc.client.dumps((result,), methodresponse=True), headers=XML)


class Http(Service):
    mechanism = "http"
    variants: ClassVar = {"default": ("groups",), "oauth2": ("sign-in",)}
    sent_once = ("sign-in",)

    def settings(self) -> Json:
        oauth2 = {"client_id": "me", "client_secret": "s", "token_url": self.url + "/token", "scopes": ["a", "b"]}
        return {"url": self.url + "/targets?a=b"} | ({"oauth2": oauth2} if self.variant == "oauth2" else {})

    def respond(self, request: Request) -> Response:
        if request.path == "/token":
            self.record("sign-in", request, request.header("Authorization"))
            return Response({"access_token": self.session, "token_type": "Bearer", "expires_in": 3600})
        if self.variant == "oauth2" and not self.has_session(request.header("Authorization").removeprefix("Bearer ")):
            return self.error(401, "invalid_token")
        self.record("groups", request, "interval=" + request.header("X-Prometheus-Refresh-Interval-Seconds"))
        return Response([{"targets": [f"host-{n}:80"], "labels": {"team": str(n)}} for n in self.numbers])
