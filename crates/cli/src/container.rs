//! The default paths of `isobar serve` in the container image, which has two layouts: its own
//! (`/var/lib/isobar`) and that of Prometheus's image (`/prometheus`, `/etc/prometheus`).
//!
//! Flags always win, and so does whatever exists in the working directory already. Prometheus's
//! layout therefore never hides the data or configuration of an existing container.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use config::flags::ServeFlags;

/// The variable that the image sets to 1.
const IMAGE_VARIABLE: &str = "ISOBAR_IMAGE";

/// The working directory of the image. It is a declared volume, and so always mounted.
const OWN_DIR: &str = "/var/lib/isobar";

/// The working directory of Prometheus's image. This image does not declare it as a volume, so a
/// mount there is the user's.
const PROMETHEUS_DIR: &str = "/prometheus";

/// The data directory of Prometheus's image if a command replaces its default arguments.
const PROMETHEUS_DATA_DIR: &str = "/prometheus/data";

/// The configuration files of Prometheus's image, without and with such a command.
const PROMETHEUS_CONFIG_FILES: [&str; 2] = [
    "/etc/prometheus/prometheus.yml",
    "/prometheus/prometheus.yml",
];

/// The content of `/etc/prometheus/prometheus.yml` unless the user has replaced it.
const SHIPPED_CONFIG: &[u8] = include_bytes!("../../../deploy/image/prometheus.yml");

/// Applies Prometheus's layout where the container uses it. `flags` were parsed from `args`, and
/// both are updated. Does nothing outside the image.
pub(crate) fn apply_image_defaults(flags: &mut ServeFlags, args: &mut Vec<String>) -> Result<()> {
    if std::env::var_os(IMAGE_VARIABLE).is_none_or(|value| value != "1") {
        return Ok(());
    }
    let has_command = !args.is_empty();
    let has_data_flag = args
        .iter()
        .any(|arg| arg.split('=').next() == Some("--storage.tsdb.path"));
    let has_volume = has_prometheus_volume();

    // Relative paths in flags must lead where they do in Prometheus's image.
    if has_volume && is_working_dir(OWN_DIR) && is_empty_dir(OWN_DIR) {
        std::env::set_current_dir(PROMETHEUS_DIR)
            .with_context(|| format!("changing to the directory {PROMETHEUS_DIR}"))?;
    }

    if has_volume
        && !has_data_flag
        && let Some(dir) = choose_prometheus_data_dir(has_command)
    {
        args.push(format!("--storage.tsdb.path={dir}"));
        flags.data_dir = PathBuf::from(dir);
    }
    if !has_volume && flags.data_dir.starts_with(PROMETHEUS_DIR) {
        tracing::warn!(
            "no writable volume is mounted at {PROMETHEUS_DIR}; the data may be deleted with the container"
        );
    }

    if flags.config_path().is_none()
        && let Some(file) = PROMETHEUS_CONFIG_FILES.into_iter().find(is_users_config)
    {
        args.push(format!("--config.file={file}"));
        flags.config_file = Some(PathBuf::from(file));
    }
    Ok(())
}

/// Returns the data directory in the volume at `/prometheus`, or `None` to keep `data/` in the
/// working directory.
fn choose_prometheus_data_dir(has_command: bool) -> Option<&'static str> {
    if !is_working_dir(PROMETHEUS_DIR) && may_exist("data") {
        tracing::warn!(
            "the volume at {PROMETHEUS_DIR} is not used, because data/ exists in the working directory; \
             set --storage.tsdb.path to choose one"
        );
        return None;
    }

    // Existing data decides, so that adding or removing a flag does not start an empty node. That
    // includes Prometheus's data, which the node then rejects with the command that imports it.
    let has_data_at_top = may_exist("/prometheus/NODE") || may_exist("/prometheus/wal");
    if may_exist("/prometheus/data/NODE") {
        Some(PROMETHEUS_DATA_DIR)
    } else if has_data_at_top || !(has_command || may_exist(PROMETHEUS_DATA_DIR)) {
        Some(PROMETHEUS_DIR)
    } else {
        Some(PROMETHEUS_DATA_DIR)
    }
}

/// Returns whether a writable volume is mounted for the data. A read-only one is the source of an
/// import.
fn has_prometheus_volume() -> bool {
    let mounts = match std::fs::read("/proc/self/mounts") {
        Ok(mounts) => mounts,
        Err(error) => {
            tracing::warn!(%error, "failed to read /proc/self/mounts; assuming that {PROMETHEUS_DIR} is not a volume");
            return false;
        }
    };
    String::from_utf8_lossy(&mounts).lines().any(|line| {
        let fields: Vec<&str> = line.split(' ').collect();
        matches!(
            fields[..],
            [_, PROMETHEUS_DIR | PROMETHEUS_DATA_DIR, _, options, ..] if options.starts_with("rw")
        )
    })
}

/// Returns whether `file` comes from the user. An unreadable one does, so that loading it fails.
fn is_users_config(file: &&str) -> bool {
    match std::fs::read(file) {
        Ok(content) => content != SHIPPED_CONFIG,
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// Returns whether `path` exists or is hidden by permissions. Using it then reports the error.
fn may_exist(path: &str) -> bool {
    Path::new(path).try_exists().unwrap_or(true)
}

fn is_empty_dir(dir: &str) -> bool {
    std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none())
}

fn is_working_dir(dir: &str) -> bool {
    std::env::current_dir().is_ok_and(|current| current == Path::new(dir))
}
