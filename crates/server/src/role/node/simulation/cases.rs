//! Tests of whole nodes that would otherwise wait for real time. See `harness`.

mod alerts;
mod limits;
mod regions;
mod replacement;

const FOUNDERS: [&str; 3] = ["a", "b", "c"];

/// Returns the founders except `name`.
fn founders_without(name: &str) -> Vec<&'static str> {
    Vec::from_iter(FOUNDERS.into_iter().filter(|it| *it != name))
}
