//! Schedules a group: runs each evaluation in order while this node owns the group.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::assignment::{Progress, progress_key};
use crate::group::{DueEvaluation, RunningGroup};
use crate::rule::Group;

/// The most slots before a group was taken over that are made up for, and the most that come while that is done.
const CATCH_UP: i64 = 40;
/// Slots that an evaluation may be behind before some are left out: one that takes long now and then leaves no gap.
const BEHIND: i64 = 2;
/// When no node was there for no longer than this, ms, what rules remembered still holds: queries look back as far.
const SHORT_OUTAGE: i64 = 5 * 60_000;
/// How long it may take to note that a slot is done.
const NOTED: Duration = Duration::from_secs(3);
/// Others go on with the groups of a node that is silent for longer than this.
const MISSED: Duration = Duration::from_secs(2);
/// An evaluation that starts later than this after its slot, ms, makes up for a missed one.
const LATE: i64 = 1_000;
/// Between two looks at a group that another node is not done with.
const LOOK: Duration = Duration::from_secs(1);

/// Where a node goes on with a group.
struct Start {
    /// How far the group is, as the table says.
    known: Option<Progress>,
    /// The first slot to evaluate, ms.
    slot: i64,
    /// The first slot that had not come yet. Those before it are made up for, one after the other.
    present: i64,
}

/// What became of a claim.
enum Claim {
    Made,
    /// Another node went on with the group, or this one stops.
    Lost,
    /// The table could not be changed in time.
    Late,
    /// Ingestion was unavailable at the slot.
    InOutage,
}

impl RunningGroup {
    /// Evaluates the group whenever that is this node's part, until it is stopped. Ends between two evaluations.
    pub(crate) async fn run(self: Arc<Self>) {
        let (id, me) = (self.group.hash(), self.shared.board.me());
        let mut roster = self.shared.roster.subscribe();
        while !self.stop.is_cancelled() {
            let turn = async {
                self.let_go().await;
                roster.wait_for(|roster| roster.is_of(id, me)).await.is_ok()
            };
            tokio::select! {
                is_mine = turn => if !is_mine { return },
                () = self.stop.cancelled() => return,
            }
            let Some(start) = self.take_over().await else { continue };
            self.measure();
            self.is_here.store(true, Ordering::Relaxed);
            tokio::select! {
                () = self.evaluate_slots(start) => {}
                never = self.renew_alerts() => match never {},
                never = self.backfill_slo() => match never {},
            }
            if !self.stop.is_cancelled() {
                self.is_here.store(false, Ordering::Relaxed);
                self.forget();
            }
        }
    }

    /// Whether this node is to evaluate the group.
    pub(crate) fn is_mine(&self) -> bool {
        self.shared.roster.borrow().is_of(self.group.hash(), self.shared.board.me())
    }

    fn progress(&self) -> Option<Progress> {
        let key = progress_key(self.group.hash());
        match self.shared.board.get(&key) {
            Ok(value) => value.as_deref().and_then(Progress::decode),
            Err(error) => {
                tracing::error!(group = %self.group.name, %error, "failed to read the rule group's progress; restarting its schedule");
                None
            }
        }
    }

    /// Finds out where to go on; `None` when the group is another node's after all.
    async fn take_over(&self) -> Option<Start> {
        let (group, clock) = (&self.group, &self.shared.clock);
        let mut changes = self.shared.board.changes();
        loop {
            changes.borrow_and_update();
            let known = self.progress();
            let present = group.slot_before(clock.now_ms()) + group.interval;
            let anew = Start { known, slot: present, present };
            let Some(progress) = known else { return Some(anew) };
            let me = self.shared.board.me();
            if progress.is_by(me) && self.last_slot() == Some(progress.slot) {
                // What it remembers is here: after a reload, or when the group was to be another node's for a moment.
                return Some(self.from(group.slot_before(progress.slot) + group.interval, known, present));
            }
            let (since, is_there) = {
                let roster = self.shared.roster.borrow();
                (roster.since(), roster.is_there(&progress))
            };
            if is_there && !progress.done && !progress.is_by(me) {
                tokio::select! {
                    changed = changes.changed() => if changed.is_err() { return None },
                    () = tokio::time::sleep(LOOK) => {}
                    () = self.stop.cancelled() => return None,
                }
                if !self.is_mine() {
                    return None;
                }
                continue;
            }
            let first = group.slot_before(progress.slot) + if progress.done { group.interval } else { 0 };
            let is_seen = first > since;
            let last = first - group.interval;
            if !is_seen && present - first > SHORT_OUTAGE {
                self.resume_kept_only(last, present - first).await;
                return Some(anew);
            }
            // What is remembered need not be what the rules say now: after a reload before the first slot here, or when the one
            // that took the group over did not end a slot.
            let remembers = self.last_slot() == Some(last);
            if !remembers || !progress.is_by(me) {
                tracing::info!(group = %group.name, file = %group.file, slot = first, "resuming the rule group on this node");
            }
            if !remembers {
                self.resume(last).await;
            }
            if !is_seen {
                if !remembers {
                    // Nobody was there, so there may be no data of that time either.
                    self.postpone(present - first);
                    self.count_missed((present - first) / group.interval);
                }
                return Some(anew);
            }
            return Some(self.from(first, known, present));
        }
    }

