"""Scenarios with a ServiceMonitor in each of 300 namespaces: 900 watches, where one connection carries 100."""

import json
import re
import time
from collections.abc import Callable
from typing import Any

from kube import INSTALL, SERVICE, api, apply, eventually, get, import_image, request, sh, wait_healthy

NAMESPACES = [f"team-{number:03}" for number in range(300)]
WITH_PODS = [NAMESPACES[0], NAMESPACES[150], NAMESPACES[-1]]
GROUP = "monitoring.coreos.com"
LABELS = {"app": "web"}
PODS = ["isobar-0", "isobar-1", "isobar-2"]


def named(api_version: str, kind: str, namespace: str, spec: dict[str, Any]) -> dict[str, Any]:
    metadata = {"namespace": namespace, "name": "web", "labels": LABELS}
    return {"apiVersion": api_version, "kind": kind, "metadata": metadata, "spec": spec}


def definition(kind: str) -> dict[str, Any]:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{GROUP}"},
        "spec": {"group": GROUP, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions},
    }


def monitored_service(namespace: str) -> list[dict[str, Any]]:
    # Headless, because the node has fewer addresses for Services.
    service = {"clusterIP": "None", "selector": LABELS, "ports": [{"name": "http", "port": 8080}]}
    monitor = {"selector": {"matchLabels": LABELS}, "endpoints": [{"port": "http"}]}
    return [
        {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}},
        named("v1", "Service", namespace, service),
        named(f"{GROUP}/v1", "ServiceMonitor", namespace, monitor),
    ]


def pod_addresses() -> set[str]:
    pods = get("pods --all-namespaces --selector app=web")["items"]
    return {f"{pod['status'].get('podIP')}:8080" for pod in pods if not pod["metadata"].get("deletionTimestamp")}


def target_addresses() -> set[str]:
    targets = api("targets")["activeTargets"]
    return {target["labels"]["instance"] for target in targets if target["scrapePool"].startswith("serviceMonitor/team-")}


def wait_for_pods() -> None:
    for namespace in WITH_PODS:
        sh(f"kubectl --namespace {namespace} rollout status deployment web")


def open_watches() -> int:
    """The watches of single namespaces, as the API server counts them."""
    pattern = r'(?m)^apiserver_longrunning_requests\{.*scope="namespace".*verb="WATCH".*\} (\d+)$'
    return sum(map(int, re.findall(pattern, sh("kubectl get --raw /metrics"))))


def notices() -> list[str]:
    return [notice["text"] for pod in PODS for notice in api("notifications", f"{pod}.isobar-peers.monitoring")]


def within_30_seconds(what: str, holds: Callable[[], object]) -> None:
    started = time.monotonic()
    eventually(what, holds, seconds=30)
    print(f"{what} after {time.monotonic() - started:.0f} s, ", end="", flush=True)


def install() -> None:
    import_image()
    apply(definition("ServiceMonitor"), definition("PrometheusRule"))
    sh("kubectl wait --for condition=Established customresourcedefinitions --all")
    objects = [one for namespace in NAMESPACES for one in monitored_service(namespace)]
    sh("kubectl create --filename -", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))
    pod = {"containers": [{"name": "web", "image": "pause:1"}], "terminationGracePeriodSeconds": 1}
    deployment = {"selector": {"matchLabels": LABELS}, "template": {"metadata": {"labels": LABELS}, "spec": pod}}
    apply(*(named("apps/v1", "Deployment", namespace, deployment) for namespace in WITH_PODS))
    sh(f"{INSTALL} --set operatorObjects.enabled=true --wait")
    wait_healthy(3)
    wait_for_pods()
    eventually("each namespace is watched", lambda: open_watches() >= 3 * len(NAMESPACES))
    eventually("the pods are targets", lambda: target_addresses() == pod_addresses())


def moved_pods() -> None:
    before = pod_addresses()
    for namespace in WITH_PODS:
        sh(f"kubectl --namespace {namespace} delete pods --all")
    wait_for_pods()
    after = pod_addresses()
    assert len(after) == len(WITH_PODS) and not before & after, (before, after)
    within_30_seconds("the targets follow", lambda: target_addresses() == after)


def new_rule() -> None:
    groups = [{"name": "added", "rules": [{"alert": "Added", "expr": "vector(1)"}]}]
    apply(named(f"{GROUP}/v1", "PrometheusRule", NAMESPACES[-1], {"groups": groups}))
    within_30_seconds("the rule is loaded", lambda: "Added" in request(SERVICE, "/api/v1/rules")[1])
    # Until the last node has loaded it too, there is a notice of configuration drift.
    within_30_seconds("all nodes have it", lambda: not notices())


def forbidden_watch() -> None:
    """The open watches continue, so only those of a new namespace fail."""
    role = get("clusterrole isobar-monitoring")

    def set_rules(rules: list[dict[str, Any]]) -> None:
        sh("kubectl patch clusterrole isobar-monitoring --patch-file /dev/stdin", stdin=json.dumps({"rules": rules}))

    set_rules([rule | {"verbs": [verb for verb in rule["verbs"] if verb != "watch"]} for rule in role["rules"]])
    apply(*monitored_service("another"))
    eventually("there is a notice", lambda: any("watches fail" in text and "HTTP 403" in text for text in notices()))
    set_rules(role["rules"])
    eventually("the notice ends", lambda: not notices())
