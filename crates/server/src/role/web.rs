//! The web configuration at run time: loaded at startup, and reloaded when its file or a file that
//! it names changes.
//!
//! If a reload fails, the previous configuration stays active and the reason is logged.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use api::web::{Web, WebSettings, WebSource};
use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;

/// How often the files of the web configuration are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Loads the web configuration from `file`. Without a file, the server uses plain HTTP and no
/// authentication.
pub(super) fn load_initial_web_config(file: Option<&Path>) -> Result<WebSource> {
    let web = match file {
        None => Web::new(WebSettings::default()).map_err(anyhow::Error::msg)?,
        Some(file) => config::load_web_config(file)?,
    };
    if let Some(file) = file
        && !web.settings().requires_credentials()
        && web.tls_config().is_none()
    {
        tracing::warn!(file = %file.display(), "the web configuration has neither users nor TLS: anyone can read");
    }
    Ok(Arc::new(ArcSwap::from_pointee(web)))
}

/// Reloads and activates the web configuration. Returns whether it changed. A change that would
/// admit clients that were locked out is rejected; see [`api::web::apply_reloaded_config`].
pub(super) fn reload_web_config(file: Option<&Path>, web: &WebSource) -> Result<bool, String> {
    let Some(file) = file else { return Ok(false) };
    let loaded = config::load_web_config(file).map_err(|error| error.to_string());
    let needs_file_name = loaded.is_ok();
    api::web::apply_reloaded_config(web, loaded).map_err(|error| {
        if needs_file_name {
            format!("{}: {error}", file.display())
        } else {
            error
        }
    })
}

/// The modification time, size and inode of a file, which reveal a change without reading it.
type FileFingerprint = Option<(SystemTime, u64, u64)>;

fn web_config_file_fingerprints(file: &Path) -> Vec<(PathBuf, FileFingerprint)> {
    use std::os::unix::fs::MetadataExt as _;
    let fingerprint = |path: &PathBuf| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
    };
    config::web_config_files(file)
        .into_iter()
        .map(|path| (path.clone(), fingerprint(&path)))
        .collect()
}

/// Reloads the web configuration whenever one of its files changes, until `stop` is cancelled.
pub(super) async fn watch_web_config_files(file: PathBuf, web: WebSource, stop: CancellationToken) {
    let mut last_seen: Option<Vec<(PathBuf, FileFingerprint)>> = None;
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }

        let path = file.clone();
        let source = Arc::clone(&web);
        let before = last_seen.take();
        let check = tokio::task::spawn_blocking(move || {
            let current = web_config_file_fingerprints(&path);
            if before.is_some_and(|before| before != current) {
                match reload_web_config(Some(&path), &source) {
                    Ok(_) => tracing::info!(file = %path.display(), "web configuration loaded"),
                    Err(error) => {
                        tracing::error!(%error, "failed to reload the web configuration; keeping the previous one");
                    }
                }
            }
            current
        });
        last_seen = check.await.ok();
    }
}