    /// A start at the slot `first`, or so many slots ago as are made up for.
    fn from(&self, first: i64, known: Option<Progress>, present: i64) -> Start {
        let slot = first.max(present - CATCH_UP * self.group.interval);
        self.count_missed((slot - first) / self.group.interval);
        Start { known, slot, present }
    }

    async fn evaluate_slots(&self, start: Start) {
        let clock = Arc::clone(&self.shared.clock);
        let interval = self.group.interval;
        let Start { mut known, mut slot, present } = start;
        let mut roster = self.shared.roster.subscribe();
        let me = self.shared.board.me();
        let (mut count, mut skipped) = (0u64, 0u64);
        let mut global = self.global_rules();
        loop {
            loop {
                let wait = slot - clock.now_ms();
                if wait <= 0 {
                    break;
                }
                if wait > interval {
                    // The clock was set back.
                    slot = self.group.slot_before(clock.now_ms()) + interval;
                }
                let wait = Duration::from_millis(wait.min(interval).unsigned_abs());
                tokio::select! {
                    () = tokio::time::sleep(wait) => {}
                    _ = roster.wait_for(|roster| !roster.is_of(self.group.hash(), me)) => return,
                    () = self.stop.cancelled() => return,
                }
            }
            let is_begun = known.is_some_and(|known| known.slot == slot && !known.done);
            let until = slot.max(clock.now_ms()) + interval;
            let claimed = clock.monotonic();
            match self.claim_new(&mut known, slot, until).await {
                Claim::Made => {
                    if skipped > 0 {
                        let Group { file, name, .. } = &self.group;
                        let evaluations = std::mem::take(&mut skipped);
                        tracing::warn!(%file, group = %name, evaluations, "evaluations were skipped: ingestion was unavailable at their time");
                    }
                    tracing::debug!(group = %self.group.name, slot, "evaluation started");
                    self.resume_unread().await;
                    self.evaluate(DueEvaluation { slot, until, is_begun, claimed }, &mut global).await;
                    known = self.end_slot(known).await;
                    count += 1;
                    // Not after the first: the alerts may depend on series that rules only just begin to write.
                    if count == 2 {
                        self.restore().await;
                    }
                }
                Claim::Lost => return,
                Claim::Late => self.count_missed(1),
                Claim::InOutage => {
                    skipped += 1;
                    self.count_missed(1);
                }
            }
            if self.stop.is_cancelled() || !self.is_mine() {
                return;
            }
            let next = slot + interval;
            // Those that come while others are made up for are so, too; and one that takes long now and then leaves no gap.
            let behind = if next < present + CATCH_UP * interval { CATCH_UP } else { BEHIND };
            // A region that is slow now is slow for the past too, and alerts must be about the present.
            let waited = clock.monotonic().saturating_sub(claimed).as_millis() as i64;
            let behind = if !global.is_empty() && waited > interval / 4 { 0 } else { behind };
            slot = next.max(self.group.slot_before(clock.now_ms()) - behind * interval);
            self.count_missed((slot - next) / interval);
        }
    }

    pub(crate) fn count_missed(&self, slots: i64) {
        if slots > 0 {
            // Positive.
            self.shared.metrics.missed.get_or_create(&self.label).inc_by(slots.unsigned_abs());
            self.shared.metrics.iterations.get_or_create(&self.label).inc_by(slots.unsigned_abs());
        }
    }

    /// Whether `slot` is past and fell into an outage of ingestion. Evaluating it now would miss the samples that senders have
    /// yet to deliver, and a gap is better than a wrong value.
    pub(crate) async fn is_in_outage(&self, slot: i64) -> bool {
        self.shared.clock.now_ms() - slot > LATE && !self.shared.board.was_ingesting(slot).await
    }

