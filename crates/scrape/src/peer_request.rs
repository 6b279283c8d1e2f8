//! The requests that scrapers send to each other.

use model::wire::Wire;

/// The encoding version of peer requests and responses.
pub(crate) const VERSION: u8 = 1;

/// The kind of a request between the scrapers of two nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum PeerRequest {
    /// Requests the scrape load of the peer's targets (`crate::sharding::BucketLoads`).
    Loads = 1,
    /// Requests the peer's targets (`NodeTargets`).
    Targets = 2,
    /// Requests the metric metadata of the peer's targets, by target labels.
    Metadata = 3,
    /// Requests the targets that the peer discovers for other nodes; see `TargetsRequest`.
    Discovered = 4,
    /// Requests the discovered targets that no node has reported. The payload has the keys
    /// (`scrape_target_identity_hash`) of the reported ones.
    Unlisted = 5,
    /// Requests the discovered targets that relabelling drops (`DroppedTargets`).
    Dropped = 6,
    /// Like `Discovered`, but the peer responds even if its discovery is failing.
    LastList = 7,
    /// Requests how many targets of each job the peer scrapes (`Coverage`).
    Coverage = 8,
    /// Replaces or deletes the peer's `ListCopy` of a job. The response is the job's ID.
    KeepCopy = 9,
    /// Requests the peer's `ListCopy` of a job.
    ReadCopy = 10,
}

impl PeerRequest {
    pub(crate) fn encode(self) -> Vec<u8> {
        vec![VERSION, self as u8]
    }

    /// Encodes the request followed by `payload`.
    pub(crate) fn encode_with_payload(self, payload: &impl Wire) -> Vec<u8> {
        let mut request = self.encode();
        payload.write_to(&mut request);
        request
    }

    /// Decodes the payload of `request`. Returns `None` if the request is of another kind or
    /// malformed.
    pub(crate) fn decode_payload<T: Wire>(self, request: &[u8]) -> Option<T> {
        let mut rest = request.strip_prefix(&*self.encode())?;
        T::read_from(&mut rest).filter(|_| rest.is_empty())
    }
}
