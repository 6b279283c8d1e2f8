//! Selects the node that runs discovery for a job, so that only one node queries a costly service.
//!
//! All nodes agree on an order: first the node that assigns targets, then the others that have the job. The first one whose
//! discovery works runs it, and every other node requests from it the targets that it may scrape. The second node receives
//! all targets, so nothing is lost with the first. A node that reaches none of them keeps its targets and runs discovery
//! itself.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use discovery::Source;
use model::{Code, Failure, NodeId};
use tokio::time::Instant;
use topology::buckets::BUCKETS;

use super::target_updates::{
    self, RemovedTarget, TargetChanges, TargetsRequest, TargetsResponse, hash_own, sum,
};
use super::{Pool, State};
use crate::peer_request::{PeerRequest, VERSION};
use crate::share::CoordinationStore;
use crate::target::found_again;
use crate::wire::decode;

/// For so long others are waited for that do not know the targets yet, or do not answer.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long an answer waits for a change at most.
const WAIT: Duration = Duration::from_secs(5);
/// How long any answer may take beside that.
const ANSWER: Duration = Duration::from_secs(2);
/// Between two looks at nodes that do not know the targets yet.
const SOON: Duration = Duration::from_millis(200);
/// Between two looks at nodes that cannot find them.
const LATER: Duration = Duration::from_secs(5);
/// Changes come in groups.
const GATHER: Duration = Duration::from_millis(20);

/// Who finds the targets of a job, as one node sees it.
enum Finder {
    /// That one, and what it says is known here.
    Other(NodeId),
    /// Nobody before this node can.
    This,
    /// Somebody may before long.
    NotYet,
}

impl Pool {
    /// Has the targets found, here or by another node, until the job ends.
    pub(super) async fn follow_finder(self: Arc<Self>, board: Arc<dyn CoordinationStore>) {
        let (mut table, mut reloads) = (board.changes(), self.reloads.subscribe());
        let mut holds = self.shared.share.follow();
        let mut lacking: Option<Instant> = None;
        loop {
            table.borrow_and_update();
            holds.borrow_and_update();
            reloads.borrow_and_update();
            if !self.is_found_once() {
                // Each node looks for itself.
                tokio::select! {
                    () = self.ended.cancelled() => return,
                    changed = reloads.changed() => if changed.is_err() { return },
                }
                continue;
            }
            let finder = self.finder(&*board).await;
            let pause = async {
                match finder {
                    Finder::Other(node) => {
                        lacking = None;
                        // Whatever it answers, what has changed is asked next.
                        let _ = self.ask(&*board, node, &self.wanted(&*board, node, WAIT)).await;
                    }
                    Finder::NotYet if lacking.get_or_insert_with(Instant::now).elapsed() < PATIENCE => {
                        tokio::time::sleep(SOON).await;
                    }
                    Finder::NotYet | Finder::This => {
                        self.find().await;
                        self.complete(&*board).await;
                        tokio::time::sleep(LATER).await;
                    }
                }
            };
            tokio::select! {
                () = self.ended.cancelled() => return,
                () = pause => {}
                changed = table.changed() => if changed.is_err() { return },
                changed = holds.changed() => if changed.is_err() { return },
                changed = reloads.changed() => if changed.is_err() { return },
            }
            tokio::time::sleep(GATHER).await;
        }
    }

    /// All nodes that have the job, in the order in which they are to find its targets; `None` while that is not settled.
    fn order(&self, board: &dyn CoordinationStore) -> Option<Vec<NodeId>> {
        let (first, me) = (board.assigner()?, board.me());
        let holds = self.shared.share.holds();
        let holders = holds.holders(self.id);
        let peers = board.peers();
        if !peers.contains(&first) {
            return None;
        }
        let others = peers.into_iter().filter(|node| *node != me);
        let mut order: Vec<NodeId> =
            others.filter(|node| holders.is_none_or(|has| has.contains(node))).chain([me]).collect();
        order.sort_by_key(|node| (*node != first, *node));
        Some(order)
    }

