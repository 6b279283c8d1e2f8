#!/usr/bin/env python3
"""Checks the chart with the real Helm, and gives its pods as processes.

check.py HELM check ISOBAR lints and renders every values file for several versions of Kubernetes, and holds the objects against
                           their schemas and the configurations against `isobar check config`; upgrades against an API server
                           that knows only what is there already
check.py HELM pods ISOBAR FLAG...
                           the pods of all workloads as JSON: arguments, files, probes; the flags are those of `helm template`
"""

import base64
import contextlib
import http.server
import json
import pathlib
import re
import subprocess
import sys
import tempfile
import threading
from typing import Any

import yaml

CHART = pathlib.Path(__file__).resolve().parent.parent / "isobar"
VERSIONS = ["1.25.0", "1.30.0", "1.34.0", "1.37.0"]
# Whose schemas are not Kubernetes's own.
CUSTOM = {"ServiceMonitor", "PrometheusRule", "HTTPRoute", "BackendTLSPolicy", "Certificate"}
# Validation is slow, and most objects are the same in every values file.
VALIDATED = set()
NAMESPACE = "monitoring"
RBAC = "rbac.authorization.k8s.io"


class Refused(Exception):
    """What Helm said."""


def helm(program, *words):
    done = subprocess.run([program, *words], capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Refused(f"helm {words[0]}: {done.stdout}{done.stderr}")
    return done.stdout


def render(program, *more, version=VERSIONS[-1]):
    text = helm(program, "template", "isobar", str(CHART), "--namespace", NAMESPACE, "--kube-version", version, *more)
    return [thing for thing in yaml.load_all(text, yaml.CSafeLoader) if thing]


def only(things, kind, name=None):
    found = [t for t in things if t["kind"] == kind and name in (None, t["metadata"]["name"])]
    assert len(found) == 1, f"{len(found)} of {kind} {name or ''}"
    return found[0]


def workloads(things):
    return [t for kind in ("StatefulSet", "Deployment") for t in things if t["kind"] == kind]


def pods(things):
    """What kubelets make of the workloads: for each pod its name, arguments, files by path, and probes."""
    return [pod for workload in workloads(things) for pod in pods_of(workload, things)]


def config_of(pod):
    return next(word for word in pod["arguments"] if word.startswith("--config.file=")).partition("=")[2]


def pods_of(state, things):
    spec = state["spec"]["template"]["spec"]
    container = spec["containers"][0]
    texts = {t["metadata"]["name"]: t["data"] for t in things if t["kind"] == "ConfigMap"}
    for secret in (t for t in things if t["kind"] == "Secret"):
        texts[secret["metadata"]["name"]] = {k: base64.b64decode(v).decode() for k, v in secret.get("data", {}).items()}
    mounts = {mount["name"]: mount["mountPath"] for mount in container["volumeMounts"]}
    files = {}
    init_mounts = {mount["name"] for init in spec.get("initContainers", []) for mount in init.get("volumeMounts", [])}
    for volume in spec["volumes"]:
        if volume["name"] in init_mounts - mounts.keys():
            continue
        path = mounts[volume["name"]]
        if "configMap" in volume:
            files |= {f"{path}/{key}": text for key, text in texts[volume["configMap"]["name"]].items()}
        for source in volume.get("projected", {}).get("sources", []):
            reference = source.get("secret") or source["configMap"]
            held = texts.get(reference["name"])
            if held is not None:
                files |= {f"{path}/{item['path']}": held[item["key"]] for item in reference["items"]}
    made = []
    for number in range(state["spec"].get("replicas", 1)):
        name = f"{state['metadata']['name']}-{number}"
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{number}"}
        known = {}
        for variable in (one for one in container["env"] if "valueFrom" in one):
            if resource := variable["valueFrom"].get("resourceFieldRef"):
                assert resource["containerName"] == container["name"], resource
                continue
            field, key = (variable["valueFrom"].get(kind) for kind in ("fieldRef", "configMapKeyRef"))
            known[variable["name"]] = fields[field["fieldPath"]] if field else texts[key["name"]][key["key"]]
        arguments = [re.sub(r"\$\((\w+)\)", lambda m: known[m[1]], word) for word in container["args"]]
        probes = {kind: container[f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")}
        made.append({"name": name, "service": state["spec"].get("serviceName"), "arguments": arguments, "files": files,
                     "probes": probes, "data": mounts["data"]})
    return made


def hold_against_schemas(things, version):
    import kubernetes_validate

    for thing in things:
        key = (version, json.dumps(thing, sort_keys=True))
        if thing["kind"] in CUSTOM or key in VALIDATED:
            continue
        VALIDATED.add(key)
        try:
            kubernetes_validate.validate(thing, version, strict=True)
        except kubernetes_validate.ValidationError as error:
            raise AssertionError(f"{thing['kind']} for {version}: {error.message} at {list(error.path)}") from error


def hold_together(things, is_standalone):
    """What no schema says: selectors find pods, references name what is there, and pods may do next to nothing."""
    for thing in things:
        assert ("namespace" in thing["metadata"]) != thing["kind"].startswith("Cluster"), thing["metadata"]
    templates = [workload["spec"]["template"] for workload in workloads(things)]

    def finds(selector):
        return [at for at, template in enumerate(templates) if selector.items() <= template["metadata"]["labels"].items()]

    def find_each_once(selectors):
        return sorted(at for selector in selectors for at in finds(selector)) == list(range(len(templates)))

    selectors = [workload["spec"]["selector"]["matchLabels"] for workload in workloads(things)]
    selectors += [t["spec"]["selector"] for t in things if t["kind"] == "Service"]
    selectors += [t["spec"]["selector"]["matchLabels"] for t in things if t["kind"] == "PodDisruptionBudget"]
    policies = [t for t in things if t["kind"] == "NetworkPolicy" and "-target-" not in t["metadata"]["name"]]
    selectors += [t["spec"]["podSelector"]["matchLabels"] for t in policies]
    selectors += [s["labelSelector"]["matchLabels"] for t in templates for s in t["spec"]["topologySpreadConstraints"]]
    for selector in selectors:
        assert len(finds(selector)) == 1, f"{selector} finds the pods of workloads {finds(selector)}"
    for policy in policies:
        peers = [peer["podSelector"]["matchLabels"] for peer in policy["spec"]["ingress"][0]["from"]]
        assert find_each_once(peers), f"{policy['metadata']['name']} keeps nodes apart"
    for scaler in (t for t in things if t["kind"] == "HorizontalPodAutoscaler"):
        scaled = only(things, "Deployment", scaler["spec"]["scaleTargetRef"]["name"])
        assert "replicas" not in scaled["spec"], "each upgrade would undo what the autoscaler did"
    words = [word for template in templates for word in template["spec"]["containers"][0]["args"]]
    roles = [role for word in words if word.startswith("--role=") for role in word.partition("=")[2].split(",")]
    if is_standalone:
        assert roles == ["query"] and not any(word.startswith("--cluster.") for word in words), words
        assert "isobar-peers" not in str(things), "a standalone frontend has no peers"
    else:
        assert sorted(role for role in roles if role != "query") == ["alert", "rule", "scrape", "store"], roles
        state = only(things, "StatefulSet")
        peers = only(things, "Service", state["spec"]["serviceName"])["spec"]
        assert peers["clusterIP"] == "None" and peers["publishNotReadyAddresses"], "nodes find each other only when ready"
        assert "persistentVolumeClaimRetentionPolicy" not in state["spec"], "volumes are kept"
    test = only(things, "Pod")["metadata"]["labels"]
    assert not any(s.items() <= test.items() for s in selectors), "the test's pod gets the service's requests"
    for monitor in (t for t in things if t["kind"] == "ServiceMonitor"):
        wanted = monitor["spec"]["selector"]["matchLabels"].items()
        found = [t["spec"]["selector"] for t in things if t["kind"] == "Service" and wanted <= t["metadata"]["labels"].items()]
        assert find_each_once(found), f"the ServiceMonitor finds {found}"
    for boards in (t for t in things if t["kind"] == "ConfigMap" and "grafana_dashboard" in t["metadata"]["labels"]):
        titles = [json.loads(text)["title"] for text in boards["data"].values()]
        assert len(set(titles)) == len(titles) > 0, f"dashboards: {titles}"
    for spec in (template["spec"] for template in templates):
        assert spec["containers"][0]["securityContext"]["readOnlyRootFilesystem"] and spec["securityContext"]["runAsNonRoot"]
    for pod in pods(things):
        assert config_of(pod) in pod["files"], f"{pod['name']} has no configuration"
        assert pod["probes"]["liveness"].endswith("/-/healthy"), "a node without a majority would be killed"


def secret_namespaces(things):
    """Where any Secret can be read; None = everywhere."""
    return [t["metadata"].get("namespace") for t in things for rule in t.get("rules", [])
            if "secrets" in rule.get("resources", []) and "get" in rule["verbs"] and "resourceNames" not in rule]


def hold_alike(things, values):
    """All pods have the same targets, which they share, and the same rules, and tell people in the same way."""
    config = values.get("config", {})
    jobs = {job["job_name"] for job in config.get("scrape_configs", [])}
    objects = values.get("operatorObjects", {})
    asks = objects.get("enabled", False) or values.get("kubernetesDiscovery", False)
    assert any(t["kind"] == "ClusterRole" for t in things) == asks, "cluster-wide access does not match discovery"
    allowed = objects.get("secretNamespaces", objects.get("namespaces", [NAMESPACE])) if objects.get("enabled") else []
    assert secret_namespaces(things) == allowed, secret_namespaces(things)
    wanted = dict(config.get("isobar", {}))
    if objects.get("enabled"):
        wanted["prometheus_operator"] = {key: objects[key] for key in ("selector", "namespaces") if objects.get(key)}
        wanted["prometheus_operator"]["kubelet_service"] = "kube-system/kubelet"
    if dashboards := values.get("dashboardConfigMaps"):
        wanted["dashboard_configmaps"] = {"selector": dashboards["selector"], "namespaces": [NAMESPACE]}
    for pod in pods(things):
        own = yaml.safe_load(pod["files"][config_of(pod)])
        if "--role=query" in pod["arguments"]:
            regions = own["isobar"]["federation"]["regions"]
            assert len(regions) == len(values["regions"]), f"{pod['name']} has other regions"
            assert all(given.items() <= found.items() for given, found in zip(values["regions"], regions)), regions
            continue
        found = {job["job_name"] for job in own["scrape_configs"]}
        assert found == {"isobar"} | jobs, f"{pod['name']} scrapes {found}"
        assert set(config.get("rule_files", [])) <= set(own.get("rule_files", [])), f"{pod['name']} lacks rules"
        assert own.get("alerting") == config.get("alerting"), f"{pod['name']} has another alerting"
        assert own.get("isobar", {}) == wanted, f"{pod['name']} has another isobar: {own.get('isobar')}"


def hold_against_program(things, isobar):
    for pod in pods(things):
        with tempfile.TemporaryDirectory() as folder:
            for path, text in pod["files"].items():
                file = pathlib.Path(folder + path)
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_text(text)
            named = config_of(pod)
            command = [isobar, "check", "config", "--allow-missing-external-files", folder + named]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, f"the configuration of {pod['name']}: {done.stdout}{done.stderr}"


class Server(http.server.BaseHTTPRequestHandler):
    """An API server that is asked what there is, and has what `objects` says, by path."""

    objects = {}

    def do_GET(self):
        path = self.path.partition("?")[0]
        resources = {
            "/api/v1": ("v1", [(f"{kind.lower()}s", kind) for kind in ("Pod", "Secret", "Service", "PersistentVolumeClaim")]),
            "/apis/apps/v1": ("apps/v1", [("statefulsets", "StatefulSet")]),
            f"/apis/{RBAC}/v1": (f"{RBAC}/v1", [("clusterroles", "ClusterRole")]),
        }
        groups = [{"name": name, "versions": [{"groupVersion": f"{name}/v1", "version": "v1"}]} for name in ("apps", RBAC)]
        answers = {
            "/version": {"major": "1", "minor": "34", "gitVersion": "v1.34.0"},
            "/api": {"kind": "APIVersions", "versions": ["v1"]},
            "/apis": {"kind": "APIGroupList", "apiVersion": "v1", "groups": groups},
        }
        for at, (version, kinds) in resources.items():
            listed = [{"name": n, "singularName": "", "namespaced": True, "kind": k, "verbs": ["get"]} for n, k in kinds]
            answers[at] = {"kind": "APIResourceList", "apiVersion": "v1", "groupVersion": version, "resources": listed}
        missing = {"kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "NotFound", "code": 404}
        answer = answers.get(path) or self.objects.get(path)
        body = json.dumps(answer or missing).encode()
        self.send_response(200 if answer else 404)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def api_server():
    """Gives the flags by which Helm asks it."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Server)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory() as folder:
        access = pathlib.Path(folder) / "access"
        address = f"http://127.0.0.1:{server.server_port}"
        access.write_text(json.dumps({
            "apiVersion": "v1", "kind": "Config", "current-context": "here",
            "clusters": [{"name": "here", "cluster": {"server": address}}], "users": [{"name": "me", "user": {}}],
            "contexts": [{"name": "here", "context": {"cluster": "here", "user": "me"}}]}))
        yield ("--dry-run=server", "--kubeconfig", str(access))
    server.shutdown()


def place(thing):
    group = "api" if thing["apiVersion"] == "v1" else "apis"
    kind = f"/{group}/{thing['apiVersion']}/namespaces/{NAMESPACE}/{thing['kind'].lower()}s"
    Server.objects[f"{kind}/{thing['metadata']['name']}"] = thing


def with_peer_secret(things, isobar):
    """Adds the Secret that the chart's Job would create."""
    commands = [t["spec"]["template"]["spec"]["containers"][0]["args"] for t in things if t["kind"] == "Job"]
    return things + [json.loads(subprocess.check_output([isobar, *c, "--dry-run"])) for c in commands if "create-secret" in c]


def place_running(state, down=()):
    count = state["spec"]["replicas"]
    place(state | {"status": {"readyReplicas": count - len(down)}})
    for number in range(count):
        place({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": f"isobar-{number}"},
               "spec": state["spec"]["template"]["spec"],
               "status": {"conditions": [{"type": "Ready", "status": str(number not in down)}]}})


def check_upgrades(program):
    assert render(program) == render(program), "rendering is not reproducible"
    state = only(render(program, "--set=replicas=5"), "StatefulSet")
    single = only(render(program, "--set=replicas=1"), "StatefulSet")
    assert single["spec"]["template"] == state["spec"]["template"], "scaling restarts pods"
    with api_server() as there:
        # A Secret and a role that the Helm release already has.
        metadata = {"name": "isobar-peers", "annotations": {"meta.helm.sh/release-name": "isobar"}}
        place({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"secret": "b2xk"}})
        second = only(render(program, *there), "Secret")
        assert second["data"]["secret"] == "b2xk" and "tls.crt" in second["data"], "an upgrade changes the secret"
        place(second | {"metadata": metadata})
        assert only(render(program, *there), "Secret")["data"] == second["data"], "an upgrade changes the certificates"
        objects = "--set=operatorObjects.enabled=true"
        assert secret_namespaces(render(program, *there, objects)) == [NAMESPACE]
        role = only(render(program, objects, "--set=operatorObjects.secretNamespaces={*}"), "ClusterRole", "isobar-monitoring")
        Server.objects[f"/apis/{RBAC}/v1/clusterroles/{role['metadata']['name']}"] = role
        assert secret_namespaces(render(program, *there, objects)) == [None], "an upgrade revokes access"

        restart = "--set=replicas=5,podLabels.a=b"
        place_running(state, down=[1])
        refused(program, "would restart isobar-2 while isobar-1 is not ready", *there, restart)
        render(program, *there, "--set=replicas=5,retention.time=1d")
        render(program, *there, f"{restart},allowDegradedUpgrade=true")
        place_running(state, down=[4])
        render(program, *there, restart)
        render(program, *there, "--set=replicas=3")
        refused(program, "cannot hold 3 replicas", *there, "--set=replicas=2")
        refused(program, "would delete the storage nodes", *there, "--values", str(CHART / "ci/standalone-frontend-values.yaml"))
        refused(program, "cannot change", *there, "--set=persistence.size=1Ti")
        place({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-isobar-6"}})
        refused(program, "data-isobar-6 is left from before", *there, "--set", "replicas=7")
        render(program, *there, "--set", "replicas=7,persistence.reuse=true")


def check_web(program):
    """Every client of the pods follows `web`, and no other host gets its credentials."""
    secure = ("--values", str(CHART / "ci/secure-values.yaml"))
    things = render(program, *secure)
    files = only(things, "ConfigMap", "isobar")["data"]
    client = yaml.safe_load(files["http-client.yml"])
    assert client.keys() == {"authorization", "tls_config"} and client["tls_config"]["server_name"] == "isobar.monitoring.svc"
    assert (client | {"scheme": "https"}).items() <= yaml.safe_load(files["prometheus.yml"])["scrape_configs"][0].items()
    own, other = yaml.safe_load(files["frontend.yml"])["isobar"]["federation"]["regions"]
    assert client.items() <= own.items() and "/etc/isobar/client" not in str(other), (own, other)
    for host in ("isobar.example.org", "isobar.monitoring.example.org", "isobar:9090@example.org", "isobar-us"):
        rendered = render(program, *secure, f"--set=regions[0].endpoints={{https://{host}}}")
        assert "/etc/isobar/client" not in only(rendered, "ConfigMap", "isobar")["data"]["frontend.yml"], host
    for spec in [only(things, "Pod")["spec"]] + [workload["spec"]["template"]["spec"] for workload in workloads(things)]:
        volume = next(volume for volume in spec["volumes"] if volume["name"] == "client")
        mounted = {item["path"] for source in volume["projected"]["sources"] for one in source.values() for item in one["items"]}
        assert mounted == {"http-client.yml", *re.findall(r"/etc/isobar/client/(\S+)", files["http-client.yml"])}, mounted
    endpoint = only(things, "ServiceMonitor")["spec"]["endpoints"][0]
    assert endpoint["scheme"] == "https" and endpoint["tlsConfig"].keys() == {"serverName", "ca", "cert", "keySecret"}
    source = yaml.safe_load(only(things, "ConfigMap", "isobar-grafana-datasource")["data"]["isobar.yaml"])["datasources"][0]
    assert source["url"] == "https://isobar-query.monitoring:9090", source
    assert source["secureJsonData"]["httpHeaderValue1"] == "Bearer $ISOBAR_TOKEN", source
    refused(program, "web.configSecret is missing", "--set=web.client.tokenSecret=a")
    refused(program, "not both", *secure, "--set=web.client.basicAuthSecret=a")

    flag, ingress = "--set=extraArgs={--web.enable-admin-api}", "--set=ingress.enabled=true,ingress.host=a"
    admin = f"{flag},web.externalRoles={{admin}}"
    for exposure in (ingress, "--set=service.type=NodePort", "--set=httpRoute.enabled=true,httpRoute.parentRefs[0].name=a"):
        refused(program, "would let anyone export and delete", admin, exposure, "--set=web.configSecret=a,web.tlsSecret=a")
        render(program, flag, exposure)
        render(program, admin, exposure, *secure)
        render(program, admin, exposure, "--set=web.allowUnauthenticatedAdminApi=true")
    annotation = r"--set=ingress.annotations.nginx\.ingress\.kubernetes\.io/auth-type=basic"
    render(program, admin, ingress, annotation, "--set=ingress.className=nginx")
    refused(program, "would let anyone export and delete", admin, ingress, annotation, "--set=ingress.className=traefik")

    def place_web_config(text):
        data = {"web.yml": base64.b64encode(text.encode()).decode()}
        place({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "web"}, "data": data})

    with api_server() as there:
        web = (*there, "--set=web.configSecret=web")
        assert "web-config" not in str(render(program, *web)), "a hook would wait for a Secret that the release creates"
        place_web_config("isobar: {jwt: [{issuer: a}]}")
        refused(program, "or single sign-on", *web)
        place_web_config("basic_auth_users: {alice: hash}")
        refused(program, "web.yml has users or tokens", *web)
        assert "web-config" in str(render(program, *web, "--set=web.client.basicAuthSecret=a"))
        place_web_config("tls_server_config: {cert_file: tls.crt, client_auth_type: RequireAndVerifyClientCert}")
        refused(program, "web.tlsSecret must be set", *web)
        refused(program, "web.yml requires client certificates", *web, "--set=web.tlsSecret=a")
        place_web_config("{}")
        refused(program, "would let anyone export and delete", *web, admin, ingress, "--set=web.client.tokenSecret=a")


def check_routes(program):
    def find_backends(*flags):
        things = render(program, "--values", str(CHART / "ci/exposed-values.yaml"), "--set=frontends.enabled=true", *flags)
        rules = {kind: [t["spec"]["rules"][0] for t in things if t["kind"] == kind] for kind in ("Ingress", "HTTPRoute")}
        backends = [rule["http"]["paths"][0]["backend"]["service"]["name"] for rule in rules["Ingress"]]
        assert backends == [rule["backendRefs"][0]["name"] for rule in rules["HTTPRoute"]], rules
        assert backends == [t["spec"]["targetRefs"][0]["name"] for t in things if t["kind"] == "BackendTLSPolicy"]
        assert all(only(things, "Service", name)["spec"]["ports"][0]["appProtocol"] == "https" for name in backends)
        return backends

    frontends = "--set=ingress.frontends.host=global,httpRoute.frontends.hostnames={global}"
    assert find_backends() == ["isobar"]
    assert find_backends(frontends) == ["isobar", "isobar-query"]
    assert find_backends(frontends, "--set=ingress.host=,httpRoute.hostnames=null") == ["isobar-query"]
    refused(program, "need frontends.enabled", frontends, "--set=ingress.enabled=true")


def roles_behind(things: list[Any], name: str, port: int | str = "http", *, is_forwarded: bool = False) -> list[str]:
    """The roles of a client without credentials that comes through a port of a Service, and perhaps a gateway before it."""
    service = only(things, "Service", name)["spec"]
    (target,) = [one["targetPort"] for one in service["ports"] if port in (one["name"], one["port"])]
    (workload,) = [one for one in workloads(things) if one["spec"]["selector"]["matchLabels"] == service["selector"]]
    container = workload["spec"]["template"]["spec"]["containers"][0]
    (number,) = [one["containerPort"] for one in container["ports"] if target in one.values()]
    assert f"--web.listen-address=:{number}" in container["args"]
    (policy,) = [t for t in things if t["kind"] == "NetworkPolicy" and t["spec"]["podSelector"]["matchLabels"] == service["selector"]]
    assert {"port": target} in policy["spec"]["ingress"][1]["ports"], f"no client reaches {name}"
    values = [word.rpartition("=")[2] for word in container["args"] if word.startswith(f"--web.anonymous-roles=:{number}=")]
    granted = [value.removesuffix("@internal") for value in values if not (is_forwarded and value.endswith("@internal"))]
    return ",".join(granted).split(",")


def entrances(things: list[Any]) -> list[tuple[str, int | str, str]]:
    """The Service, the port and the path of everything that leads in from outside."""
    found = []
    for thing in things:
        spec = thing.get("spec", {})
        if thing["kind"] == "Service" and spec.get("type", "ClusterIP") != "ClusterIP":
            found += [(thing["metadata"]["name"], port["name"], "/") for port in spec["ports"]]
        elif thing["kind"] == "Ingress":
            for path in spec["rules"][0]["http"]["paths"]:
                found.append((path["backend"]["service"]["name"], path["backend"]["service"]["port"]["name"], path["path"]))
        elif thing["kind"] == "HTTPRoute":
            for rule in spec["rules"]:
                (backend,) = rule["backendRefs"]
                found += [(backend["name"], backend["port"], match["path"]["value"]) for match in rule["matches"]]
    return found


def check_access(program: str) -> None:
    """Pods have all roles, and clients outside the cluster only those of `web.externalRoles`."""
    hosts = (
        "--set=frontends.enabled=true,ingress.enabled=true,ingress.host=a,ingress.frontends.host=b",
        "--set=httpRoute.enabled=true,httpRoute.parentRefs[0].name=a,httpRoute.hostnames={a},httpRoute.frontends.hostnames={b}",
    )
    aliases = ["plain", {"name": "node", "type": "NodePort"}, {"name": "own", "access": "internal"}]
    aliases.append({"name": "alerts", "access": "alertmanager"})
    balancer = "--set=service.type=LoadBalancer"
    everything = (*hosts, balancer, f"--set-json=service.aliases={json.dumps(aliases)}")
    for value, roles in (("null", ["read"]), ("{write}", ["read", "write"]), ("{admin}", ["read", "admin"])):
        things = render(program, *everything, f"--set=web.externalRoles={value}")
        hold_against_schemas(things, VERSIONS[-1].rpartition(".")[0])
        ports = {(name, port) for name, port, _ in entrances(things)} | {("plain", "http")}
        assert len(ports) >= 6, ports
        for name, port in ports:
            assert roles_behind(things, name, port) == roles, (name, port)
            # A pod with a single listener has it under this name, and must stay an endpoint during an upgrade.
            assert "'targetPort': 'http'" in str(only(things, "Service", name)), name
        for name in ("isobar", "isobar-query", "own"):
            assert "admin" in roles_behind(things, name), name
            assert roles_behind(things, name, is_forwarded=True) == roles, name
        assert roles_behind(things, "alerts") == ["read", "alerts", "silence@only"]

    def paths_of_senders(*flags: str) -> set[str]:
        return {path for name, _, path in entrances(render(program, *hosts, *flags)) if name == "isobar"}

    writes = paths_of_senders()
    assert "/api/v1/write" in writes and all(re.search("/(write|push|receive|v1/metrics|Export)$", path) for path in writes)
    assert paths_of_senders("--set=ingress.extraPaths={/api/v2/alerts}") == writes | {"/api/v2/alerts"}
    assert paths_of_senders("--set=ingress.extraPaths={/},httpRoute.extraPaths={/}") == {"/"}
    credentials = "--set=web.configSecret=a,web.client.tokenSecret=a"
    assert paths_of_senders(credentials) == {"/"}

    refused(program, "set the `access` of old", "--set=service.aliases[0].name=old")
    render(program, "--set=service.aliases[0].name=old", credentials)

    with api_server() as there:
        service = {"apiVersion": "v1", "kind": "Service", "spec": {"type": "LoadBalancer"}}
        place(service | {"metadata": {"name": "isobar"}})
        refused(program, "from the Service isobar to isobar-external", *there, balancer)
        render(program, *there, balancer, credentials)
        render(program, *there, balancer, "--set=web.externalRoles={admin}")
        Server.objects.clear()
        place(service | {"metadata": {"name": "isobar-external"}})
        refused(program, "from the Service isobar-external to isobar", *there, balancer, credentials)
        Server.objects.clear()


def check_scrape_token(program: str) -> None:
    """Every pod that reads operator objects has a token for targets, which can only read metrics."""
    things = render(program, "--set=operatorObjects.enabled=true,scrapers.enabled=true")
    for spec in (workload["spec"]["template"]["spec"] for workload in workloads(things)):
        container = spec["containers"][0]
        (path,) = [one["value"] for one in container["env"] if one["name"] == "ISOBAR_SCRAPE_TOKEN_FILE"]
        (mount,) = [one["name"] for one in container["volumeMounts"] if path == f"{one['mountPath']}/token"]
        (secret,) = [one["secret"]["secretName"] for one in spec["volumes"] if one["name"] == mount]
        account = only(things, "Secret", secret)["metadata"]["annotations"]["kubernetes.io/service-account.name"]
        assert only(things, "ServiceAccount", account)["metadata"]["name"] != spec["serviceAccountName"]
        (role,) = [t["roleRef"] for t in things if any(subject["name"] == account for subject in t.get("subjects", []))]
        for rule in only(things, role["kind"], role["name"])["rules"]:
            targets = rule.get("resources", []) + rule.get("nonResourceURLs", [])
            assert rule["verbs"] == ["get"] and all("/metrics" in target for target in targets), rule
    assert "ISOBAR_SCRAPE_TOKEN_FILE" in str([t for t in things if t["kind"] == "Job"]), "the check rejects a valid configuration"


def check_links(program):
    """Notifications link to an address that a browser can open."""
    def find_url(*flags):
        (url,) = {word for pod in pods(render(program, *flags)) for word in pod["arguments"] if "external-url" in word}
        return url.partition("=")[2]

    assert find_url() == "http://localhost:9090"
    assert find_url("--set=ingress.host=unused") == "http://localhost:9090"
    assert find_url("--set=ingress.enabled=true,ingress.host=a") == "http://a"
    assert find_url("--values", str(CHART / "ci/workloads-values.yaml"), "--set=ingress.host=a") == "https://metrics.example.org"
    assert find_url("--set=httpRoute.enabled=true,httpRoute.parentRefs[0].name=a,httpRoute.hostnames={*.a,b.a}") == "https://b.a"
    assert find_url("--values", str(CHART / "ci/exposed-values.yaml")) == "https://metrics.example.org/isobar"


def check_platforms(program):
    """What login proxies, Istio, Argo CD and the cluster autoscaler need."""
    flags = ("--values", str(CHART / "ci/workloads-values.yaml"), "--set=ingress.host=writes")
    things = render(program, *flags)
    assert [t["metadata"]["name"] for t in things if t["kind"] == "Ingress" and "auth-url" in str(t)] == ["isobar-query"]
    admin = "--set=extraArgs={--web.enable-admin-api},web.externalRoles={admin}"
    refused(program, "delete all data through ingress", *flags, admin)
    render(program, *flags, admin, "--set=ingress.host=")
    refused(program, "through service.aliases", admin, "--set=service.aliases[0].name=a,service.aliases[0].type=NodePort")

    headless = [t["spec"] for t in things if t["kind"] == "Service" and t["spec"].get("clusterIP") == "None"]
    for workload in workloads(things):
        metadata = workload["spec"]["template"]["metadata"]
        listed = {port["port"] for s in headless if s["selector"].items() <= metadata["labels"].items() for port in s["ports"]}
        assert listed == {9090, 9095}, f"a mesh rejects traffic to {workload['metadata']['name']}"
        assert metadata["annotations"]["sidecar.istio.io/nativeSidecar"] == "true"
        assert ("safe-to-evict-local-volumes" in str(metadata)) == (workload["kind"] == "Deployment")
    assert "nativeSidecar" not in str(render(program, version=VERSIONS[0]))
    (claim,) = only(things, "StatefulSet")["spec"]["volumeClaimTemplates"]
    assert (claim["apiVersion"], claim["kind"]) == ("v1", "PersistentVolumeClaim")

    policy = "--set=podDisruptionBudget.unhealthyPodEvictionPolicy=AlwaysAllow"
    things = render(program, "--values", str(CHART / "ci/extras-values.yaml"), policy)
    for thing in things + [t["spec"]["template"] for t in things if "template" in t.get("spec", {})]:
        assert thing["metadata"]["labels"]["team"] == "observability", thing["metadata"]
    assert all(t["spec"]["template"]["spec"]["containers"][1]["name"] == "log-shipper" for t in workloads(things))
    assert only(things, "Service", "isobar-external")["spec"]["loadBalancerSourceRanges"] == ["10.0.0.0/8"]
    assert only(things, "Service", "alertmanager")["spec"]["ports"] == [{"name": "web", "port": 9093, "targetPort": 9090}]
    assert only(things, "PodDisruptionBudget", "isobar")["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow"
    refused(program, "the chart sets app.kubernetes.io/name itself", r"--set=commonLabels.app\.kubernetes\.io/name=a")


def check_receivers(program, isobar):
    pager = "--set=receivers.pager.webhook_configs[0].url=https://hooks.example/pager"
    hold_against_program(render(program, pager), isobar)
    assert "alertmanager_file" not in only(render(program, "--set=receivers=null"), "ConfigMap", "isobar")["data"]["prometheus.yml"]
    refused(program, "not both", pager, "--set=config.isobar.alertmanager_file=own.yml")
    refused(program, "receivers.pager is missing", pager.replace(".pager", ".team"))


def check_cold_storage(program, isobar):
    """Only storage pods and their restore get the bucket, and `enabled: false` keeps it."""
    cold = "--set=coldStorage.objstoreSecret=cold,coldStorage.after=7d,backup.objstoreSecret=bucket,frontends.enabled=true"
    restore = ("--values", str(CHART / "ci/restore-values.yaml"))
    file = "/etc/isobar/cold-storage/objstore.yml"
    for is_enabled in (True, False):
        things = render(program, cold, *restore, f"--set=coldStorage.enabled={str(is_enabled).lower()}")
        hold_against_schemas(things, VERSIONS[-1].rpartition(".")[0])
        hold_against_program(things, isobar)
        settings = yaml.safe_load(only(things, "ConfigMap", "isobar")["data"]["prometheus.yml"])["isobar"]["cold_storage"]
        expected = {"objstore_config_file": file, "enabled": is_enabled, "after": "7d", "cache_size": "20%"}
        assert settings == expected | {"deletion_delay": "1d"}, settings
        spec = only(things, "StatefulSet")["spec"]["template"]["spec"]
        assert "'secretName': 'cold'" in str(spec["volumes"]) and "/etc/isobar/cold-storage" in str(spec["containers"])
        init = spec["initContainers"][0]
        flags = {f"--cold-storage.objstore.config-file={file}", "--cold-storage.after=7d"}
        assert (flags <= set(init["args"])) == ("cold-storage" in str(init["volumeMounts"])) == is_enabled, init
        assert "cold-storage" not in str(only(things, "Deployment")), "a frontend gets the credentials of the bucket"
    things = render(program, *restore, "--set=restore.drill=false,restore.id=second")
    spec = only(things, "StatefulSet")["spec"]["template"]["spec"]
    assert {"--background", "--restore-id=second"} <= set(spec["initContainers"][0]["args"]), spec
    assert "/etc/isobar/restore" in str(spec["containers"]), "the node cannot read the backup"
    assert "cold-storage" not in str(workloads(render(program, *restore, "--set=coldStorage=null")))
    refused(program, "cacheSize", "--set=coldStorage.cacheSize=1Gi")
    refused(program, "need storage nodes", cold, "--values", str(CHART / "ci/standalone-frontend-values.yaml"))


def refused(program, reason, *words):
    try:
        render(program, *words)
    except Refused as error:
        assert reason in str(error), f"{words}: {reason!r} is not in: {error}"
    else:
        raise AssertionError(f"{words} are taken")


def check(program, isobar):
    version = subprocess.run([isobar, "version"], capture_output=True, text=True, check=True).stdout.split()[1]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["appVersion"] == version, f"the chart is for {chart['appVersion']}, the program is {version}"
    files = sorted((CHART / "ci").glob("*-values.yaml"))
    assert files, "no values files"
    for values in files:
        helm(program, "lint", "--strict", str(CHART), "--values", str(values))
        for version in VERSIONS:
            things = render(program, "--values", str(values), version=version)
            hold_against_schemas(things, version.rpartition(".")[0])
            settings = yaml.safe_load(values.read_text()) or {}
            hold_together(things, settings.get("standaloneFrontend"))
            hold_alike(things, settings)
        hold_against_program(things, isobar)
        print(f"{values.name}: {len(things)} objects, right for Kubernetes {', '.join(VERSIONS)}")
    everything = [f"--set={name}=true" for name in ("grafanaDashboards.enabled", "rules.prometheusRule")]
    published = str(render(program, *everything, "--set=runbooks=https://wiki.example.org/isobar"))
    assert "wiki.example.org/isobar#" in published and "docs/operate/runbooks.md" not in published, "links lead to other runbooks"
    refused(program, "replica", "--set", "replica=3")
    refused(program, "replicas", "--set", "replicas=0")
    refused(program, "retention", "--set", "retention.time=soon")
    backed_up = str(render(program, "--set=backup.objstoreSecret=bucket,backup.keep=0"))
    assert all(text in backed_up for text in ("/etc/isobar/backup/objstore.yml", "keep: 0", "'secretName': 'bucket'")), "backups"
    refused(program, "restore.parts must be", "--set", "restore.backup=b,restore.objstoreSecret=bucket")
    refused(program, "needs `regions`", "--set", "standaloneFrontend=true")
    refused(program, "backup", "--set", "backup.interval=daily")
    refused(program, "the chart sets --node.name itself", "--set", "extraArgs={--node.name=a}")
    refused(program, "use web.configSecret", "--set", "extraArgs={--web.config.file=web.yml}")
    refused(program, "ingress.host is missing", "--set", "ingress.enabled=true")
    refused(program, "httpRoute.parentRefs is missing", "--set", "httpRoute.enabled=true")
    scales = "scrapers.enabled=true,scrapers.autoscaling.enabled=true"
    refused(program, "is less than scrapers.replicas", "--set", f"{scales},scrapers.replicas=11")
    refused(program, "the autoscaler goes by it", "--set", f"{scales},scrapers.resources=null")
    extras = [t for t in render(program, "--values", str(CHART / "ci/extras-values.yaml")) if "template" in t.get("spec", {})]
    pools = {t["kind"]: t["spec"]["template"]["spec"]["nodeSelector"]["pool"] for t in extras}
    assert pools == {"StatefulSet": "nvme", "Deployment": "general", "Job": "general"}, pools
    check_web(program)
    check_routes(program)
    check_access(program)
    check_scrape_token(program)
    check_links(program)
    check_platforms(program)
    check_receivers(program, isobar)
    check_cold_storage(program, isobar)
    check_upgrades(program)
    print("upgrades keep secret and certificates, and take no node away without a drain")


if __name__ == "__main__":
    match sys.argv[1:]:
        case [program, "check", isobar]:
            check(program, isobar)
        case [program, "pods", isobar, *flags]:
            json.dump(pods(with_peer_secret(render(program, *flags), isobar)), sys.stdout)
        case _:
            sys.exit(__doc__)
