//! What every benchmark gets from the runner: its flags, its workload, a directory, and the file for
//! its results.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, Result, anyhow, ensure};
use benches::generate::WorkloadShape;
use serde_json::Value;

/// The options of one run of a benchmark.
#[derive(Debug)]
pub(crate) struct Options {
    flags: BTreeMap<String, String>,
    /// The workload of `--series` and `--steps`. It ends at the current time.
    pub(crate) shape: WorkloadShape,
    /// How often all measurements are repeated.
    pub(crate) runs: usize,
    /// The file for the results.
    pub(crate) out: PathBuf,
}

/// Returns the name and the default of each flag in a list such as `isobar steps=60`.
pub(crate) fn flags_in(list: &str) -> impl Iterator<Item = (&str, &str)> {
    (list.split_whitespace()).map(|it| it.split_once('=').unwrap_or((it, "")))
}

/// Returns the directory for all data and logs of this process. Only a failure leaves it behind.
pub(crate) fn scratch_root() -> PathBuf {
    std::env::temp_dir().join(format!("isobar-bench-{}", std::process::id()))
}

/// Creates the directory `name` in [`scratch_root`].
pub(crate) fn scratch_dir(name: &str) -> Result<PathBuf> {
    let dir = scratch_root().join(name);
    std::fs::create_dir_all(&dir)?;
    Ok(dir)
}

impl Options {
    /// Parses pairs of a flag and its value for the benchmark `name`, which has the flags `known`.
    pub(crate) fn parse(name: &str, known: &str, arguments: &[String]) -> Result<Self> {
        let out = format!("benchmark-{name}.json");
        let defaults = [("out", &*out)].into_iter().chain(flags_in(known));
        let mut flags = BTreeMap::from_iter(defaults.map(|it| (it.0.to_owned(), it.1.to_owned())));
        for pair in arguments.chunks(2) {
            let flag = &pair[0];
            let value = (flag.strip_prefix("--").and_then(|it| flags.get_mut(it)))
                .with_context(|| format!("{name} has no flag {flag}"))?;
            value.clone_from(
                pair.get(1)
                    .with_context(|| format!("{flag} needs a value"))?,
            );
        }

        let count = |flag, default| flags.get(flag).map_or(Ok(default), |it| parse(flag, it));
        let (series, steps, runs) = (
            count("series", 100_000)?,
            count("steps", 0)?,
            count("runs", 1)?,
        );
        ensure!(runs > 0, "--runs must be positive");
        let interval_ms = 15_000;
        let now_ms = std::time::UNIX_EPOCH.elapsed()?.as_millis() as i64;
        Ok(Self {
            shape: WorkloadShape {
                series,
                steps,
                interval_ms,
                start_ms: now_ms - steps as i64 * interval_ms,
                batch_size: 2000,
                seed: 42,
            },
            runs,
            out: PathBuf::from(&flags["out"]),
            flags,
        })
    }

    /// Returns the value of a flag, unless it is empty.
    pub(crate) fn optional(&self, flag: &str) -> Option<&str> {
        let value = self.flags.get(flag).map(String::as_str);
        value.filter(|it| !it.is_empty())
    }

    /// Returns the value of a flag that must not be empty.
    pub(crate) fn get<T: FromStr>(&self, flag: &str) -> Result<T> {
        let value = self.optional(flag);
        parse(
            flag,
            value.with_context(|| format!("--{flag} is required"))?,
        )
    }

    /// Returns whether `--only` is given. Its only valid value is `part`.
    pub(crate) fn is_only(&self, part: &str) -> Result<bool> {
        let only = self.optional("only");
        ensure!(only.is_none_or(|it| it == part), "--only must be {part}");
        Ok(only.is_some())
    }

    /// Returns those of the flags `servers` that name a binary, each with that binary.
    pub(crate) fn servers(&self, servers: &[&'static str]) -> Result<Vec<(&'static str, String)>> {
        let given = servers
            .iter()
            .filter_map(|it| Some((*it, self.optional(it)?.to_owned())));
        let given = Vec::from_iter(given);
        ensure!(
            !given.is_empty(),
            "name at least one server, for example --isobar target/release/isobar"
        );
        Ok(given)
    }

    /// Writes the results as JSON.
    pub(crate) fn write_results(&self, results: impl Into<Value>) -> Result<()> {
        let text = serde_json::to_string_pretty(&results.into())?;
        std::fs::write(&self.out, text)
            .with_context(|| format!("failed to write {}", self.out.display()))
    }
}

fn parse<T: FromStr>(flag: &str, value: &str) -> Result<T> {
    (value.parse()).map_err(|_| anyhow!("--{flag} has the invalid value {value:?}"))
}