    /// Claims `slot` unless it fell into an outage, which may also be what the claim has waited for.
    async fn claim_new(&self, known: &mut Option<Progress>, slot: i64, until: i64) -> Claim {
        if self.is_in_outage(slot).await {
            return Claim::InOutage;
        }
        match self.claim(known, slot, until).await {
            Claim::Made if self.is_in_outage(slot).await => Claim::InOutage,
            claim => claim,
        }
    }

    /// Notes for all nodes that this one evaluates `slot`.
    async fn claim(&self, known: &mut Option<Progress>, slot: i64, until: i64) -> Claim {
        let shared = &self.shared;
        let claim = Progress::new(slot, shared.board.me());
        loop {
            let noted = tokio::select! {
                noted = self.note(*known, Some(claim)) => noted,
                // Should it have been noted all the same, the next node ends the slot.
                () = shared.shutdown.cancelled() => return Claim::Lost,
            };
            match noted {
                Ok(true) => {
                    *known = Some(claim);
                    return Claim::Made;
                }
                Ok(false) => {
                    tracing::info!(group = %self.group.name, slot, "another node has taken over the rule group");
                    return Claim::Lost;
                }
                Err(error) => {
                    if shared.clock.now_ms() + 1000 > until {
                        tracing::warn!(group = %self.group.name, slot, %error, "skipping an evaluation: the cluster had no quorum at its time");
                        return Claim::Late;
                    }
                }
            }
            tokio::select! {
                () = tokio::time::sleep(Duration::from_millis(200)) => {}
                () = self.stop.cancelled() => return Claim::Late,
            }
        }
    }

    /// Whether the slot is this node's still. A process that was frozen does not know that others have gone on, so what took
    /// long is claimed once more before anything comes of it.
    pub(crate) async fn still_holds(&self, due: &mut DueEvaluation) -> bool {
        let now = self.shared.clock.monotonic();
        if now.saturating_sub(due.claimed) < MISSED {
            return true;
        }
        let mut known = Some(Progress::new(due.slot, self.shared.board.me()));
        due.claimed = now;
        matches!(self.claim(&mut known, due.slot, due.until).await, Claim::Made)
    }

    async fn note(&self, before: Option<Progress>, after: Option<Progress>) -> Result<bool, model::Failure> {
        let bytes = |progress: Option<Progress>| progress.map(|progress| progress.encode());
        self.shared.board.change(progress_key(self.group.hash()), bytes(before), bytes(after)).await
    }

    /// Notes that the slot `known` is done: whoever takes over goes on with the next one. Otherwise it ends this one again, in
    /// which what is there stays.
    async fn end_slot(&self, known: Option<Progress>) -> Option<Progress> {
        // A slot that was cut short is not done.
        let done = Progress { done: true, ..known.filter(|known| self.last_slot() == Some(known.slot))? };
        tracing::debug!(group = %self.group.name, slot = done.slot, "evaluation finished");
        match tokio::time::timeout(NOTED, self.note(known, Some(done))).await {
            Ok(Ok(true)) => Some(done),
            // What became of it shows with the next claim.
            _ => known,
        }
    }

    /// Has the node that the group belongs to now not wait for a slot that the table shows as begun here. Ends when that node
    /// goes on: whether this one's last notes were made may only show late.
    pub(crate) async fn let_go(&self) {
        let (id, me) = (self.group.hash(), self.shared.board.me());
        let mut roster = self.shared.roster.subscribe();
        loop {
            let owner = roster.borrow_and_update().owner(id).copied();
            let Some(owner) = owner.filter(|owner| (owner.node, owner.life) != (me.node, me.life)) else {
                return;
            };
            let Some(known) = self.progress().filter(|known| !known.is_by(owner)) else { return };
            if known.is_by(me) && !known.done {
                let is_done = self.last_slot() == Some(known.slot);
                // One that was cut short is nobody's, and the next owner ends it: no run of a process has this life.
                let life = if is_done { known.life } else { 0 };
                if let Err(error) =
                    self.note(Some(known), Some(Progress { done: is_done, life, ..known })).await
                {
                    tracing::info!(group = %self.group.name, %error, "failed to hand over the rule group; its next node has to wait");
                }
            }
            // Whichever is first.
            let _ = tokio::time::timeout(LOOK, roster.changed()).await;
        }
    }

    /// Forgets how far a group is that nobody has any more.
    pub(crate) async fn strike(&self) {
        let Some(known) = self.progress() else { return };
        if let Err(error) = self.note(Some(known), None).await {
            tracing::info!(group = %self.group.name, %error, "failed to delete the state of a removed rule group");
        }
    }
}

#[cfg(test)]
#[path = "turn_test.rs"]
mod tests;
