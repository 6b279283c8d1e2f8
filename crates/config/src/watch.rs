//! `--config.auto-reload`: detects changes of the configuration.
//!
//! Source: upstream `config/reload.go`.

use std::future::Future;
use std::hash::{DefaultHasher, Hasher as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::section::{Reader, Section, parse_yaml};

/// Calls `reload` after each change of the configuration file `path`, or of the rule, scrape and
/// Alertmanager files that it refers to. Checks every `interval` and never returns.
/// `last_fingerprint` is the [`config_fingerprint`] of the active configuration, taken before it
/// was read.
pub async fn reload_config_on_change<F: Future<Output = Result<(), String>>>(
    path: PathBuf,
    mut last_fingerprint: Option<u64>,
    interval: Duration,
    reload: impl Fn() -> F,
) {
    let mut ticks = tokio::time::interval(interval.max(Duration::from_millis(100)));
    loop {
        ticks.tick().await;
        let file = path.clone();
        let result = tokio::task::spawn_blocking(move || config_fingerprint(&file)).await;
        let current = match result.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(current) => current,
            Err(error) => {
                let file = path.display();
                tracing::error!(%file, %error, "failed to check the configuration for changes; keeping the previous one");
                continue;
            }
        };

        if last_fingerprint != Some(current) {
            tracing::info!(file = %path.display(), "the configuration changed; reloading");
            // Ignore the result: the reload function logs its own outcome.
            let _ = reload().await;
        }
        last_fingerprint = Some(current);
    }
}

/// Returns a hash of the configuration file and of the rule, SLO, scrape and Alertmanager files
/// that it refers to.
pub fn config_fingerprint(path: &Path) -> Result<u64, String> {
    let text = crate::read_text_file(path)?;
    let mut hasher = DefaultHasher::new();
    hasher.write(text.as_bytes());

    // A file with a syntax error still gets a fingerprint, so that it triggers a reload, which
    // reports the error.
    let Ok(tree) = parse_yaml(&text) else {
        return Ok(hasher.finish());
    };
    let reader = Reader::new(path.parent().unwrap_or(Path::new("")), &|_| None);
    let mut top = Section::new(&reader, &tree, "");
    let names = ["rule_files", "scrape_config_files"]
        .map(|key| top.read_raw_text_list(key))
        .concat();
    let mut patterns: Vec<PathBuf> = names.iter().map(|name| reader.resolve_path(name)).collect();

    if let Some(name) = top
        .subsection("isobar")
        .and_then(|mut block| block.read_raw_text("alertmanager_file"))
        .filter(|name| !name.is_empty())
    {
        let file = reader.resolve_path(&name);
        patterns.extend(
            alert::Config::load_file(&file)
                .into_iter()
                .flat_map(|config| config.templates)
                .map(PathBuf::from),
        );
        patterns.push(file);
    }

    if let Some(mut federation) = top
        .subsection("isobar")
        .and_then(|mut block| block.subsection("federation"))
    {
        let files = ["rule_files", "slo_files"]
            .map(|key| crate::federation::read_global_rule_patterns(&mut federation, key));
        patterns.extend(
            files
                .into_iter()
                .flatten()
                .map(|(pattern, _)| pattern.into()),
        );
    }
    if let Some(mut block) = top.subsection("isobar") {
        patterns.extend(
            block
                .read_raw_text_list("slo_files")
                .iter()
                .map(|name| reader.resolve_path(name)),
        );
    }

    for pattern in patterns {
        for file in
            golang::glob::expand_file_glob(&pattern.to_string_lossy()).map_err(|e| e.to_string())?
        {
            // The reload reports an unreadable file, or ignores it if this node does not use it.
            let content =
                std::fs::read(&file).unwrap_or_else(|error| error.to_string().into_bytes());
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
    fn config_fingerprint_changes_with_referenced_files() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write(
            "p.yml",
            "rule_files: [r.yml]\nscrape_config_files: ['more*.yml']\nisobar: {alertmanager_file: am.yml}\n",
        );

        let current_fingerprint = || config_fingerprint(&dir.path().join("p.yml")).unwrap();
        let mut seen = vec![current_fingerprint()];
        for (name, text) in [
            ("r.yml", "groups: []\n"),
            ("more1.yml", "scrape_configs: []\n"),
            ("more1.yml", "#\n"),
            (
                "am.yml",
                "route: {receiver: a}\nreceivers: [{name: a}]\ntemplates: ['*.tmpl']\n",
            ),
            ("a.tmpl", "x"),
            ("other", "x"),
        ] {
            write(name, text);
            seen.push(current_fingerprint());
        }
        assert!(seen[..6].windows(2).all(|pair| pair[0] != pair[1]) && seen[5] == seen[6]);

        std::fs::create_dir(dir.path().join("more-unreadable.yml")).unwrap();
        assert_ne!(current_fingerprint(), seen[6]);

        write("p.yml", "a: [\n");
        assert_ne!(current_fingerprint(), seen[6]);
    }

    #[tokio::test]
    async fn each_config_change_triggers_one_reload() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p.yml");
        std::fs::write(&path, "global:\n").unwrap();
        let (sender, mut reloads) = tokio::sync::mpsc::unbounded_channel();
        let reload = move || {
            sender.send(()).unwrap();
            std::future::ready(Err("no matter".to_owned()))
        };

        let initial_fingerprint = config_fingerprint(&path).ok();
        std::fs::write(&path, "global:\n# changed before anybody looked\n").unwrap();
        let task = tokio::spawn(reload_config_on_change(
            path.clone(),
            initial_fingerprint,
            Duration::from_millis(100),
            reload,
        ));
        reloads.recv().await.unwrap();
        tokio::time::sleep(Duration::from_millis(350)).await;
        assert!(reloads.try_recv().is_err());

        std::fs::write(&path, "global: {}\n").unwrap();
        reloads.recv().await.unwrap();
        tokio::time::sleep(Duration::from_millis(350)).await;
        assert!(
            reloads.try_recv().is_err(),
            "a failed reload is not retried until the next change"
        );
        task.abort();
    }
}
