//! Collects lists, such as rejected writes or HA pairs, from all nodes of a cluster.

use model::seam::{BoxFuture, HaConfig};
use model::{Failure, TenantId};

/// A node's name, and the encoded status list (such as its rejected writes) that it returned, or
/// the error.
pub type NodeResponse = (String, Result<Vec<u8>, Failure>);

/// Collects an encoded status list, such as the rejected writes, from each node of a cluster.
pub trait PeerLists: Send + Sync {
    /// Returns the encoded status list of every node, including this one.
    fn collect_status_lists_from_nodes(&self) -> BoxFuture<'_, Vec<NodeResponse>>;
}

/// Provides the HA settings and collects the HA pairs from the nodes of a cluster.
pub trait HaPeers: Send + Sync {
    /// Returns the HA settings of `tenant` on this node.
    fn ha_config(&self, tenant: &TenantId) -> HaConfig;

    /// Returns the output of
    /// [`encode_ha_pair_statuses_as_json`](crate::encode_ha_pair_statuses_as_json) from every node,
    /// including this one.
    fn collect_ha_pairs_from_nodes(&self) -> BoxFuture<'_, Vec<NodeResponse>>;
}

/// Decodes the responses of the nodes. Returns them by node, and a warning for each node without a
/// valid response.
pub(crate) fn decode_status_lists_from_nodes<T: serde::de::DeserializeOwned>(
    nodes: Vec<NodeResponse>,
    list_name: &str,
) -> (Vec<(String, T)>, Vec<String>) {
    let mut lists = Vec::new();
    let mut warnings = Vec::new();
    for (node, response) in nodes {
        let decode =
            |bytes: Vec<u8>| serde_json::from_slice(&bytes).map_err(|error| error.to_string());
        match response.map_err(|error| error.to_string()).and_then(decode) {
            Ok(list) => lists.push((node, list)),
            Err(reason) => warnings.push(format!(
                "the {list_name} of node {node} are missing: {reason}"
            )),
        }
    }
    (lists, warnings)
}
