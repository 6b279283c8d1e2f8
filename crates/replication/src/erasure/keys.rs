//! The records below `erasure/CLUSTER/` in the coordination store. They have no selector, because
//! backups include them. A restored cluster has another id, and so inherits those of others.

use model::Failure;
use storage::MetaWrite;

use crate::context::Context;
use crate::coordination::prefixed_coordination_store_key;
use crate::data_dir::random_nonzero_id;
use crate::raft::command::Command;

/// The keys of a cluster's erasures.
#[derive(Clone, Debug)]
pub struct ErasureKeys {
    /// The latest [`ErasureRequest`].
    pub request: Vec<u8>,
    /// The request for which the storage nodes are making their pass, if they are.
    pub pass: Vec<u8>,
    /// What the crate `erasure` has found out.
    pub progress: Vec<u8>,
}

impl ErasureKeys {
    pub(super) fn of(context: &Context) -> Result<Self, Failure> {
        let cluster = context.cluster_state()?.id;
        let key = |name| format!("erasure/{cluster:016x}/{name}").into_bytes();
        Ok(Self {
            request: key("request"),
            pass: key("pass"),
            progress: key("progress"),
        })
    }
}

/// A request to erase everything that was deleted before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErasureRequest {
    /// A random number that tells it from others.
    pub id: u64,
    /// The time of the latest deletion, in ms.
    pub time_ms: i64,
}

impl ErasureRequest {
    /// Returns the value of its record.
    pub fn encode(&self) -> Vec<u8> {
        format!("{:016x} {}", self.id, self.time_ms).into_bytes()
    }

    /// Parses the value of a record.
    pub fn decode(bytes: &[u8]) -> Result<Self, Failure> {
        let parse = || {
            let (id, time) = str::from_utf8(bytes).ok()?.split_once(' ')?;
            Some(Self {
                id: u64::from_str_radix(id, 16).ok()?,
                time_ms: time.parse().ok()?,
            })
        };
        parse().ok_or_else(|| Failure::internal("the request for an erasure is invalid"))
    }
}

pub(super) fn read_pass(context: &Context) -> Result<Option<ErasureRequest>, Failure> {
    let key = prefixed_coordination_store_key(&ErasureKeys::of(context)?.pass);
    let stored = context.store.meta_table().get(&key)?;
    stored.as_deref().map(ErasureRequest::decode).transpose()
}

pub(super) async fn write_request(context: &Context, time_ms: i64) -> Result<(), Failure> {
    let key = prefixed_coordination_store_key(&ErasureKeys::of(context)?.request);
    let value = ErasureRequest {
        id: random_nonzero_id(),
        time_ms,
    }
    .encode();
    let command = Command {
        conditions: Vec::new(),
        writes: vec![MetaWrite::Put { key, value }],
    };
    context.commit_meta_command(&command).await.map(drop)
}
