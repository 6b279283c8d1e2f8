//! Finds the flags and feature names that have no effect in the mode in which a process runs.

use super::ServeFlags;
use crate::features::{features_without_effect_on_agents, parse_feature_flags};

/// The prefixes of the flags for storage, queries and rules, none of which an agent has.
const NOT_FOR_AGENTS: [&str; 9] = [
    "--storage.tsdb.",
    "--storage.remote.read-",
    "--storage.scrub-interval",
    "--storage.seal-delay",
    "--storage.maintenance-interval",
    "--storage.format",
    "--query.",
    "--rules.",
    "--alertmanager.",
];
const ONLY_FOR_AGENTS: &str = "--storage.agent.path";

/// Returns a warning for each flag in `args` and each feature name in `flags` that has no effect.
pub(super) fn find_inactive_flags(
    flags: &ServeFlags,
    args: &[String],
    is_agent: bool,
) -> Vec<String> {
    let mut warnings = parse_feature_flags(&flags.features).1;
    if is_agent {
        warnings.extend(features_without_effect_on_agents(&flags.features));
    }
    for name in args.iter().filter_map(|arg| arg.split('=').next()) {
        if is_agent && NOT_FOR_AGENTS.iter().any(|prefix| name.starts_with(prefix)) {
            warnings.push(format!("flag {name} has no effect on an agent"));
        } else if !is_agent && name == ONLY_FOR_AGENTS {
            warnings.push(format!("flag {name} has no effect without --agent"));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[test]
    fn flags_of_the_other_mode_are_inactive() {
        let args = [
            "isobar",
            "--storage.tsdb.retention.time=1d",
            "--storage.agent.path",
            "a",
            "--enable-feature=otlp-deltatocumulative",
        ]
        .map(str::to_owned);
        let flags = ServeFlags::parse_from(&args);
        assert_eq!(
            find_inactive_flags(&flags, &args, false),
            ["flag --storage.agent.path has no effect without --agent"]
        );
        assert_eq!(
            find_inactive_flags(&flags, &args, true),
            [
                "feature otlp-deltatocumulative has no effect on an agent: it rejects OTLP deltas",
                "flag --storage.tsdb.retention.time has no effect on an agent",
            ]
        );
    }
}
