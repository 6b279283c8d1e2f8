//! Puts a committed change of the meta state in force, so that the API can confirm it.
//!
//! Nodes apply changes in the background anyway. Here the node that made one waits for them: it
//! sends each the log index of the change, and they respond once their replica has reached it and
//! the responsible component has loaded it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use model::{Code, Failure, NodeId};
use tokio::time::{Instant, sleep, timeout};

use super::state::CoordinationState;
use super::{Coordinator, CoordinatorInner, prefixed_coordination_store_key};
use crate::error::RETRY_AFTER;
use crate::meta::SETTINGS;
use crate::raft::command::Command;

/// The name of the request. Its body is the log index (8 bytes, little-endian), the length of a
/// handler's name (1 byte), that name, and the request for the handler.
pub(super) const REQUEST_NAME: &str = "activate";
/// Stands for the cluster settings, which need no handler. No component registers this name.
const SETTINGS_HANDLER: &str = "";
/// Long enough for an election, or for the leases of a failed node to move.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How long one node may take, in addition to the round trip.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The nodes that act on a change, and so must have it before it is confirmed. The node that made
/// it always must. Other reachable nodes only show it, and are waited for briefly.
#[derive(Clone, Copy, Debug)]
pub enum ActingNodes {
    /// No other node.
    Local,
    /// The holder of this lease. A later holder must load the change when it gets the lease.
    LeaseHolder(&'static str),
    /// All participants of this lease.
    Participants(&'static str),
}

impl Coordinator {
    /// Waits until the local replica has every change of `key` that was committed before the call.
    pub async fn catch_up_with_key(&self, key: &[u8]) -> Result<(), Failure> {
        let state = self.upgrade_weak_handle()?;
        catch_up(&state, &prefixed_coordination_store_key(key)).await
    }

    /// Puts in force a committed change that gave `version_key` a new value: each node passes
    /// `request` to its handler named `handler` once its replica has the change. Fails only with
    /// [`Code::Unavailable`], and the change then still takes effect later. A timeout can cancel
    /// the handler, which is then called again, unless it has failed with [`Code::Invalid`].
    pub async fn activate_change(
        &self,
        version_key: &[u8],
        handler: &str,
        request: &[u8],
        acting: ActingNodes,
    ) -> Result<(), Failure> {
        let key = prefixed_coordination_store_key(version_key);
        let activated = self.activate(&key, handler, request, acting).await;
        activated.map_err(|failure| not_in_force(&failure))
    }

    /// Like [`Self::activate_change`], for the cluster settings. A failed node must not keep an
    /// operator from changing them, so no other node has to respond.
    pub(crate) async fn activate_settings(&self) -> Result<(), Failure> {
        let activated = self
            .activate(SETTINGS, SETTINGS_HANDLER, &[], ActingNodes::Local)
            .await;
        activated.map_err(|failure| not_in_force(&failure))
    }

    async fn activate(
        &self,
        key: &[u8],
        handler: &str,
        request: &[u8],
        acting: ActingNodes,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + TIMEOUT;
        let state = self.upgrade_weak_handle()?;
        let context = &state.context;
        catch_up(&state, key).await?;
        let message = &encode_request(applied_index(&state), handler, request);
        let node_timeout = NODE_TIMEOUT + context.config.round_trip;

        let mut pending = context.reachable_members();
        pending.extend(required_nodes(&state, acting)?);
        loop {
            let requests = pending.iter().map(|&node| async move {
                let request = self.send_request_to_node(node, REQUEST_NAME, message.clone());
                match timeout(node_timeout, request).await {
                    Ok(Ok(_)) => None,
                    Ok(Err(failure)) => Some((node, failure)),
                    Err(_) => Some((
                        node,
                        Failure::unavailable("no response in time", RETRY_AFTER),
                    )),
                }
            });
            let outcomes = join_all(requests).await;

            // A node that has failed may have lost its lease meanwhile.
            let required = required_nodes(&state, acting)?;
            pending.clear();
            for (node, failure) in outcomes.into_iter().flatten() {
                let name = context.node_name(node);
                if !required.contains(&node) {
                    context.metrics.unconfirmed_changes.inc();
                    tracing::info!(node = %name, handler, error = %failure, "a node has not confirmed a change, and loads it later");
                } else if failure.code == Code::Invalid || Instant::now() >= deadline {
                    return Err(Failure::new(
                        failure.code,
                        format!("node {name}: {failure}"),
                    ));
                } else {
                    pending.insert(node);
                }
            }
            if pending.is_empty() {
                return Ok(());
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

fn not_in_force(failure: &Failure) -> Failure {
    let message = format!("the change is stored, but not in force yet: {failure}");
    Failure::unavailable(message, RETRY_AFTER)
}

fn required_nodes(
    state: &CoordinatorInner,
    acting: ActingNodes,
) -> Result<BTreeSet<NodeId>, Failure> {
    let stored = CoordinationState::read_from_table(state.context.store.meta_table())?;
    let mut nodes = BTreeSet::from([state.context.node]);
    match acting {
        ActingNodes::Local => {}
        ActingNodes::LeaseHolder(name) => nodes.extend(stored.leases.get(name).map(|it| it.node)),
        ActingNodes::Participants(name) => {
            nodes.extend(stored.lease_candidates(name).iter().map(|it| it.node))
        }
    }
    Ok(nodes)
}

fn applied_index(state: &CoordinatorInner) -> u64 {
    let table = state.context.store.meta_table();
    table.applied_index_and_raft_state().0.0
}

async fn catch_up(state: &CoordinatorInner, key: &[u8]) -> Result<(), Failure> {
    let context = &state.context;
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let index = applied_index(state);
        // The leader checks the condition against the latest state.
        let is_latest = Command {
            conditions: vec![(key.to_vec(), context.store.meta_table().get(key)?)],
            writes: Vec::new(),
        };
        if context.commit_meta_command(&is_latest).await? {
            return Ok(());
        }
        wait_for_replica(deadline, || Ok(applied_index(state) > index)).await?;
    }
    Err(replica_is_behind())
}

fn replica_is_behind() -> Failure {
    Failure::unavailable("the replica of the meta group is behind", RETRY_AFTER)
}

/// Polls, because the change counter stands still while the coordination task commits a command.
async fn wait_for_replica(
    deadline: Instant,
    is_done: impl Fn() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    while !is_done()? {
        if Instant::now() >= deadline {
            return Err(replica_is_behind());
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

fn encode_request(index: u64, handler: &str, request: &[u8]) -> Vec<u8> {
    let mut message = index.to_le_bytes().to_vec();
    message.push(handler.len() as u8);
    message.extend_from_slice(handler.as_bytes());
    message.extend_from_slice(request);
    message
}

fn decode_request(message: &[u8]) -> Option<(u64, &str, &[u8])> {
    let (index, rest) = message.split_first_chunk()?;
    let (length, rest) = rest.split_first()?;
    let (handler, request) = rest.split_at_checked(usize::from(*length))?;
    Some((
        u64::from_le_bytes(*index),
        str::from_utf8(handler).ok()?,
        request,
    ))
}

/// Responds once the change that `message` names is in force on this node.
pub(super) async fn handle_request(
    state: &CoordinatorInner,
    message: &[u8],
) -> Result<Vec<u8>, Failure> {
    let (index, name, request) = decode_request(message)
        .ok_or_else(|| Failure::invalid("failed to decode an activation request"))?;
    let context = &state.context;
    let deadline = Instant::now() + TIMEOUT;
    wait_for_replica(deadline, || Ok(applied_index(state) >= index)).await?;

    if name == SETTINGS_HANDLER {
        wait_for_replica(deadline, || {
            let stored = context.store.meta_table().get(SETTINGS)?;
            Ok(stored == Some(context.cluster_state()?.settings.encode()))
        })
        .await?;
    }
    // A component that has not started yet reads the replica when it does.
    let Some(handler) = state.handlers.read().get(name).cloned() else {
        return Ok(Vec::new());
    };
    super::call_handler(&*handler, request.to_vec()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activation_request_encoding_is_unchanged() {
        let bytes = b"\x02\x01\0\0\0\0\0\0\x02abc";
        assert_eq!(encode_request(258, "ab", b"c"), bytes);
        assert_eq!(decode_request(bytes), Some((258, "ab", &b"c"[..])));
        assert!((0..11).all(|length| decode_request(&bytes[..length]).is_none()));
    }
}