    /// Asks all nodes before this one, until one says what there is.
    async fn finder(&self, board: &dyn CoordinationStore) -> Finder {
        let Some(order) = self.order(board) else { return Finder::NotYet };
        let mut is_settled = true;
        for node in order.into_iter().take_while(|node| *node != board.me()) {
            match self.learn(board, node).await {
                Some(true) => {
                    self.rest(node);
                    return Finder::Other(node);
                }
                Some(false) => {}
                None => is_settled = false,
            }
        }
        if is_settled { Finder::This } else { Finder::NotYet }
    }

    /// Where this node begins to find targets and does not know those of others: whoever knows them tells it, so that nothing
    /// has to wait for the services.
    async fn complete(&self, board: &dyn CoordinationStore) {
        let order = self.order(board).unwrap_or_default();
        for node in order.into_iter().skip_while(|node| *node != board.me()).skip(1) {
            if self.state.lock().is_whole || self.learn(board, node).await == Some(true) {
                return;
            }
        }
    }

    /// What this node wants to know of `node`.
    fn wanted(&self, board: &dyn CoordinationStore, node: NodeId, patience: Duration) -> TargetsRequest {
        let order = self.order(board).unwrap_or_default();
        let is_next = order.iter().skip_while(|other| **other != node).nth(1) == Some(&board.me());
        let state = self.state.lock();
        let holds = self.shared.share.holds();
        let mine = || {
            let is_mine = |bucket: &u16| holds.owner(self.id, *bucket) == Some(board.me());
            (0..BUCKETS as u16).filter(is_mine).collect()
        };
        TargetsRequest {
            job: self.id,
            fingerprint: self.fingerprint(),
            buckets: (!is_next && state.finds.is_none()).then(mine),
            sum: sum(state.told.keys().copied(), &self.common.forced_error().unwrap_or_default()),
            known: None,
            patience: patience.as_millis() as u64,
        }
    }

    /// Has `node` say what this one shall know. False when it cannot; `None` when it may know before long.
    async fn learn(&self, board: &dyn CoordinationStore, node: NodeId) -> Option<bool> {
        {
            let mut state = self.state.lock();
            if state.finds.is_some() {
                let known = state.known.iter().map(|(key, known)| (known.hash, Some(*key)));
                state.told = known.chain(state.vanished.iter().map(|ended| (ended.hash, None))).collect();
            }
        }
        let mut wanted = self.wanted(board, node, Duration::ZERO);
        loop {
            let told = match self.ask(board, node, &wanted).await {
                Ok(told) => told,
                // An older version.
                Err(error) if error.code == Code::Invalid => return Some(false),
                Err(_) => return None,
            };
            match told {
                TargetsResponse::Cannot => return Some(false),
                TargetsResponse::NotYet => return None,
                TargetsResponse::Same => {
                    let mut state = self.state.lock();
                    state.is_whole = wanted.buckets.is_none();
                    return Some(true);
                }
                TargetsResponse::Differs => {
                    wanted.known = Some(self.state.lock().told.keys().copied().collect())
                }
                TargetsResponse::Changes(changes) => {
                    self.take(changes, wanted.buckets.is_none());
                    return Some(true);
                }
            }
        }
    }

    async fn ask(
        &self,
        board: &dyn CoordinationStore,
        node: NodeId,
        wanted: &TargetsRequest,
    ) -> Result<TargetsResponse, Failure> {
        let late = || Failure::unavailable("the node that discovers the targets does not respond", SOON);
        let limit = ANSWER + Duration::from_millis(wanted.patience);
        let answer = tokio::time::timeout(limit, board.ask(node, PeerRequest::Found.with(wanted))).await;
        decode(VERSION, &answer.map_err(|_| late())??)
            .ok_or_else(|| Failure::invalid("the response has an unsupported version"))
    }

