//! The region in the identity of a local alert: in its links, and in the key of its incident.

/// The name of this cluster as a region.
pub trait RegionName: Send + Sync {
    /// Returns the name by which links select this cluster's alerts.
    fn for_links(&self) -> Option<String>;

    /// Returns the name for the keys of new incidents.
    fn for_incident_keys(&self) -> Option<String>;
}

/// A fixed name, or none.
impl RegionName for Option<&'static str> {
    fn for_links(&self) -> Option<String> {
        self.map(str::to_owned)
    }

    fn for_incident_keys(&self) -> Option<String> {
        self.for_links()
    }
}

/// Returns the group key as receivers get it. Regions may share a pager, which tells incidents apart
/// only by this key.
pub(crate) fn key_for_receivers(region: &str, group_key: &str) -> String {
    match region {
        "" => group_key.to_owned(),
        _ => format!("region={region}/{group_key}"),
    }
}
