//! The version and revision of this binary, as the API and the metrics report them.

use cli::{PROMETHEUS_VERSION, VERSION};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The commit that this binary was built from, or `unknown`.
pub const REVISION: &str = env!("BUILD_REVISION");

/// Returns the time of the commit in the format of Prometheus's `buildDate`, or an empty string if
/// it is unknown.
fn build_date() -> String {
    let Ok(seconds) = env!("BUILD_TIME_SECONDS").parse::<i64>() else {
        return String::new();
    };
    model::time::format_rfc3339(seconds.saturating_mul(1000))
        .replace(['-', 'Z'], "")
        .replace('T', "-")
}

pub(super) fn build_info() -> api::BuildInfo {
    api::BuildInfo {
        prometheus_version: PROMETHEUS_VERSION.into(),
        isobar_version: VERSION.into(),
        revision: REVISION.into(),
        build_date: build_date(),
        compiler: "rustc".into(),
        ..api::BuildInfo::default()
    }
}

fn register_build_info_metric(registry: &mut Registry, name: &str, help: &str, version: &str) {
    let family = Family::<[(&str, String); 2], Gauge>::default();
    family
        .get_or_create(&[("version", version.into()), ("revision", REVISION.into())])
        .set(1);
    registry.register(name, help, family);
}

/// Returns a registry that has only the build information. Prometheus's dashboards find their
/// instances by `prometheus_build_info`.
pub(super) fn new_registry_with_build_info() -> Registry {
    let mut registry = Registry::default();
    register_build_info_metric(
        &mut registry,
        "isobar_build_info",
        "The version and revision of Isobar",
        VERSION,
    );
    register_build_info_metric(
        &mut registry,
        "prometheus_build_info",
        "The Prometheus version that this binary matches, and Isobar's revision",
        PROMETHEUS_VERSION,
    );
    registry
}
