"""Scenarios of the chart's life cycle. Each starts from the state that the previous one of its suite leaves."""

import json
import re
import shutil
import time
from datetime import datetime
from pathlib import Path

from kube import (
    INSTALL,
    ROOT,
    SERVICE,
    TEMPLATE,
    UPGRADE,
    api,
    apply,
    eventually,
    get,
    guide,
    import_image,
    kubectl,
    processes,
    push_image,
    query,
    rejected,
    request,
    restarted,
    sh,
    wait_for_log,
    wait_healthy,
)
from web import SECRETS
from writer import Writer

ALL = ["isobar-0", "isobar-1", "isobar-2"]
OUTSIDE = "outside.monitoring"
REGISTRY = "--set image.repository=registry.example.org/isobar"
TYPO = "--set config.global.scrape_intervall=15s"


def assert_quick_start(pod: str) -> None:
    """CoreDNS caches for 30 s."""
    log = kubectl(f"logs --timestamps {pod}")
    started, ready = (
        datetime.fromisoformat(re.findall(rf"(?m)^(\S+) .*{text}", log)[0]) for text in ("starting Isobar", "ready to serve")
    )
    assert (ready - started).total_seconds() < 15, log
    assert log.count("failed to resolve") <= 1, log


def install() -> None:
    sh("kubectl create namespace monitoring")
    kubectl("create quota requests --hard=requests.cpu=10,requests.memory=20Gi")
    push_image()
    rejected(f"{INSTALL} {REGISTRY} {TYPO}", "did you mean scrape_interval")
    assert not get("statefulsets,services")["items"]
    sh(guide("Kubernetes", "get-started/install.md"))


def install_chart_of_release(values: str) -> None:
    """The flag gives the pods the access that the image of that chart gave them."""
    push_image()
    sh(f"mkdir released && git -C {ROOT} archive d66c025c deploy/helm/isobar | tar --extract --directory released")
    common = "frontends.enabled=true,resources.requests.cpu=100m,extraArgs={--web.anonymous-roles=admin}"
    sh(f"cd released && {INSTALL} {REGISTRY} --set '{common},{values}' --wait")


def upgrade_to_this_chart(flags: str = "") -> None:
    before = processes()
    upgrade = "helm upgrade isobar deploy/helm/isobar --namespace monitoring --reset-then-reuse-values --wait --timeout 10m"
    sh(f"{upgrade} --set-json 'extraArgs=[]' {flags}")
    wait_healthy(3)
    assert restarted(before) == ALL


def install_released_chart() -> None:
    install_chart_of_release("scrapers.enabled=true,service.aliases={prometheus}")


def upgrade_from_released_chart() -> None:
    upgrade_to_this_chart()
    assert query("vector(1)", "prometheus.monitoring")


def install_chart_with_one_port() -> None:
    install_chart_of_release("service.aliases[0].name=outside,service.aliases[0].type=NodePort")


def upgrade_with_a_sender_outside() -> None:
    """Its Service must lead to the old pods until there are new ones."""
    writer = Writer([], OUTSIDE, "from_outside")
    eventually("the Service responds", lambda: query("vector(1)", OUTSIDE))
    writer.start()
    upgrade_to_this_chart("--set 'web.externalRoles={write}'")
    writer.verify()
    silence = {"matchers": [{"name": "a", "value": "b", "isRegex": False}], "createdBy": "a", "comment": "b"}
    body = json.dumps(silence | {"startsAt": "2000-01-01T00:00:00Z", "endsAt": "2100-01-01T00:00:00Z"}).encode()
    headers = {"Content-Type": "application/json"}
    assert request(OUTSIDE, "/api/v2/silences", body, headers)[0] == 403
    eventually("a pod can silence", lambda: request(SERVICE, "/api/v2/silences", body, headers)[0] == 200)
    forwarded = headers | {"X-Forwarded-For": "203.0.113.1", "X-Forwarded-Proto": "https"}
    assert request(SERVICE, "/api/v2/silences", body, forwarded)[0] == 403


def pod_deletion() -> None:
    before, address = processes(), get("pod isobar-1")["status"]["podIP"]
    kubectl("delete pod isobar-1")
    wait_healthy(3)
    assert restarted(before) == ["isobar-1"] and get("pod isobar-1")["status"]["podIP"] != address
    assert_quick_start("isobar-1")


