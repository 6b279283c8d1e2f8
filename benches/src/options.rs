//! Options of the benchmark binaries: the number of samples and runs, and the file for the results.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};

use crate::generate::WorkloadShape;

/// The options that all benchmark binaries share.
#[derive(Debug)]
pub struct Options {
    /// The workload to generate. It ends at the current time.
    pub shape: WorkloadShape,
    /// The number of times that all measurements are repeated (`--runs`).
    pub runs: usize,
    /// The file that all results are written to as JSON (`--out`).
    pub out: PathBuf,
}

impl Options {
    /// Parses the command line. The defaults are 100,000 series, `steps` steps, two runs and the
    /// output file `out`. `parse_extra_flag` handles the flags specific to one binary, and returns
    /// `false` for an unknown flag.
    ///
    /// # Errors
    /// Fails if a flag is unknown, or its value is missing or invalid.
    #[allow(
        clippy::disallowed_methods,
        reason = "a benchmark needs the system clock"
    )]
    pub fn from_args(
        steps: usize,
        out: &str,
        mut parse_extra_flag: impl FnMut(&str, &str) -> bool,
    ) -> Result<Self> {
        let now_ms = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)?
            .as_millis() as i64;
        let shape = WorkloadShape {
            series: 100_000,
            steps,
            interval_ms: 15_000,
            start_ms: 0,
            batch_size: 2000,
            seed: 42,
        };
        let mut options = Self {
            shape,
            runs: 2,
            out: PathBuf::from(out),
        };

        let mut args = std::env::args().skip(1);
        while let Some(flag) = args.next() {
            let value = args
                .next()
                .with_context(|| format!("{flag} needs a value"))?;
            match flag.as_str() {
                "--series" => options.shape.series = value.parse()?,
                "--steps" => options.shape.steps = value.parse()?,
                "--runs" => options.runs = value.parse()?,
                "--out" => options.out = value.into(),
                _ if parse_extra_flag(&flag, &value) => {}
                _ => bail!("there is no flag {flag}"),
            }
        }

        options.shape.start_ms = now_ms - options.shape.steps as i64 * options.shape.interval_ms;
        Ok(options)
    }
}
