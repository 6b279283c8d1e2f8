//! The `isobar` binary with accelerated clocks, for `make soak what=churn`. They run `CLOCK_RATE`
//! times as fast from `CLOCK_START_MS` on.

#[path = "main.rs"]
mod isobar;

use std::process::ExitCode;

use anyhow::{Context as _, Result};
use model::seam::SystemClock;

#[allow(clippy::disallowed_methods, reason = "the flags belong to `isobar`")]
fn main() -> Result<ExitCode> {
    let variable = |name: &'static str| std::env::var(name).context(name);
    SystemClock::accelerate(
        variable("CLOCK_RATE")?.parse()?,
        variable("CLOCK_START_MS")?.parse()?,
    );
    Ok(isobar::main())
}