    /// Answers another node, at once or as soon as there is something to say.
    pub(crate) async fn answer(&self, wanted: &TargetsRequest) -> TargetsResponse {
        let until = Instant::now() + Duration::from_millis(wanted.patience).min(WAIT);
        let mut changes = self.changes.subscribe();
        loop {
            changes.borrow_and_update();
            let told = self.tell(wanted);
            if !matches!(told, TargetsResponse::Same) {
                return told;
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = self.ended.cancelled() => return TargetsResponse::Cannot,
                () = self.shared.shutdown.cancelled() => return TargetsResponse::Cannot,
                () = tokio::time::sleep_until(until) => return told,
            }
        }
    }

    /// Begins to find the targets itself, if it does not already.
    async fn find(self: &Arc<Self>) {
        let job = self.job();
        if self.state.lock().finds == Some(self.fingerprint()) {
            return;
        }
        tracing::info!(job = %job.job_name, "this node discovers the targets of the job");
        // It reads files.
        let (context, runtime) = (self.shared.discovery.clone(), tokio::runtime::Handle::current());
        let sources = tokio::task::spawn_blocking(move || {
            let _entered = runtime.enter();
            job.discovery.iter().map(|discovery| Source::new(discovery, &context)).collect()
        });
        // It fails only when the process ends.
        if let Ok(sources) = sources.await {
            self.discover(sources, Vec::new());
        }
    }

    /// Leaves finding the targets to `finder`.
    fn rest(&self, finder: NodeId) {
        let mut state = self.state.lock();
        if state.finds.take().is_some() {
            tracing::info!(job = %self.common.name, %finder, "another node discovers the targets of the job");
            state.discovery.cancel();
            state.groups.clear();
            state.conditions.clear();
            (state.dropped, state.dropped_count) = (Vec::new(), 0);
        }
        state.finder = Some(finder);
        state.known.values_mut().for_each(|known| known.is_told = true);
    }

    /// Takes over what another node says; `is_whole` when that is everything.
    fn take(&self, changes: TargetChanges, is_whole: bool) {
        let TargetChanges { over, gone, own, new, vanished } = changes;
        let (job, now) = (self.job(), self.shared.clock.monotonic());
        let mut guard = self.state.lock();
        let state: &mut State = &mut guard;
        // What others have by now is handed over, and not ended.
        self.settle(state);
        self.common.forced_error.store((!over.is_empty()).then(|| Arc::new(over)));
        for discovered in own {
            let (hash, target) = (hash_own(&discovered), found_again(&discovered, &job));
            state.told.insert(hash, target.as_ref().map(|target| target.key));
            if let Some(target) = target {
                self.know(state, target, hash, true);
            }
        }
        for target in new {
            let hash = target_updates::hash(&target);
            state.told.insert(hash, Some(target.key));
            self.know(state, target, hash, true);
        }
        // New ones are counted as active before old ones end.
        self.settle(state);
        let gone: HashMap<u64, Option<u64>> =
            gone.into_iter().filter_map(|hash| state.told.remove_entry(&hash)).collect();
        state.vanished.retain(|ended| !gone.contains_key(&ended.hash));
        let ends = |key: &u64, hash: u64| gone.get(&hash) == Some(&Some(*key));
        let ended: Vec<u64> =
            state.known.iter().filter(|(key, known)| ends(key, known.hash)).map(|(key, _)| *key).collect();
        self.vanish(state, |key, known| !ends(key, known.hash));
        for target in vanished {
            let Some(bucket) = self.bucket_of(&target) else { continue };
            let one = RemovedTarget::new(&target, bucket, now);
            state.told.insert(one.hash, None);
            state.vanished.push(one);
            if !ended.contains(&target.key) {
                self.mark_ended(&target, Some(bucket));
            }
        }
        state.is_whole = is_whole;
        self.count(state);
        self.shared.metrics.syncs.get_or_create(&self.label()).inc();
        drop(guard);
        self.changes.send_modify(|count| *count += 1);
    }
}

#[cfg(test)]
mod tests;
