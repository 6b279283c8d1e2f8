//! The web configuration at run time: loaded at startup, and reloaded when its file or a file that it names changes.
//!
//! If a reload fails, the previous configuration stays in force and the reason is logged.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use api::web::{Web, WebSettings, WebSource};
use arc_swap::ArcSwap;
use tokio_util::sync::CancellationToken;

/// How often the files are looked at.
const RECHECK: Duration = Duration::from_secs(1);

/// Loads the web configuration that `file` names; without one everybody may ask, in plain HTTP.
pub(super) fn load(file: Option<&Path>) -> Result<WebSource> {
    let web = match file {
        None => Web::new(WebSettings::default()).map_err(anyhow::Error::msg)?,
        Some(file) => config::load_web(file)?,
    };
    if let Some(file) = file
        && !web.settings().requires_credentials()
        && web.tls().is_none()
    {
        tracing::warn!(file = %file.display(), "the web configuration has neither users nor TLS: access is unrestricted");
    }
    Ok(Arc::new(ArcSwap::from_pointee(web)))
}

/// Loads the file again and puts it into force; true when it says something else than before. What would let in whom it
/// kept out is refused, see [`api::web::replace`].
pub(super) fn reload(file: Option<&Path>, web: &WebSource) -> Result<bool, String> {
    let Some(file) = file else { return Ok(false) };
    let loaded = config::load_web(file).map_err(|error| error.to_string());
    let named = loaded.is_ok();
    api::web::replace(web, loaded)
        .map_err(|why| if named { format!("{}: {why}", file.display()) } else { why })
}

/// What tells that a file changed, without reading it.
type Stamp = Option<(SystemTime, u64, u64)>;

fn stamps(file: &Path) -> Vec<(PathBuf, Stamp)> {
    use std::os::unix::fs::MetadataExt as _;
    let stamp = |path: &PathBuf| {
        let metadata = std::fs::metadata(path).ok()?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.ino()))
    };
    config::web_files(file).into_iter().map(|path| (path.clone(), stamp(&path))).collect()
}

/// Watches the files until `stop`.
pub(super) async fn watch(file: PathBuf, web: WebSource, stop: CancellationToken) {
    let mut known: Option<Vec<(PathBuf, Stamp)>> = None;
    let mut ticks = tokio::time::interval(RECHECK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            _ = ticks.tick() => {}
        }
        let (path, source, before) = (file.clone(), Arc::clone(&web), known.take());
        let looked = tokio::task::spawn_blocking(move || {
            let now = stamps(&path);
            if before.is_some_and(|before| before != now) {
                match reload(Some(&path), &source) {
                    Ok(_) => tracing::info!(file = %path.display(), "web configuration loaded"),
                    Err(error) => {
                        tracing::error!(%error, "failed to reload the web configuration; keeping the previous one");
                    }
                }
            }
            now
        });
        known = looked.await.ok();
    }
}
