//! The default paths of `isobar serve` in the container image, which has two layouts: its own
//! (`/var/lib/isobar`) and that of Prometheus's image (`/prometheus`, `/etc/prometheus`).
//!
//! Flags win, and so do the node's files that exist in the working directory already. Prometheus's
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

/// The configuration file of Prometheus's image without such a command. This image has one too.
const PROMETHEUS_CONFIG_FILE: &str = "/etc/prometheus/prometheus.yml";

/// The configuration file of Prometheus's image with such a command.
const PROMETHEUS_WORKING_CONFIG_FILE: &str = "/prometheus/prometheus.yml";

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
    let mounts = read_mounts()?;
    // A read-only volume is the source of an import.
    let has_volume = mounts.iter().any(|mount| {
        mount.is_writable && [PROMETHEUS_DIR, PROMETHEUS_DATA_DIR].contains(&mount.target.as_str())
    });
    let is_mounted = |path: &Path| {
        mounts
            .iter()
            .any(|mount| mount.target != "/" && path.starts_with(&mount.target))
    };

    // Relative paths in flags must lead where they do in Prometheus's image.
    if has_volume && is_working_dir(OWN_DIR) && !uses_files_in_working_dir(args) {
        std::env::set_current_dir(PROMETHEUS_DIR)
            .with_context(|| format!("changing to the directory {PROMETHEUS_DIR}"))?;
    }

    if has_volume
        && !has_data_flag
        && !flags.agent
        && let Some(dir) = choose_prometheus_data_dir(has_command)
    {
        args.push(format!("--storage.tsdb.path={dir}"));
        flags.data_dir = PathBuf::from(dir);
    }
    for (flag, dir) in [
        ("--storage.tsdb.path", &mut flags.data_dir),
        ("--storage.agent.path", &mut flags.agent_dir),
    ] {
        if dir.starts_with(PROMETHEUS_DIR) && !is_mounted(dir) {
            redirect_to_own_volume(flag, dir, args);
        }
    }

    if flags.config_path().is_none()
        && let Some(file) = choose_config_file(is_mounted(Path::new(PROMETHEUS_CONFIG_FILE)))
    {
        args.push(format!("--config.file={file}"));
        flags.config_file = Some(PathBuf::from(file));
    }
    Ok(())
}

/// Returns whether the working directory has a default file of the node, or one that `args` name.
/// Other files, such as those that `docker cp` put there, must not move the data.
fn uses_files_in_working_dir(args: &[String]) -> bool {
    let values = args
        .iter()
        .map(|arg| arg.split_once('=').map_or(arg.as_str(), |(_, value)| value));
    values
        .chain(["data", "data-agent", "prometheus.yml"])
        .map(Path::new)
        .filter(|path| path.is_relative() && !path.as_os_str().is_empty())
        .any(|path| match path.file_name() {
            Some(_) => path.symlink_metadata().is_ok(),
            None => may_exist(path.join("NODE")),
        })
}

/// Moves `dir`, the value of `flag`, into the image's own volume. Prometheus's image has an
/// anonymous volume at that path, which outlives the container.
fn redirect_to_own_volume(flag: &str, dir: &mut PathBuf, args: &mut Vec<String>) {
    let target = format!("{OWN_DIR}{}", dir.display());
    tracing::warn!(
        flag,
        "no volume is mounted at {}; using {target}",
        dir.display()
    );
    if let Some(position) = args
        .iter()
        .position(|arg| arg.split('=').next() == Some(flag))
    {
        let count = if args[position] == flag { 2 } else { 1 };
        args.splice(position..position + count, [format!("{flag}={target}")]);
    }
    *dir = PathBuf::from(target);
}

/// Returns the user's configuration file in Prometheus's layout, if there is one.
fn choose_config_file(is_mounted: bool) -> Option<&'static str> {
    let content = std::fs::read(PROMETHEUS_CONFIG_FILE);
    let is_shipped = !is_mounted && content.is_ok_and(|content| content == SHIPPED_CONFIG);
    let is_unused = is_shipped || !may_exist(PROMETHEUS_CONFIG_FILE);
    if is_unused && may_exist(PROMETHEUS_WORKING_CONFIG_FILE) {
        return Some(PROMETHEUS_WORKING_CONFIG_FILE);
    }
    // A missing file is hidden by the user's mount, so loading it must fail.
    (!is_shipped).then_some(PROMETHEUS_CONFIG_FILE)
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

struct Mount {
    target: String,
    is_writable: bool,
}

fn read_mounts() -> Result<Vec<Mount>> {
    let table = std::fs::read("/proc/self/mounts")
        .context("reading /proc/self/mounts to find the volumes")?;
    let parse = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [_, target, _, options, ..] => Some(Mount {
            target: target.to_owned(),
            is_writable: options.starts_with("rw"),
        }),
        _ => None,
    };
    Ok(String::from_utf8_lossy(&table)
        .lines()
        .filter_map(parse)
        .collect())
}

/// Returns whether `path` exists or is hidden by permissions. Using it then reports the error.
fn may_exist(path: impl AsRef<Path>) -> bool {
    path.as_ref().try_exists().unwrap_or(true)
}

fn is_working_dir(dir: &str) -> bool {
    std::env::current_dir().is_ok_and(|current| current == Path::new(dir))
}
