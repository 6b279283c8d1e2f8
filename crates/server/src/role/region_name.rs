//! The name of this cluster in the links and incident keys of its alerts.

use std::sync::Arc;

pub(super) struct OwnRegion {
    pub(super) federation: Arc<query::Federation>,
}

impl alert::RegionName for OwnRegion {
    fn for_links(&self) -> Option<String> {
        let configured = self.federation.local_name().map(str::to_owned);
        configured.or_else(|| Some(self.federation.find_local_region()?.name))
    }

    fn for_incident_keys(&self) -> Option<String> {
        // A listed name is not used, because it is unknown until the endpoints have responded.
        self.federation.local_name().map(str::to_owned)
    }
}
