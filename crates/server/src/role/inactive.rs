//! The settings that are accepted but have no effect: finds those that depend on both the flags and
//! the configuration file, and logs each when it first appears.

use config::LoadedConfig;
use config::flags::ServeFlags;

/// Adds the flags that have no effect to the inactive settings of `loaded`.
pub(super) fn add_inactive_flags(loaded: &mut LoadedConfig, flags: &ServeFlags) {
    loaded.inactive_keys.extend(flags.inactive.iter().cloned());
    for (name, is_set) in [
        ("time", flags.retention.is_some()),
        ("size", flags.retention_size.is_some()),
    ] {
        if is_set && loaded.storage.retention.is_some() {
            loaded.inactive_keys.push(format!(
                "flag --storage.tsdb.retention.{name} has no effect: the configuration file sets the retention"
            ));
        }
    }
}

/// Logs the inactive settings of `loaded` that are not among the `known` ones.
pub(super) fn log_new_inactive_settings(loaded: &LoadedConfig, known: &[String]) {
    for setting in &loaded.inactive_keys {
        if !known.contains(setting) {
            tracing::warn!(%setting, "not active");
        }
    }
}
