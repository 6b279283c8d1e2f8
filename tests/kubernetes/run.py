"""`make test-kubernetes`: runs each suite on a new one-node cluster, with the image in target/image.

Usage: run.py [SUITE...]
"""

import os
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import chart
import kube_prometheus
import namespaces
import restore
import stack
import web
from kube import ROOT, eventually, query, sh
from writer import Writer

# The suites that need a checkout, with the variable that names it.
CHECKOUTS = {"kube-prometheus": "KUBE_PROMETHEUS_DIR", "kube-prometheus-stack": "HELM_CHARTS_DIR"}
SUITES: dict[str, list[Callable[[], None]]] = {
    "guide": [
        chart.install,
        web.turn_on_tls_and_users,
        chart.pod_deletion,
        chart.deletion_of_all_pods,
        chart.rolling_update,
        chart.upgrade_with_a_pod_down,
        chart.bad_configuration,
        web.bad_web_configuration,
        chart.lost_volume,
        chart.uninstall,
        web.install_with_client_certificates,
    ],
    "growth": [
        chart.install_one_node,
        chart.one_to_three,
        chart.three_to_six_to_three,
        chart.kubectl_scale,
        chart.reuse_of_a_drained_claim,
        chart.restart_from_zero,
        chart.lost_quorum,
    ],
    "restore": [
        restore.install,
        restore.check_bucket,
        chart.pod_deletion,
        restore.restore_into_new_release,
        chart.lost_volume,
        restore.remove_restore_values,
        restore.second_cluster_from_the_same_parts,
    ],
    "namespaces": [namespaces.install, namespaces.moved_pods, namespaces.new_rule, namespaces.forbidden_watch],
    "frontend": [chart.install_one_node, chart.standalone_frontend],
    "upgrade": [chart.install_released_chart, chart.upgrade_from_released_chart],
    "outside": [chart.install_chart_with_one_port, chart.upgrade_with_a_sender_outside],
    "gitops": [chart.install_rendered, chart.repeated_apply],
    "ipv6": [chart.install_subchart, chart.all_workloads_on_ipv6],
    "kube-prometheus": [
        kube_prometheus.install,
        kube_prometheus.dashboards,
        kube_prometheus.targets_and_alerts,
        kube_prometheus.network_policies,
        kube_prometheus.secrets_and_events,
    ],
    "kube-prometheus-stack": [stack.install, stack.compare, stack.cut_over, stack.check_objects, stack.restart],
}
# These stop the cluster or change its protocol on purpose. All others after a suite's installation run with a writer.
OUTAGES = (
    chart.uninstall,
    chart.restart_from_zero,
    chart.lost_quorum,
    restore.restore_into_new_release,
    restore.second_cluster_from_the_same_parts,
    web.turn_on_tls_and_users,
    web.install_with_client_certificates,
)


def run_on_node(suite: str) -> None:
    acknowledged: list[int] = []
    for index, scenario in enumerate(SUITES[suite]):
        print(f"{suite}: {scenario.__name__} ... ", end="", flush=True)
        started, writer = time.monotonic(), Writer(acknowledged) if index and scenario not in OUTAGES else None
        if writer:
            writer.start()
        try:
            scenario()
            if index == 0:
                eventually("the Service responds", lambda: query("vector(1)"))
            result = f", {writer.verify()}" if writer else ""
        except Exception:
            print("FAILED", flush=True)
            sh("kubectl cluster-info dump --namespaces monitoring --output-directory logs/cluster")
            raise
        print(f"ok ({time.monotonic() - started:.0f} s{result})", flush=True)


def run_suite(suite: str) -> str:
    directory = ROOT / "target/kubernetes" / suite
    cluster = [str(ROOT / "scripts/testing/kubernetes.sh"), str(directory)]
    if directory.exists():
        subprocess.run([*cluster, "down"], check=True)
        shutil.rmtree(directory)
    # The working directory has the paths that the documentation uses.
    (directory / "target").mkdir(parents=True)
    shutil.copytree(ROOT / "deploy/helm", directory / "deploy/helm")
    (directory / "target/image").symlink_to(ROOT / "target/image")
    source = os.environ.get(CHECKOUTS.get(suite, ""), "")
    if suite in CHECKOUTS and not source:
        print(f"{suite}: skipped: tier upstream: set {CHECKOUTS[suite]} as docs/internals/testing.md describes")
        return "FAILED" if {"upstream", "all"} & set(os.environ.get("REQUIRE_TIERS", "").split(",")) else "SKIPPED"
    if suite == "kube-prometheus":
        shutil.copytree(Path(source, "manifests"), directory / "kube-prometheus/manifests")
    if suite == "kube-prometheus-stack":
        stack.prepare(Path(source), directory)
    try:
        subprocess.run([*cluster, "up"], check=True, env=os.environ | {"FAMILY": "6" if suite == "ipv6" else "4"})
        done = subprocess.run([*cluster, "run", sys.executable, "-B", __file__, "--on-node", suite], cwd=directory)
    finally:
        subprocess.run([*cluster, "down"], check=True)
    return "passed" if done.returncode == 0 else "FAILED"


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["--on-node", name]:
            run_on_node(name)
        case names if set(names) <= SUITES.keys():
            results = {name: run_suite(name) for name in names or SUITES}
            print(
                *(f"{result:8} {name}" for name, result in results.items()), "logs: target/kubernetes/SUITE/logs", sep="\n"
            )
            sys.exit("FAILED" in results.values())
        case _:
            sys.exit(f"{__doc__}Suites: {', '.join(SUITES)}")
