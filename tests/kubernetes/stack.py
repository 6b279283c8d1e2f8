"""Follows the guide for kube-prometheus-stack, with that chart from a checkout.

The images of the operator and of Prometheus cannot be pulled. The suite therefore creates what the operator would:
the governing Services, and a pod with Debian's Alertmanager.
"""

import http.server
import json
import os
import re
import shutil
import threading
import time
from pathlib import Path
from typing import Any

from kube import ROOT, api, apply, eventually, get, guide, kubectl, processes, push_image, query, restarted, sh, wait_healthy
from writer import Writer

PAGE = "get-started/migrate/kube-prometheus-stack.md"
CHART = Path("prometheus-community/kube-prometheus-stack")
NAME = "stack-kube-prometheus-stac"
ALERTMANAGER = f"--server=http://{NAME}-alertmanager.monitoring:9093"
MOCK = "http://10.90.0.1:8099"
EXTERNAL_LABELS = {"cluster": "eu", "prometheus": f"monitoring/{NAME}-prometheus"}
ALERT = {"alertname": "ShopDown", "namespace": "shop", **EXTERNAL_LABELS}
# The path, the sender and the body of each request to the mock.
received: list[tuple[str, str, bytes]] = []


class Mock(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        received.append((self.path, self.headers["User-Agent"], self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


def notifications(alert: str, sender: str = "isobar") -> list[tuple[str, str]]:
    """The receiver's path and the status of each notification about an alert."""
    bodies = [(path, json.loads(body)) for path, agent, body in received if path != "/write" and agent.startswith(sender)]
    return [(path, one["status"]) for path, body in bodies for one in body["alerts"] if one["labels"]["alertname"] == alert]


def prepare(checkout: Path, directory: Path) -> None:
    """Provides the binaries, and the chart without the dependencies that are switched off."""
    (directory / "bin").mkdir()
    (directory / "bin/isobar").symlink_to(Path(os.environ["ISOBAR_BIN"]).resolve())
    (directory / "bin/alertmanager").symlink_to(sh(f"{ROOT}/scripts/install/peers.sh prometheus-alertmanager{{,}}").strip())
    shutil.copytree(checkout / "charts" / CHART.name, directory / CHART)
    file = directory / CHART / "Chart.yaml"
    file.write_text(
        re.sub(r"(?m)^  - name: (?!crds)[\w-]+\n(    (version|repository|condition): .*\n)+", "", file.read_text())
    )


def step(heading: str) -> str:
    return sh(f'PATH=$PWD/bin:$PATH VERSION=""\n{{\n{guide(heading, PAGE)}}} 2>&1')


def routes(*children: dict[str, Any]) -> dict[str, Any]:
    ignored = {"receiver": "null", "matchers": ['alertname = "Watchdog"']}
    tree = {"receiver": "default", "group_wait": "1s", "group_interval": "5s", "routes": [*children, ignored]}
    return {
        "route": tree,
        "receivers": [{"name": "null"}, {"name": "default", "webhook_configs": [{"url": f"{MOCK}/default"}]}],
    }


def install_stack() -> None:
    off = {"enabled": False}
    absent = "grafana kubeStateMetrics nodeExporter coreDns kubeEtcd kubeProxy kubeScheduler kubeControllerManager"
    monitor = {"name": "extra", "selector": {"matchLabels": {"app": "extra"}}, "endpoints": [{"port": "web"}]}
    values: dict[str, Any] = {name: off for name in absent.split()} | {
        "global": {"imageRegistry": "registry.example.org"},
        "prometheusOperator": {"admissionWebhooks": off, "tls": off},
        "alertmanager": {
            "config": routes(),
            "ingress": {"enabled": True, "hosts": ["alerts.example.org"]},
            "templateFiles": {"shop.tmpl": '{{ define "shop.title" }}Shop{{ end }}'},
        },
        "prometheus": {
            "additionalServiceMonitors": [monitor],
            "prometheusSpec": {
                "evaluationInterval": "5s",
                "externalLabels": {"cluster": "eu"},
                "additionalScrapeConfigs": [{"job_name": "dns", "static_configs": [{"targets": ["10.90.0.1:9153"]}]}],
                "remoteWrite": [
                    {
                        "url": f"{MOCK}/write",
                        "writeRelabelConfigs": [{"sourceLabels": ["__name__"], "regex": "up", "action": "keep"}],
                    }
                ],
                "enforcedNamespaceLabel": "namespace",
            },
        },
    }
    sh(f"helm install stack {CHART} --namespace monitoring --create-namespace --values -", stdin=json.dumps(values))


def create_team() -> None:
    def rule(name: str, labels: dict[str, str]) -> dict[str, Any]:
        rules = [{"alert": name, "expr": "vector(1)", "for": "10s", "labels": {"namespace": "shop"}}]
        metadata = {"namespace": "shop", "name": name.lower(), "labels": labels}
        spec = {"groups": [{"name": "shop", "rules": rules}]}
        return {"apiVersion": "monitoring.coreos.com/v1", "kind": "PrometheusRule", "metadata": metadata, "spec": spec}

    sh("kubectl create namespace shop")
    kubectl(f"create secret generic hook --namespace shop --from-literal url={MOCK}/team")
    hook = {"urlSecret": {"name": "hook", "key": "url"}, "sendResolved": True}
    spec = {"route": {"receiver": "pager"}, "receivers": [{"name": "pager", "webhookConfigs": [hook]}]}
    config = {"kind": "AlertmanagerConfig", "metadata": {"namespace": "shop", "name": "team"}, "spec": spec}
    apply(
        {"apiVersion": "monitoring.coreos.com/v1alpha1", **config},
        rule("ShopDown", {"release": "stack"}),
        rule("Unselected", {}),
    )


def act_as_operator() -> None:
    def owned(kind: str, name: str) -> dict[str, Any]:
        (owner,) = get(kind.lower())["items"]
        reference = {
            "apiVersion": owner["apiVersion"],
            "kind": kind,
            "name": owner["metadata"]["name"],
            "uid": owner["metadata"]["uid"],
        }
        labels = {"app.kubernetes.io/name": kind.lower(), kind.lower(): reference["name"]}
        return {
            "apiVersion": "v1",
            "metadata": {"namespace": "monitoring", "name": name, "labels": labels, "ownerReferences": [reference]},
        }

    for kind, port in (("Prometheus", 9090), ("Alertmanager", 9093)):
        ports = [{"name": "http-web", "port": port, "targetPort": "http-web"}]
        service = {"clusterIP": "None", "selector": {"app.kubernetes.io/name": kind.lower()}, "ports": ports}
        apply({**owned(kind, f"{kind.lower()}-operated"), "kind": "Service", "spec": service})

    merged = routes({"receiver": "shop/team/pager", "matchers": ['namespace="shop"'], "continue": True})
    merged["receivers"].append({"name": "shop/team/pager", "webhook_configs": [{"url": f"{MOCK}/team"}]})
    Path("old").mkdir()
    Path("old/alertmanager.yml").write_text(json.dumps(merged))
    package = Path("bin/alertmanager").resolve().parents[1]
    paths = {"/lib": "/lib", "/lib64": "/lib64", "/usr": str(package), "/old": str(Path("old").resolve())}
    container = {
        "name": "alertmanager",
        "image": "pause:1",
        "imagePullPolicy": "Never",
        "command": [
            "/lib/" + next(Path("/lib").glob("*/ld-linux*")).relative_to("/lib").as_posix(),
            "/usr/bin/prometheus-alertmanager",
        ],
        "args": ["--config.file=/old/alertmanager.yml", "--storage.path=/old/data", "--cluster.listen-address="],
        "ports": [{"name": "http-web", "containerPort": 9093}],
        "readinessProbe": {"httpGet": {"path": "/-/ready", "port": 9093}, "periodSeconds": 1},
        "securityContext": {"runAsUser": 0},
        "volumeMounts": [{"name": f"host-{index}", "mountPath": path} for index, path in enumerate(paths)],
    }
    volumes = [{"name": f"host-{index}", "hostPath": {"path": path}} for index, path in enumerate(paths.values())]
    apply({**owned("Alertmanager", "old"), "kind": "Pod", "spec": {"containers": [container], "volumes": volumes}})
    kubectl("wait --for=condition=Ready pod/old --timeout=2m")


def send_alert(labels: dict[str, str]) -> bool:
    """Posts an alert to the Alertmanager's Service, as Prometheus or Loki do."""
    pairs = " ".join(f"{name}={value}" for name, value in labels.items())
    sh(f"bin/isobar alert add {ALERTMANAGER} --end=2100-01-01T00:00:00Z {pairs}")
    return True


def install() -> None:
    threading.Thread(target=http.server.ThreadingHTTPServer(("10.90.0.1", 8099), Mock).serve_forever, daemon=True).start()
    push_image()
    install_stack()
    create_team()
    act_as_operator()
    eventually("the old Service responds", lambda: send_alert(ALERT))
    sh(f"bin/isobar alert silence add {ALERTMANAGER} --author=a --comment=known alertname=Known")

    Path("isobar.yaml").write_text("image: {repository: registry.example.org/isobar}\nresources: {limits: {memory: 4Gi}}\n")
    report = step("1. Convert the settings")
    assert "spec.enforcedNamespaceLabel" in report, report
    step("2. Run Isobar beside the old servers")


def compare() -> None:
    eventually("the team's alert fires", lambda: query('ALERTS{alertname="ShopDown", alertstate="firing"}'))
    send_alert({"alertname": "Watchdog", "severity": "none", **EXTERNAL_LABELS})
    assert "Compared 2 live alerts" in (report := step("3. Compare")), report
    assert "known" in kubectl("exec isobar-0 -- isobar alert silence query")
    assert not query('ALERTS{alertname="Unselected"}')
    time.sleep(10)
    assert notifications("ShopDown", "Alertmanager") == [("/team", "firing")], received
    assert not [path for path, agent, _ in received if agent.startswith("isobar")], received


def cut_over() -> None:
    step("4. Let Isobar notify")
    eventually("Isobar pages the team", lambda: notifications("ShopDown"))
    step("5. Turn off the old servers")
    step("6. Take over the Services")
    assert not get("prometheuses,alertmanagers")["items"] and get("ingresses")["items"]
    eventually(
        "the old Alertmanager is gone", lambda: not get("pods --selector app.kubernetes.io/name=alertmanager")["items"]
    )

    for service in (f"{NAME}-prometheus", "prometheus-operated"):
        eventually(f"{service} leads to Isobar", lambda: query("up", f"{service}.monitoring"))  # noqa: B023
        sender = Writer([], f"{service}.monitoring")
        assert not sender.send(time.time_ns() // 1_000_000) and sender.errors[0].startswith("503"), sender.errors
    eventually("another sender reaches Isobar", lambda: send_alert({"alertname": "FromLoki"}))
    eventually("its alert is notified", lambda: notifications("FromLoki") == [("/default", "firing")])
    eventually("samples are forwarded", lambda: any(path == "/write" for path, _, _ in received))


def check_objects() -> None:
    def targets_are_up() -> bool:
        targets = api("targets")["activeTargets"]
        assert not (down := [(t["scrapeUrl"], t["lastError"]) for t in targets if t["health"] != "up"]), down
        assert (jobs := {t["labels"]["job"] for t in targets}) == {"isobar", "apiserver", "kubelet", "dns"}, jobs
        assert len(urls := [t["scrapeUrl"] for t in targets]) == len(set(urls)), urls
        return True

    eventually("each target is scraped once", targets_are_up)
    assert query(f"up{{job='kubelet', service='{NAME}-kubelet'}}"), query("up")
    assert "serviceMonitor/monitoring/extra/0" in api("status/config")["yaml"]
    assert "shop.tmpl" in get(f"secret alertmanager-{NAME}-alertmanager")["data"]
    assert set(notifications("ShopDown") + notifications("ShopDown", "Alertmanager")) == {("/team", "firing")}, received


def restart() -> None:
    before = processes()
    kubectl("delete pod isobar-0 isobar-1 isobar-2")
    wait_healthy(3)
    assert len(restarted(before)) == 3
    check_objects()
    patch = [{"op": "replace", "path": "/spec/groups/0/rules/0/expr", "value": "vector(1) < 0"}]
    sh(f"kubectl --namespace shop patch prometheusrule shopdown --type json --patch '{json.dumps(patch)}'")
    eventually("the team's incident is resolved", lambda: notifications("ShopDown")[-1] == ("/team", "resolved"))
