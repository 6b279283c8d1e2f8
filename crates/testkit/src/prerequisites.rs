//! Skips a test visibly if the machine lacks what it needs.

/// Returns whether a test of `tier`, a class of tests with a common prerequisite, can run.
/// `missing` names the absent prerequisite, if any. In that case it prints `skipped: tier …`, which
/// `scripts/testing/summary.py` counts as a skipped test.
///
/// # Panics
/// If a prerequisite is missing and `REQUIRE_TIERS` (names separated by commas) contains `tier` or
/// `all`. Also if a test of `make test` needs what a fresh machine lacks, even if this one has it.
#[allow(
    clippy::disallowed_methods,
    clippy::print_stdout,
    reason = "tests read their tier from the environment and say why they skip"
)]
pub fn has_test_prerequisites(tier: &str, missing: Option<String>) -> bool {
    let is_quick = std::env::var("NEXTEST_PROFILE").is_ok_and(|profile| profile == "quick");
    assert!(
        !(is_quick && ["root", "tools", "peers", "browser"].contains(&tier)),
        "`make test` must not need {tier}; exclude this test from it in .config/nextest.toml"
    );

    let Some(missing) = missing else { return true };
    let required = std::env::var("REQUIRE_TIERS").unwrap_or_default();
    assert!(
        !required.split(',').any(|t| t == tier || t == "all"),
        "tier {tier} is required, but {missing}"
    );
    println!("skipped: tier {tier}: {missing}");
    false
}
