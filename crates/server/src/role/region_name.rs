//! The name of this cluster in the links and incident keys of its alerts.

use std::sync::{Arc, Weak};

use replication::Replication;

pub(super) struct OwnRegion {
    pub(super) federation: Arc<query::Federation>,
    pub(super) replication: Weak<Replication>,
}

impl alert::RegionName for OwnRegion {
    fn for_links(&self) -> Option<String> {
        let configured = self.federation.local_name().map(str::to_owned);
        configured.or_else(|| Some(self.federation.find_local_region()?.name))
    }

    fn for_incident_keys(&self) -> Option<String> {
        // A listed name is not used, because it is unknown until the endpoints have responded.
        let name = self.federation.local_name()?;
        // The versions that accept this format keep the region of an incident.
        let format = replication::config::SERIES_TIMES_DATA_FORMAT;
        (self
            .replication
            .upgrade()?
            .all_members_accept_data_format(format))
        .then(|| name.to_owned())
    }
}