def deletion_of_all_pods() -> None:
    before = processes()
    kubectl(f"delete pods {' '.join(ALL)}")
    wait_healthy(3)
    assert restarted(before) == ALL


def rolling_update() -> None:
    before = processes()
    assert "(healthy)" in sh(guide("Upgrade"))
    assert restarted(before) == ALL


def upgrade_with_a_pod_down() -> None:
    before = processes()
    sh("kubectl cordon node-1")
    kubectl("delete pod isobar-1")
    rejected(f"{UPGRADE} --set podAnnotations.a=b", "would restart isobar-2 while isobar-1 is not ready")
    # Without Helm's check, the controller deletes isobar-2.
    sh(f"{UPGRADE} --set podAnnotations.a=b,allowDegradedUpgrade=true --no-hooks")
    wait_for_log("isobar-2", "would lose its quorum; waiting for isobar-1")
    time.sleep(35)
    assert restarted(before) == ["isobar-1"]
    sh("kubectl uncordon node-1")
    wait_healthy(3)
    assert restarted(before) == ALL


def bad_configuration() -> None:
    before = get("configmap isobar")
    rejected(f"{UPGRADE} {TYPO}", "did you mean scrape_interval")
    rejected(f"{UPGRADE} --set 'config.rule_files={{r}},files.r=group: []'", "field group not found")
    rejected(f"{UPGRADE} --set persistence.size=60Gi,retention.time=0", "cannot change")
    rejected(f"{UPGRADE} --set replicas=2", "2 nodes cannot hold 3 replicas")
    assert get("configmap isobar") == before
    sh(f"{UPGRADE} {TYPO} --no-hooks")
    kubectl("delete pod isobar-0")
    wait_for_log("isobar-0", "starting with the last good one")
    wait_healthy(3)
    assert "invalid and not in effect" in kubectl("exec isobar-0 -- isobar cluster status")
    sh("helm --namespace monitoring get values isobar --output yaml | sed s/intervall/interval/ >values.yaml")
    sh(f"{INSTALL} --values values.yaml")
    wait_for_log("isobar-0", "configuration loaded")


def lost_volume() -> None:
    before, volume = processes(), get("pvc data-isobar-1")["spec"]["volumeName"]
    sh(guide("Replace a lost volume"))
    wait_healthy(3)
    assert restarted(before) == ["isobar-1"] and get("pvc data-isobar-1")["spec"]["volumeName"] != volume
    assert api("status/flags")["web.enable-admin-api"] == "false"


def uninstall() -> None:
    sh(guide("Uninstall"))
    assert {item["metadata"]["name"] for item in get("pvc,secrets,statefulsets")["items"]} == SECRETS and not processes()


def install_one_node() -> None:
    import_image()
    sh(re.sub(r"(?m)^kind .*", "", guide("Try it with kind", "get-started/install.md")))
    wait_healthy(1)


def standalone_frontend() -> None:
    values = "deploy/helm/isobar/ci/standalone-frontend-values.yaml"
    sh(f"helm install global deploy/helm/isobar --namespace global --create-namespace --values {values} --wait")
    eventually("the frontend queries its region", lambda: query('up{__region__="eu"}', "global-isobar.global"))
    sh("helm --namespace global test global")
    assert not json.loads(sh("kubectl --namespace global get statefulsets,pvc --output json"))["items"]


def one_to_three() -> None:
    before = processes()
    assert api("cluster/status")["settings"]["replication-factor"] == "1"
    sh(f"{UPGRADE} --set replicas=3 --wait")
    wait_healthy(3)
    assert api("cluster/status")["settings"]["replication-factor"] == "3" and not restarted(before)
    kubectl("delete pod isobar-0")
    wait_healthy(3)


def wait_until_balanced(count: int) -> None:
    wait_healthy(count)
    eventually("the new nodes hold replicas", lambda: all(m["replicas"] >= 3 for m in api("cluster/status")["members"]))
    wait_healthy(count)


def three_to_six_to_three() -> None:
    before = processes()
    sh(guide("Scale up"))
    wait_until_balanced(6)
    sh(guide("Scale down"))
    wait_healthy(3)
    assert not restarted(before)


def kubectl_scale() -> None:
    kubectl("scale statefulset isobar --replicas=5")
    wait_until_balanced(5)
    kubectl("scale statefulset isobar --replicas=1")
    wait_for_log("isobar-1", "scale the StatefulSet back up")
    kubectl("scale statefulset isobar --replicas=3")
    wait_healthy(3)


