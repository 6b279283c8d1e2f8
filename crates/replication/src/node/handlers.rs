//! Handles cluster management requests from peers.

use std::sync::Arc;

use bytes::Bytes;
use model::{Failure, LogIndex, NodeId};
use rpc::{AdmissionKind, Identity as PeerIdentity};

use crate::membership;
use crate::messages::{Request, Response};
use crate::node::recover_online::survivor;
use crate::node::{NodeParts, hibernate, snapshot};
use crate::raft::command::Command;
use crate::raft::group::LeadError;
use crate::shard::leader::carry_out_led;
use crate::shard::{LocalShards, compare, contents, placement, status};

/// Answers a question of the node `from` about the cluster.
pub(crate) async fn answer(parts: &NodeParts, from: &PeerIdentity, body: &Bytes) -> Result<Vec<u8>, Failure> {
    let NodeParts { context, local, membership, .. } = parts;
    #[cfg(test)]
    if context.config.is_older && body.first().is_some_and(|version| *version > 1) {
        return Ok(Response::Refused("cluster messages of version 2 are not known".to_owned()).encode());
    }
    let request = match Request::decode(body) {
        Ok(request) => request,
        Err(reason) => return Ok(Response::Refused(reason).encode()),
    };
    if matches!(request, Request::Status | Request::Hibernate(_))
        && let Some(removed) = membership::removed(context.cluster.load().as_deref(), from.node)
    {
        return Ok(removed.encode());
    }
    let response = match request {
        Request::Hello(hello) => membership::greeted(membership, from, &hello),
        Request::Agree(agreement) => membership::agree(membership, from, agreement).await?,
        Request::Join { candidate, facts, replaces } => {
            membership::join(local, from, &candidate, facts, replaces).await?
        }
        Request::PeerRecord(replicas) => membership::tell(context, from.node, &replicas)?,
        Request::Renew { candidate, facts, meta_replica, damaged } => {
            membership::renew(local, from, &candidate, facts, (meta_replica, damaged)).await?
        }
        Request::Clock => Response::Clock(context.clock.now_ms()),
        Request::Life => Response::Life(context.life),
        Request::Recovery(request) => {
            context.admits(from.node, AdmissionKind::Data)?;
            survivor::handle(membership, request).await?
        }
        request => answer_member(local, from.node, request).await?,
    };
    Ok(response.encode())
}

/// Answers what only members may ask.
async fn answer_member(
    local: &Arc<LocalShards>,
    from: NodeId,
    request: Request,
) -> Result<Response, Failure> {
    local.context.admits(from, AdmissionKind::Data)?;
    Ok(match request {
        Request::Command(command) => {
            if Command::decode(&command).is_none() {
                return Err(Failure::invalid("failed to decode a command for the meta group"));
            }
            match local.context.lead_command(command).await {
                Ok(held) => Response::Held(held),
                Err(LeadError::NotLeader(node)) => Response::NotLeader(node),
                Err(LeadError::Failed(failure)) => return Err(failure),
            }
        }
        Request::Status => Response::Status(status::own(local).encode()),
        request @ (Request::Transfer { .. }
        | Request::Delete { .. }
        | Request::Fence { .. }
        | Request::BeginReplacement { .. }
        | Request::EndReplacement { .. }) => carry_out_led(local, &request).await?,
        Request::Loads => Response::Loads(placement::loads_here(&local.context).await),
        Request::Compare(replicas) => compare::answer(&local.context, &replicas).await,
        Request::Digests(days) => contents::answer(local, &days),
        Request::Differs { replica, day, hash, from } => {
            contents::hear(local, replica, day, hash, LogIndex(from));
            Response::Done
        }
        Request::Size(shards) => Response::Size(snapshot::size_of(&local.context, &shards)),
        Request::Judge(judged) => {
            compare::take(local, judged).await;
            Response::Done
        }
        Request::Hibernate(groups) => Response::Hibernate(hibernate::agree(&local.context, from, &groups)),
        _ => return Err(Failure::internal("unexpected request type")),
    })
}
