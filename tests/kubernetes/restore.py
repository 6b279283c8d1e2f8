"""Scenarios of the chart's backup and restore. A directory of the node serves as the bucket."""

import json
from pathlib import Path

from kube import INSTALL, UPGRADE, api, eventually, guide, import_image, kubectl, sh, wait_healthy

BUCKET = Path("bucket")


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


def list_backups() -> list[str]:
    return kubectl("exec isobar-0 -- isobar tsdb restore --list file:///bucket").split()


def restore_into_new_release() -> None:
    """The writer of the next scenario finds out whether all samples are back."""
    # The next backup may have begun before the last write.
    count = len(list_backups()) + 2
    eventually("a backup has all samples", lambda: len(list_backups()) >= count)
    backup = list_backups()[-1]

    sh(guide("Uninstall"))
    sh(f"BACKUP={backup}\n{guide('Restore a backup')}")
    wait_healthy(3)
    assert api("cluster/status")["settings"]["replication-factor"] == "3"


def remove_restore_values() -> None:
    sh(f"{UPGRADE} --set restore.backup= --wait")
    wait_healthy(3)
