"""Scenarios of the chart's backup and restore. A directory of the node serves as the bucket."""

import json
import re
from pathlib import Path

from kube import INSTALL, ROOT, UPGRADE, api, eventually, get, guide, import_image, kubectl, sh, wait_for_log, wait_healthy

BUCKET = Path("bucket")
RESTORED = Path("restored-backup")


def install() -> None:
    import_image()
    BUCKET.mkdir()
    BUCKET.chmod(0o777)
    Path("objstore.yml").write_text("{type: FILESYSTEM, config: {directory: /bucket}}")
    values = {
        "extraVolumes": [{"name": "bucket", "hostPath": {"path": str(BUCKET.resolve())}}],
        "extraVolumeMounts": [{"name": "bucket", "mountPath": "/bucket"}],
    }
    Path("values.yaml").write_text(json.dumps(values))

    sh("kubectl create namespace monitoring")
    kubectl("create secret generic bucket --from-file=objstore.yml")
    sh(f"{INSTALL} --values values.yaml --set backup.objstoreSecret=bucket,backup.interval=10s,backup.keep=0 --wait")
    wait_healthy(3)


def check_bucket() -> None:
    """Runs the two commands of the guide. A pod of its own gets the directory that stands for the bucket too."""
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/reference/object-storage.md").read_text(), re.S)
    in_storage_pod, in_own_pod = (block for block in blocks if "kubectl" in block and "check-bucket" in block)
    for key, entry in (("volumes", '"emptyDir": {}'), ("volumeMounts", '"mountPath": "/bucket"')):
        in_own_pod = in_own_pod.replace(f'"{key}": [', f'"{key}": [{{"name": "directory", {entry}}}, ')
    for script in (in_storage_pod, in_own_pod):
        assert "list after the deletion" in sh(script)


def list_backups() -> list[str]:
    return kubectl("exec isobar-0 -- isobar tsdb restore --list file:///bucket").split()


def restore_commands() -> str:
    return f"BACKUP={RESTORED.read_text()}\n{guide('Restore a backup')}"


def restore_into_new_release() -> None:
    """The writer of the next scenario finds out whether all samples are back."""
    # The next backup may have begun before the last write.
    count = len(list_backups()) + 2
    eventually("a backup has all samples", lambda: len(list_backups()) >= count)
    RESTORED.write_text(list_backups()[-1])

    sh(guide("Uninstall"))
    sh(restore_commands())
    wait_healthy(3)
    assert api("cluster/status")["settings"]["replication-factor"] == "3"


def remove_restore_values() -> None:
    sh(f"{UPGRADE} --set restore.backup= --wait")
    wait_healthy(3)


def second_cluster_from_the_same_parts() -> None:
    sh(guide("Uninstall"))
    sh(restore_commands().replace("--wait", "--no-hooks"))
    for pod in ("isobar-0", "isobar-1", "isobar-2"):
        wait_for_log(f"{pod} --container restore", "has been restored before")
    assert not get("statefulset isobar")["status"].get("readyReplicas")

    sh(guide("Uninstall"))
    sh(restore_commands().replace("--wait", "--set restore.id=second --wait"))
    wait_healthy(3)
