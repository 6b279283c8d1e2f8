//! Merges the targets that all nodes report, and serves the requests of peers.
//!
//! A node that does not respond is named. Those of its targets that this node also discovers are still shown.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use futures::future::join_all;
use model::seam::{ClusterTargets, TargetMetadata, TargetStatus, TargetsView as _};
use model::{Failure, Labels, MetricKind, MetricMetadata, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use crate::Manager;
use crate::peer_request::{PeerRequest, VERSION};
use crate::pool::target_updates::{TargetsRequest, TargetsResponse as Findings};
use crate::share::CoordinationStore;
use crate::wire::{Wire, decode, encode};

/// How long another node may take to tell its targets.
const ANSWER: Duration = Duration::from_secs(3);

/// Dropped targets of a job, and how many there are.
type Dropped = (String, u64, Vec<TargetStatus>);

/// What a node tells of its targets.
#[derive(Debug, Default)]
struct NodeTargets {
    active: Vec<TargetStatus>,
    /// Its jobs, and a hash of what each says.
    pools: BTreeMap<String, u64>,
}

const HEALTH: [&str; 3] = ["unknown", "up", "down"];

impl Wire for TargetStatus {
    fn put(&self, out: &mut Vec<u8>) {
        self.discovered_labels.put(out);
        self.labels.put(out);
        let texts = [
            &self.scrape_pool,
            &self.scrape_url,
            &self.global_url,
            &self.last_error,
            &self.last_warning,
            &self.why,
        ];
        texts.into_iter().for_each(|text| text.put(out));
        (self.last_scrape_ms, self.last_scrape_duration).put(out);
        (self.interval_ms, self.timeout_ms).put(out);
        (HEALTH.iter().position(|health| *health == self.health).unwrap_or(0) as u8).put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let (discovered_labels, labels) = Wire::take(input)?;
        let (scrape_pool, scrape_url, global_url) = Wire::take(input)?;
        let (last_error, last_warning, why) = Wire::take(input)?;
        let (last_scrape_ms, last_scrape_duration) = Wire::take(input)?;
        let (interval_ms, timeout_ms) = Wire::take(input)?;
        let health = HEALTH.get(usize::from(u8::take(input)?))?;
        Some(Self {
            discovered_labels,
            labels,
            scrape_pool,
            scrape_url,
            global_url,
            last_error,
            last_warning,
            last_scrape_ms,
            last_scrape_duration,
            health,
            interval_ms,
            timeout_ms,
            node: String::new(),
            why,
        })
    }
}

impl Wire for NodeTargets {
    fn put(&self, out: &mut Vec<u8>) {
        self.active.put(out);
        self.pools.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Some(Self { active: Wire::take(input)?, pools: Wire::take(input)? })
    }
}

impl Wire for MetricMetadata {
    fn put(&self, out: &mut Vec<u8>) {
        (self.kind as u8).put(out);
        [&self.family, &self.help, &self.unit].into_iter().for_each(|text| text.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let kind = MetricKind::from_number(u64::from(u8::take(input)?));
        let (family, help, unit) = Wire::take(input)?;
        Some(Self { family, kind, help, unit })
    }
}

/// What a target is known by.
fn key(target: &TargetStatus) -> u64 {
    let mut bytes = target.labels.as_bytes().to_vec();
    target.scrape_pool.put(&mut bytes);
    target.scrape_url.put(&mut bytes);
    xxh3_64(&bytes)
}

impl Manager {
    /// The answer to what another node asks by [`CoordinationStore::ask`].
    pub async fn answer(&self, question: &[u8]) -> Result<Vec<u8>, Failure> {
        let is = |known: PeerRequest| question == known.encode();
        if is(PeerRequest::Loads) {
            Ok(encode(VERSION, &self.loads()))
        } else if is(PeerRequest::Targets) {
            Ok(encode(VERSION, &self.own_targets()))
        } else if is(PeerRequest::Metadata) {
            let all = self.metadata().into_iter();
            let all =
                all.map(|(labels, of)| (labels, of.iter().map(|item| (**item).clone()).collect::<Vec<_>>()));
            Ok(encode(VERSION, &all.collect::<Vec<_>>()))
        } else if let Some(wanted) = PeerRequest::Found.of::<TargetsRequest>(question) {
            let pool = self.all_pools().into_values().find(|pool| pool.id() == wanted.job);
            let told = match pool {
                Some(pool) => pool.answer(&wanted).await,
                None => Findings::Cannot,
            };
            Ok(encode(VERSION, &told))
        } else if let Some(shown) = PeerRequest::Unshown.of::<Vec<u64>>(question) {
            Ok(encode(VERSION, &self.unshown(&shown.into_iter().collect())))
        } else if is(PeerRequest::Dropped) {
            let all = self.all_pools().into_iter().map(|(name, pool)| {
                let (dropped, count) = pool.dropped();
                (name, count as u64, dropped)
            });
            Ok(encode(VERSION, &all.collect::<Vec<Dropped>>()))
        } else {
            Err(Failure::invalid("unsupported request about scrape targets"))
        }
    }

    fn own_targets(&self) -> NodeTargets {
        let pools = self.all_pools();
        NodeTargets {
            active: pools.values().flat_map(|pool| pool.owned()).collect(),
            pools: pools.into_iter().map(|(name, pool)| (name, pool.fingerprint())).collect(),
        }
    }

    /// The targets that are found here for other nodes and that are not `shown`, with those nodes.
    fn unshown(&self, shown: &HashSet<u64>) -> Vec<(Option<NodeId>, TargetStatus)> {
        let pools = self.all_pools();
        let all = pools.values().flat_map(|pool| pool.of_others());
        all.filter(|(_, target)| !shown.contains(&key(target))).collect()
    }

    /// Asks those who find the targets of some jobs for this node. Who does not answer is named elsewhere.
    async fn ask_finders<T: Wire>(&self, question: &[u8]) -> Vec<(NodeId, T)> {
        let Some(board) = self.board() else { return Vec::new() };
        let finders: BTreeSet<NodeId> =
            self.all_pools().values().filter_map(|pool| pool.found_by()).collect();
        let asked = finders.into_iter().map(|node| async move {
            let answer = tokio::time::timeout(ANSWER, board.ask(node, question.to_vec())).await;
            Some((node, decode(VERSION, &answer.ok()?.ok()?)?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// The targets that relabelling drops, of all jobs of this node.
    pub(crate) async fn all_dropped(&self) -> (Vec<TargetStatus>, BTreeMap<String, usize>) {
        let (mut targets, mut counts) = self.dropped();
        let pools = self.all_pools();
        for (node, told) in self.ask_finders::<Vec<Dropped>>(&PeerRequest::Dropped.encode()).await {
            for (name, count, dropped) in told {
                if pools.get(&name).is_some_and(|pool| pool.found_by() == Some(node)) {
                    counts.insert(name, count as usize);
                    targets.extend(dropped);
                }
            }
        }
        targets.sort_by(|a, b| a.scrape_pool.cmp(&b.scrape_pool));
        (targets, counts)
    }

    /// Asks all other nodes. Gives answers by node, and a sentence on each node that gives none.
    async fn ask<T: Wire>(
        &self,
        board: &dyn CoordinationStore,
        question: PeerRequest,
    ) -> (Vec<(NodeId, T)>, Vec<String>) {
        let (me, peers) = (board.me(), board.peers());
        let others = board.members().into_iter().filter(|(node, _)| *node != me);
        let asked = others.map(|(node, name)| {
            let peers = &peers;
            async move {
                if !peers.contains(&node) {
                    return Err(format!(
                        "node {name} is unreachable: the targets that only it scrapes are missing"
                    ));
                }
                let late = |_| Err(Failure::unavailable(format!("no response within {ANSWER:?}"), ANSWER));
                let answer = tokio::time::timeout(ANSWER, board.ask(node, question.encode())).await;
                let told = answer.unwrap_or_else(late).map(|bytes| decode(VERSION, &bytes));
                match told {
                    Ok(Some(told)) => Ok((node, told)),
                    Ok(None) => {
                        Err(format!("the targets of node {name} are missing: it runs another version"))
                    }
                    Err(error) => Err(format!("the targets of node {name} are missing: {error}")),
                }
            }
        });
        let (mut all, mut missing) = (Vec::new(), Vec::new());
        for answer in join_all(asked.collect::<Vec<_>>()).await {
            match answer {
                Ok(told) => all.push(told),
                Err(why) => missing.push(why),
            }
        }
        (all, missing)
    }

    /// The targets of all nodes.
    pub(crate) async fn targets_everywhere(&self) -> ClusterTargets {
        let own = self.own_targets();
        let names = self.board().map(|board| board.members()).unwrap_or_default();
        let Some(board) = self.board().filter(|_| names.len() > 1) else {
            let active = own.active.into_iter().map(|target| TargetStatus { why: String::new(), ..target });
            return ClusterTargets {
                active: active.collect(),
                pools: own.pools.into_keys().collect(),
                notes: Vec::new(),
            };
        };
        let names: BTreeMap<NodeId, String> = names.into_iter().collect();
        let name = |node: NodeId| names.get(&node).cloned().unwrap_or_else(|| node.to_string());
        let (mut all, mut notes) = self.ask::<NodeTargets>(&**board, PeerRequest::Targets).await;
        for (node, told) in &all {
            let differs = |(job, hash): &(&String, &u64)| own.pools.get(*job).is_some_and(|own| own != *hash);
            let jobs: Vec<&str> = told.pools.iter().filter(differs).map(|(job, _)| job.as_str()).collect();
            if !jobs.is_empty() {
                let (there, jobs) = (name(*node), jobs.join(", "));
                notes.push(format!("the configuration of node {there} differs for these jobs: {jobs}"));
            }
        }
        let answered: HashSet<NodeId> = all.iter().map(|(node, _)| *node).chain([board.me()]).collect();
        all.push((board.me(), own));
        let mut pools = BTreeSet::new();
        let mut active = Vec::new();
        for (node, told) in all {
            pools.extend(told.pools.into_keys());
            active.extend(told.active.into_iter().map(|target| TargetStatus { node: name(node), ..target }));
        }
        // What is found and shown by nobody.
        let mut shown: HashSet<u64> = active.iter().map(key).collect();
        let question = PeerRequest::Unshown.with(&shown.iter().copied().collect::<Vec<_>>());
        let told = self
            .ask_finders::<Vec<(Option<NodeId>, TargetStatus)>>(&question)
            .await
            .into_iter()
            .flat_map(|(_, told)| told);
        for (owner, mut target) in self.unshown(&shown).into_iter().chain(told.collect::<Vec<_>>()) {
            if !shown.insert(key(&target)) {
                continue;
            }
            let there = owner.map_or_else(|| "no node".to_owned(), |owner| format!("node {}", name(owner)));
            target.node = owner.map(name).unwrap_or_default();
            target.last_error = match owner {
                Some(owner) if answered.contains(&owner) => {
                    format!(
                        "{there} is assigned this target but does not discover it: its files or its network differ"
                    )
                }
                _ => format!("{there} was last known to scrape it: another node takes over within seconds"),
            };
            active.push(target);
        }
        active.sort_by(|a, b| {
            (&a.scrape_pool, &a.scrape_url, &a.labels, &a.node).cmp(&(
                &b.scrape_pool,
                &b.scrape_url,
                &b.labels,
                &b.node,
            ))
        });
        ClusterTargets { active, pools: pools.into_iter().collect(), notes }
    }

    /// Metadata of the targets of all nodes.
    pub(crate) async fn all_metadata(&self) -> (TargetMetadata, Vec<String>) {
        let mut all = self.metadata();
        let Some(board) = self.board() else { return (all, Vec::new()) };
        type NodeTargets = Vec<(Labels, Vec<MetricMetadata>)>;
        let (told, notes) = self.ask::<NodeTargets>(&**board, PeerRequest::Metadata).await;
        let others = told.into_iter().flat_map(|(_, told)| told);
        all.extend(others.map(|(labels, of)| (labels, of.into_iter().map(std::sync::Arc::new).collect())));
        all.sort_by(|a, b| a.0.cmp(&b.0));
        (all, notes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_come_back() {
        let labels = |value: &str| Labels::from_pairs([("instance", value), ("job", "j")]).unwrap();
        let target = TargetStatus {
            discovered_labels: labels("a"),
            labels: labels("b"),
            scrape_pool: "j".into(),
            scrape_url: "http://a/metrics".into(),
            global_url: "http://b/metrics".into(),
            last_error: "e".into(),
            last_warning: "w".into(),
            last_scrape_ms: -5,
            last_scrape_duration: 0.5,
            health: "down",
            interval_ms: 1,
            timeout_ms: 2,
            node: String::new(),
            why: "y".into(),
        };
        let told = NodeTargets { active: vec![target], pools: [("j".into(), 7)].into() };
        let bytes = encode(VERSION, &told);
        let back: NodeTargets = decode(VERSION, &bytes).unwrap();
        assert_eq!(format!("{back:?}"), format!("{told:?}"));
        assert!((0..bytes.len()).all(|cut| decode::<NodeTargets>(VERSION, &bytes[..cut]).is_none()));
        assert!(decode::<NodeTargets>(VERSION + 1, &bytes).is_none());
    }
}
