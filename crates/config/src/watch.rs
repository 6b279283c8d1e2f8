//! `--config.auto-reload`: notices that the configuration changed.
//!
//! Source: upstream `config/reload.go`.

use std::future::Future;
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::section::{Reader, Section, parse};

/// Calls `reload` after each change of the configuration file `path`, or of the rule, scrape and Alertmanager files that it
/// names, which are looked at every `interval`. `known` is the [`fingerprint`] of what is in force, from before it was read.
/// Never ends.
pub async fn reload_on_change<F: Future<Output = Result<(), String>>>(
    path: PathBuf,
    mut known: Option<u64>,
    interval: Duration,
    reload: impl Fn() -> F,
) {
    let mut ticks = tokio::time::interval(interval.max(Duration::from_millis(100)));
    loop {
        ticks.tick().await;
        let file = path.clone();
        let look = tokio::task::spawn_blocking(move || fingerprint(&file)).await;
        let now = match look.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(now) => now,
            Err(error) => {
                let file = path.display();
                tracing::error!(%file, %error, "failed to check the configuration for changes; keeping the previous one");
                continue;
            }
        };
        if known != Some(now) {
            tracing::info!(file = %path.display(), "the configuration changed; reloading");
            // Success and failure are told where the loading is.
            let _ = reload().await;
        }
        known = Some(now);
    }
}

/// A hash of the content of the configuration and of the files whose content belongs to it.
pub fn fingerprint(path: &Path) -> Result<u64, String> {
    let text = crate::read(path)?;
    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());
    // A syntax error is a change too: the reload reports it.
    let Ok(tree) = parse(&text) else { return Ok(hasher.finish()) };
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    let names = ["rule_files", "scrape_config_files"].map(|key| top.raw_texts(key)).concat();
    let mut patterns: Vec<PathBuf> = names.iter().map(|name| reader.join(name)).collect();
    if let Some(name) = top
        .section("isobar")
        .and_then(|mut block| block.raw("alertmanager_file"))
        .filter(|name| !name.is_empty())
    {
        let file = reader.join(&name);
        patterns.extend(
            alert::Config::load(&file).into_iter().flat_map(|config| config.templates).map(PathBuf::from),
        );
        patterns.push(file);
    }
    if let Some(mut federation) = top.section("isobar").and_then(|mut block| block.section("federation")) {
        let files =
            ["rule_files", "slo_files"].map(|key| crate::federation::global_files(&mut federation, key));
        patterns.extend(files.into_iter().flatten().map(|(pattern, _)| pattern.into()));
    }
    if let Some(mut block) = top.section("isobar") {
        patterns.extend(block.raw_texts("slo_files").iter().map(|name| reader.join(name)));
    }
    for pattern in patterns {
        for file in discovery::glob::glob(&pattern.to_string_lossy()).map_err(|e| e.to_string())? {
            let content = std::fs::read(&file).map_err(|e| format!("{}: {e}", file.display()))?;
            for part in [file.as_os_str().as_encoded_bytes(), &content] {
                hasher.write_usize(part.len());
                hasher.write(part);
            }
        }
    }
    Ok(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_of_named_files_show() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write(
            "p.yml",
            "rule_files: [r.yml]\nscrape_config_files: ['more*.yml']\nisobar: {alertmanager_file: am.yml}\n",
        );
        let look = || fingerprint(&dir.path().join("p.yml")).unwrap();
        let mut seen = vec![look()];
        for (name, text) in [
            ("r.yml", "groups: []\n"),
            ("more1.yml", "scrape_configs: []\n"),
            ("more1.yml", "#\n"),
            ("am.yml", "route: {receiver: a}\nreceivers: [{name: a}]\ntemplates: ['*.tmpl']\n"),
            ("a.tmpl", "x"),
            ("other", "x"),
        ] {
            write(name, text);
            seen.push(look());
        }
        assert!(seen[..6].windows(2).all(|pair| pair[0] != pair[1]) && seen[5] == seen[6]);
        write("p.yml", "a: [\n");
        assert_ne!(look(), seen[6]);
    }

    #[tokio::test]
    async fn a_change_loads_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.yml");
        std::fs::write(&path, "global:\n").unwrap();
        let (sender, mut reloads) = tokio::sync::mpsc::unbounded_channel();
        let reload = move || {
            sender.send(()).unwrap();
            std::future::ready(Err("no matter".to_owned()))
        };
        let known = fingerprint(&path).ok();
        std::fs::write(&path, "global:\n# changed before anybody looked\n").unwrap();
        let task = tokio::spawn(reload_on_change(path.clone(), known, Duration::from_millis(100), reload));
        reloads.recv().await.unwrap();
        tokio::time::sleep(Duration::from_millis(350)).await;
        assert!(reloads.try_recv().is_err());
        std::fs::write(&path, "global: {}\n").unwrap();
        reloads.recv().await.unwrap();
        tokio::time::sleep(Duration::from_millis(350)).await;
        assert!(reloads.try_recv().is_err(), "what failed is not tried again until the next change");
        task.abort();
    }
}
