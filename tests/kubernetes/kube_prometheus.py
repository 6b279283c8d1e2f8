"""Scenarios with the manifests of kube-prometheus, which run.py has copied into the working directory."""

import time
from pathlib import Path

from kube import UPGRADE, api, apply, eventually, get, guide, kubectl, push_image, query, sh

PAGE = "get-started/migrate/kube-prometheus.md"
CONTROL_PLANE = [
    ("kube-scheduler", "https-metrics", 10259),
    ("kube-controller-manager", "https-metrics", 10257),
    ("kube-dns", "metrics", 9153),
]


def install() -> None:
    push_image()
    # Their images cannot be pulled.
    for kind in ("deployment", "daemonset", "apiService"):
        for file in Path("kube-prometheus/manifests").glob(f"*-{kind}.yaml"):
            file.unlink()
    # The Services that a platform provides.
    address = get("node node-1")["status"]["addresses"][0]["address"]
    for name, port, number in CONTROL_PLANE:
        labels, ports = {"app.kubernetes.io/name": name, "k8s-app": name}, [{"name": port, "port": number}]
        common = {"apiVersion": "v1", "metadata": {"namespace": "kube-system", "name": name, "labels": labels}}
        apply(
            {**common, "kind": "Service", "spec": {"clusterIP": "None", "ports": ports}},
            {**common, "kind": "Endpoints", "subsets": [{"addresses": [{"ip": address}], "ports": ports}]},
        )
    sh(guide("Install", PAGE))


def targets_and_alerts() -> None:
    def all_are_up() -> bool:
        targets = api("targets")["activeTargets"]
        assert not (down := [(t["scrapeUrl"], t["lastError"]) for t in targets if t["health"] != "up"]), down
        jobs = {t["labels"]["job"] for t in targets}
        assert jobs == {"isobar", "apiserver", "kubelet", *(c[0] for c in CONTROL_PLANE)}, jobs
        return True

    eventually("all targets are up", all_are_up)
    kubelet = query(
        "up{job='kubelet', node='node-1', namespace='kube-system', service='kubelet'}", "prometheus-k8s.monitoring"
    )
    assert {one["metric"]["metrics_path"] for one in kubelet} >= {"/metrics", "/metrics/cadvisor", "/metrics/slis"}, kubelet
    eventually(
        "cAdvisor sees the pods", lambda: len(query("container_memory_rss{container='isobar', pod=~'isobar-.'}")) == 3
    )
    assert "job_name: serviceMonitor/monitoring/kubelet/1" in (config := api("status/config")["yaml"]), config
    # Until every rule is evaluated on enough samples for rates. Pending alerts count, as most take 15 minutes to fire.
    time.sleep(120)
    rules = [rule for group in api("rules")["groups"] for rule in group["rules"]]
    assert len(rules) > 200, len(rules)
    assert not (failed := [rule for rule in rules if rule["health"] == "err"]), failed
    # The volumes share the host's disk, which any other process may be filling.
    alerts = [alert for alert in api("alerts")["alerts"] if alert["labels"]["alertname"] != "IsobarDiskFillsUp"]
    assert {alert["labels"]["alertname"] for alert in alerts} == {"Watchdog", "IsobarWatchdog"}, alerts


def dashboards() -> None:
    found = [one for one in api("dashboards") if one["source"].startswith("ConfigMap monitoring/")]
    assert len(found) > 20, found
    assert (dashboard := api(f"dashboards?uid={found[0]['uid']}"))["panels"], dashboard


def network_policies() -> None:
    """Nothing enforces them here: checks that the chart's policy opens whatever kube-prometheus's open to Prometheus."""
    own = get("networkpolicy isobar-monitoring-target-0")["spec"]
    pod_labels = get("pod isobar-0")["metadata"]["labels"]
    assert own["ingress"][0]["from"][0]["podSelector"]["matchLabels"].items() <= pod_labels.items(), (own, pod_labels)
    names = []
    for policy in get("networkpolicies --selector app.kubernetes.io/part-of=kube-prometheus")["items"]:
        labels = policy["spec"]["podSelector"]["matchLabels"]
        for rule in filter(None, policy["spec"]["ingress"]):
            assert all(port in own["ingress"][0]["ports"] for port in rule["ports"]), policy
            assert own["podSelector"]["matchLabels"].items() <= labels.items(), policy
            names.append(labels["app.kubernetes.io/name"])
    assert names == own["podSelector"]["matchExpressions"][0]["values"], names


def secrets_and_events() -> None:
    def readable(account: str = "isobar") -> list[str]:
        command = f"kubectl auth can-i get secrets --as system:serviceaccount:monitoring:{account} --namespace"
        return [name for name in ("kube-system", "monitoring", "shop") if sh(f"{command} {name} || true") == "yes\n"]

    sh("kubectl create namespace shop")
    sh("kubectl --namespace shop create secret generic login --from-literal token=hidden-token")
    endpoint = {"port": "web", "authorization": {"credentials": {"name": "login", "key": "token"}}}
    monitor = {"metadata": {"namespace": "shop", "name": "cart"}, "spec": {"selector": {}, "endpoints": [endpoint]}}
    apply({"apiVersion": "monitoring.coreos.com/v1", "kind": "ServiceMonitor", **monitor})
    # A bare "403" can also occur in the object's UID or resource version, before there is an event.
    describe = "describe servicemonitor cart --namespace shop"
    eventually("the object has an event", lambda: "HTTP status 403" in kubectl(describe))
    events = sh(guide("Find rejected objects", PAGE))
    assert events.count("InvalidConfiguration") == 1, events
    assert (namespaces := readable()) == [], namespaces
    sh(f"{UPGRADE} --set 'operatorObjects.secretNamespaces={{shop}}'")
    eventually("the object is accepted", lambda: "serviceMonitor/shop/cart/0" in api("status/config")["yaml"])
    assert (namespaces := readable()) == ["shop"], namespaces
    assert (namespaces := readable("isobar-scrape")) == [], namespaces
    assert "serviceaccount/token" not in (config := api("status/config")["yaml"]), config
    assert "hidden-token" not in (config := api("status/config")["yaml"]), config