def reuse_of_a_drained_claim() -> None:
    volume = get("pvc data-isobar-3")["spec"]["volumeName"]
    kubectl("scale statefulset isobar --replicas=4")
    wait_until_balanced(4)
    assert get("pvc data-isobar-3")["spec"]["volumeName"] == volume
    kubectl("scale statefulset isobar --replicas=3")
    wait_healthy(3)


def lost_quorum() -> None:
    before, samples = processes(), len(query("written[1d]")[0]["values"])
    kubectl("delete pvc data-isobar-1 data-isobar-2 --wait=false")
    kubectl("delete pod isobar-1 isobar-2 --grace-period=1")
    eventually("both pods are back", lambda: restarted(before) == ALL[1:] and all(map(processes().get, ALL)))
    sh(guide("Recover from a lost quorum"))
    wait_healthy(3)
    assert restarted(before) == ALL[1:] and len(query("written[1d]")[0]["values"]) == samples


def restart_from_zero() -> None:
    before = len(query("written[1d]")[0]["values"])
    kubectl("scale statefulset isobar --replicas=0")
    eventually("all pods stop", lambda: not processes(), seconds=60)
    kubectl("scale statefulset isobar --replicas=3")
    wait_healthy(3)
    for pod in ALL:
        assert_quick_start(pod)
    assert len(query("written[1d]")[0]["values"]) == before


def install_rendered() -> None:
    push_image()
    sh("kubectl create namespace monitoring")
    sh(guide("GitOps"))
    wait_healthy(3)
    assert "isobar" not in sh("kubectl --namespace default get all,configmaps,secrets,serviceaccounts,roles")


def repeated_apply() -> None:
    before, secret = processes(), get("secret isobar-peers")
    digest = sh("skopeo inspect --format '{{.Digest}}' docker://registry.example.org/isobar:0.1.0").strip()
    sh(guide("GitOps"))
    sh(guide("GitOps").replace("kubectl apply", "kubectl diff"))
    for verb in ("apply", "apply", "diff"):
        sh(f"{TEMPLATE} {REGISTRY} | kubectl {verb} --filename -")
    wait_healthy(3)
    assert not restarted(before)
    # Another image must not run into the immutable Jobs.
    sh(f"{TEMPLATE} {REGISTRY},image.digest={digest} | kubectl apply --filename -")
    kubectl("rollout status statefulset isobar")
    assert restarted(before) == ALL and get("secret isobar-peers") == secret


def install_subchart() -> None:
    import_image()
    shutil.copytree("deploy/helm/isobar", "parent/charts/isobar")
    dependency = {"name": "isobar", "version": "*", "condition": "isobar.enabled"}
    small = {"resources": {"requests": {"cpu": "100m"}}}
    values = {
        "enabled": True,
        "retention": {"time": 0},
        "config": {"global": {"scrape_interval": "5s", "external_labels": {"site": "${SITE}"}}},
        "extraEnv": [{"name": "SITE", "value": "from-extra-env"}],
        "extraVolumes": [{"name": "extra", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        "storage": {"initContainers": [{"name": "first", "image": "isobar:0.1.0", "args": ["version"]}], **small},
        **{workload: {"enabled": True, "replicas": 1, **small} for workload in ("scrapers", "frontends", "alerting")},
    }
    Path("parent/Chart.yaml").write_text(
        json.dumps({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]})
    )
    Path("parent/values.yaml").write_text(json.dumps({"isobar": values}))
    # The third pod stays pending, so no cluster can bootstrap until `replicas` is lowered.
    sh("kubectl create namespace monitoring")
    claim = {"storageClassName": "none", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    metadata = {"namespace": "monitoring", "name": "data-isobar-2"}
    apply({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": claim})
    sh("helm install isobar parent --namespace monitoring")
    wait_for_log("isobar-0", "2 of 3 nodes needed")
    sh("helm upgrade isobar parent --namespace monitoring --set isobar.replicas=2")
    sh("helm test isobar --namespace monitoring")
    wait_healthy(2)


def all_workloads_on_ipv6() -> None:
    assert all(member["address"].startswith("[") for member in api("cluster/status")["members"])
    eventually("all five pods are scraped", lambda: len(query("up{job='isobar'} == 1", "isobar-query.monitoring")) == 5)
    assert "from-extra-env" in api("status/config")["yaml"]
    assert kubectl("logs isobar-0 --container first").startswith("isobar ")
