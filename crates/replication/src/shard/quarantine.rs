//! Quarantine: a replica whose state differs from the quorum's stops serving and is rebuilt (I7, I17).
//!
//! ```text
//! found ── noted on disk, no reads, leadership handed over ──► kept aside ──► fetched ──► replica starts again
//!   ▲                                                                                            │
//!   └───────────────────────────── still differs ◄── compared with a quorum ◄────────────────────┘
//!                                                      └── equal: the note goes, it serves
//! ```
//!
//! Its log and votes are correct and only the applied state is not, so it keeps voting and following but is never elected.
//! The log above the fetched state is kept, so no acknowledged write loses a replica. The old state stays in `quarantine/`
//! for inspection, in the transfer format (`storage/src/transfer.rs`).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use model::{Failure, NodeId, ReplicaId, ShardId};
use parking_lot::Mutex;
use storage::log::{GroupId, LogId};
use storage::{IncomingState, Shard, Subject};

use crate::ReplicationError;
use crate::context::Context;
use crate::data_dir::write_synced;
use crate::raft::group::Group;
use crate::raft::install;
use crate::raft::target::Target;
use crate::shard::start::{serve, start_replica};
use crate::shard::{LocalShards, ShardState, catch_up, compare};

/// Between two attempts to get the state anew.
const PAUSE: Duration = Duration::from_secs(2);
/// How long a replica may take to catch up before it is compared.
const CATCH_UP: Duration = Duration::from_secs(60);
/// How long a leadership may take to change hands.
const TRANSFER: Duration = Duration::from_secs(3);
/// States that are kept aside, at most: the newest.
const KEPT: usize = 3;

/// Why a replica is in quarantine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct QuarantineRecord {
    pub(crate) shard: ShardId,
    pub(crate) replica: u64,
    /// The entry at which it differed.
    pub(crate) index: u64,
    /// The hash of its state there.
    pub(crate) here: u64,
    /// The majority's.
    pub(crate) right: u64,
    /// The replicas that had it.
    pub(crate) healthy: Vec<u64>,
    /// When it was found, ms.
    pub(crate) found_ms: i64,
    /// Whether its state was fetched since, and is to be compared.
    pub(crate) fetched: bool,
}

impl QuarantineRecord {
    /// What people are told.
    fn reason(&self) -> String {
        format!(
            "the local replica of shard {} is in quarantine: at log entry {} its state {:016x} differed from the quorum's, \
             {:016x}; it is being fetched again from another node",
            self.shard, self.index, self.here, self.right
        )
    }

    fn encode(&self) -> String {
        let healthy: Vec<String> = self.healthy.iter().map(u64::to_string).collect();
        format!(
            "{} {} {} {:016x} {:016x} {} {} {}\n",
            self.shard.0,
            self.replica,
            self.index,
            self.here,
            self.right,
            healthy.join(","),
            self.found_ms,
            self.fetched
        )
    }

    fn decode(text: &str) -> Option<Self> {
        let mut words = text.strip_suffix('\n')?.split(' ');
        let note = Self {
            shard: ShardId(words.next()?.parse().ok()?),
            replica: words.next()?.parse().ok()?,
            index: words.next()?.parse().ok()?,
            here: u64::from_str_radix(words.next()?, 16).ok()?,
            right: u64::from_str_radix(words.next()?, 16).ok()?,
            healthy: words.next()?.split(',').map(|id| id.parse().ok()).collect::<Option<_>>()?,
            found_ms: words.next()?.parse().ok()?,
            fetched: words.next()?.parse().ok()?,
        };
        words.next().is_none().then_some(note)
    }
}

/// The replicas here that are in quarantine, by replica; on disk too, a file each.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    dir: PathBuf,
    notes: Mutex<BTreeMap<u64, QuarantineRecord>>,
}

impl Quarantine {
    /// Reads the notes in `dir`, which need not be there.
    pub(crate) fn open(dir: PathBuf) -> Result<Self, ReplicationError> {
        let failed = |what| ReplicationError::io(dir.display().to_string(), what);
        let mut notes = BTreeMap::new();
        for name in names(&dir).map_err(failed("list"))?.into_iter().filter(|name| name.starts_with("note-"))
        {
            let path = dir.join(&name);
            let text = std::fs::read_to_string(&path).map_err(failed("read quarantine record"))?;
            let damaged = || ReplicationError::Meta(format!("{} is corrupt; remove it", path.display()));
            let note = QuarantineRecord::decode(&text).ok_or_else(damaged)?;
            notes.insert(note.replica, note);
        }
        Ok(Self { dir, notes: Mutex::new(notes) })
    }

    pub(crate) fn contains(&self, replica: u64) -> bool {
        self.notes.lock().contains_key(&replica)
    }

    pub(crate) fn len(&self) -> usize {
        self.notes.lock().len()
    }

    /// Why that replica serves nothing, if it is in here.
    pub(crate) fn reason(&self, replica: u64) -> Option<String> {
        self.notes.lock().get(&replica).map(QuarantineRecord::reason)
    }

    /// Why one of them serves nothing.
    pub(crate) fn any(&self) -> Option<String> {
        self.notes.lock().values().next().map(QuarantineRecord::reason)
    }

    /// Whether this node's replica of the shard is in here.
    pub(crate) fn holds(&self, shard: ShardId) -> bool {
        self.notes.lock().values().any(|note| note.shard == shard)
    }

    /// A replica has left this node: nothing is to be made right any more.
    pub(crate) fn forget(&self, replica: u64) -> std::io::Result<()> {
        if self.notes.lock().remove(&replica).is_none() {
            return Ok(());
        }
        match std::fs::remove_file(self.note_path(replica)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn note_path(&self, replica: u64) -> PathBuf {
        self.dir.join(format!("note-{replica:016x}"))
    }

    fn write(&self, note: &QuarantineRecord) -> std::io::Result<()> {
        std::fs::create_dir_all(&self.dir)?;
        write_synced(&self.dir, &self.note_path(note.replica), note.encode().as_bytes())
    }

    /// Where the state is kept that was found wrong: of one that was found later the name comes later.
    fn kept_dir(&self, note: &QuarantineRecord) -> PathBuf {
        self.dir.join(format!("state-{:015}-shard-{}-replica-{}", note.found_ms, note.shard, note.replica))
    }

    /// Takes note of whether the state was fetched.
    fn set_fetched(&self, replica: u64, fetched: bool) -> std::io::Result<()> {
        let note = self.notes.lock().get_mut(&replica).map(|note| {
            note.fetched = fetched;
            note.clone()
        });
        note.map_or(Ok(()), |note| self.write(&note))
    }
}

/// The names in a folder, in order; none where it is not there.
fn names(dir: &Path) -> std::io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names = names.collect::<std::io::Result<Vec<_>>>()?;
    names.sort_unstable();
    Ok(names)
}

/// Takes a replica out of service whose state is wrong, and has it made right in the background.
pub(crate) async fn begin(
    local: &Arc<LocalShards>,
    group: &Arc<Group>,
    shard: &Arc<Shard>,
    note: QuarantineRecord,
) {
    let (id, replica, reason) = (note.shard, note.replica, note.reason());
    if local.quarantine.notes.lock().insert(replica, note.clone()).is_some() {
        return;
    }
    // From here on nothing is read from it, also by queries under way.
    shard.withhold(Some(reason.clone()));
    local.context.metrics.quarantines.inc();
    compare::note_metrics(local);
    tracing::error!(shard = id.0, replica, index = note.index, %reason, "quarantining a replica");
    let (noted, noting) = (note.clone(), Arc::clone(local));
    let written = local.context.raft.pool.run_blocking(move || noting.quarantine.write(&noted)).await;
    if let Err(error) = written.and_then(|done| done.map_err(|e| Failure::internal(e.to_string()))) {
        // Until the next start it is in quarantine all the same; then it will be found again.
        tracing::error!(shard = id.0, %error, "failed to record the quarantine of a replica");
    }
    group.raft().runtime_config().elect(false);
    if let Some(to) = group.successor(|replica| note.healthy.contains(&replica))
        && let Err(failure) = group.transfer(to, TRANSFER).await
    {
        // It ends when the replica is started again.
        tracing::warn!(shard = id.0, %failure, "failed to transfer the leadership of a quarantined replica");
    }
    local.set(id, ShardState::Failed(reason));
    let local = Arc::clone(local);
    local.context.raft.data.clone().spawn(async move { cure(&local, id, ReplicaId(replica)).await });
}

/// Makes a replica in quarantine right, for as long as that takes; then it serves.
pub(crate) async fn cure(local: &Arc<LocalShards>, shard: ShardId, replica: ReplicaId) {
    let mut attempt = 0;
    while !local.context.stopping.load(Ordering::Relaxed) {
        match attempt_cure(local, shard, replica, attempt).await {
            Ok(()) => return,
            Err(error) => tracing::warn!(shard = shard.0, %error, "a replica stays in quarantine"),
        }
        attempt += 1;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn attempt_cure(
    local: &Arc<LocalShards>,
    id: ShardId,
    replica: ReplicaId,
    attempt: usize,
) -> Result<(), ReplicationError> {
    let name = format!("shard {id}");
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(&name, reason);
    let note = local.quarantine.notes.lock().get(&replica.0).cloned();
    let Some(note) = note else { return Ok(()) };
    let running = local.context.groups.read().get(&replica.0).cloned();
    let group = match running {
        Some(group) => group,
        // It was to be started again before, and that failed.
        None => start_replica(local, id, replica, None).await?.0,
    };
    let Target::Shard(shard) = group.target().clone() else { return Ok(()) };
    let group = if note.fetched {
        group
    } else {
        keep(local, &shard, &note).await;
        let others = compare::others(&group);
        let from =
            source(&group, &others, &note, attempt).ok_or_else(|| failed(&"no healthy replica is known"))?;
        replace(local, id, &group, from).await?
    };
    if !is_right(&local.context, &group).await? {
        set_fetched(local, replica, false).await?;
        return Err(failed(&"the fetched state also differs from the quorum's"));
    }
    let (path, dir) = (local.quarantine.note_path(replica.0), local.quarantine.dir.clone());
    let removed = local.context.raft.pool.run_blocking(move || match std::fs::remove_file(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
        _ => std::fs::File::open(dir)?.sync_all(),
    });
    removed.await.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?;
    local.quarantine.notes.lock().remove(&replica.0);
    compare::note_metrics(local);
    shard.withhold(None);
    group.raft().runtime_config().elect(true);
    tracing::info!(shard = id.0, "a replica matches the quorum again and leaves quarantine");
    serve(local, id, group, shard).await
}

/// Has the state of a replica fetched from the node `from`, and the replica started again over it.
async fn replace(
    local: &Arc<LocalShards>,
    id: ShardId,
    group: &Arc<Group>,
    from: NodeId,
) -> Result<Arc<Group>, ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(&group.name, reason);
    let (key, dir) = (group.id, local.context.folder.incoming_dir(group.id.0));
    let replica = ReplicaId(key.0);
    let _one = group.catching_up().lock().await;
    let fetched = catch_up::fetch(&local.context, Subject::Shard(id), &group.name, &dir, from).await;
    let at = install::place_of(&fetched.map_err(|error| failed(&error))?)?;
    let at = at.ok_or_else(|| failed(&"the fetched state is empty"))?;
    if local.context.stopping.load(Ordering::Relaxed) {
        return Err(failed(&"the node is stopping"));
    }
    local.context.groups.write().remove(&key.0);
    group.end(&local.context.raft.pool).await;
    let log = Arc::clone(&local.context.log);
    let given_up = local.context.raft.pool.run_blocking(move || give_up_below(&log, key, at)).await;
    // Whatever came of it, the replica runs again; what was fetched is taken over first, where the log allows that.
    let (group, _) = start_replica(local, id, replica, None).await?;
    given_up.map_err(|error| failed(&error))??;
    set_fetched(local, replica, true).await?;
    Ok(group)
}

async fn set_fetched(
    local: &Arc<LocalShards>,
    replica: ReplicaId,
    fetched: bool,
) -> Result<(), ReplicationError> {
    let noting = Arc::clone(local);
    let noted =
        local.context.raft.pool.run_blocking(move || noting.quarantine.set_fetched(replica.0, fetched)).await;
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group("quarantine", reason);
    noted.map_err(|error| failed(&error))?.map_err(|error| failed(&error))
}

async fn is_right(context: &Context, group: &Group) -> Result<bool, ReplicationError> {
    let failed = |reason: &dyn std::fmt::Display| ReplicationError::group(&group.name, reason);
    let caught_up = tokio::time::timeout(CATCH_UP, group.wait_caught_up()).await;
    caught_up.map_err(|_| failed(&"it does not catch up"))?.map_err(|error| failed(&error))?;
    compare::is_right(context, group).await.map_err(|error| failed(&error))
}

/// The node to fetch from: the leader's if it is known to be right, else another one after the other.
fn source(
    group: &Group,
    others: &BTreeMap<u64, NodeId>,
    note: &QuarantineRecord,
    attempt: usize,
) -> Option<NodeId> {
    let leader = group.leader().map(|(replica, _)| replica.0);
    let mut healthy: Vec<u64> = others.keys().copied().filter(|id| note.healthy.contains(id)).collect();
    healthy.sort_by_key(|id| Some(*id) != leader);
    let at = healthy.get(attempt % healthy.len().max(1))?;
    others.get(at).copied()
}

/// Gives up the log up to the place of the state that follows. Fails when the log begins above it. Blocks.
fn give_up_below(log: &storage::log::Wal, group: GroupId, at: LogId) -> Result<(), ReplicationError> {
    if log.state(group)?.purged.is_some_and(|purged| purged.index > at.index) {
        return Err(ReplicationError::group("the log", "it begins after the fetched state"));
    }
    install::give_up_below(log, group, at)
}

/// Keeps the state as it is beside, once, where there is space; of earlier ones the newest stay.
async fn keep(local: &Arc<LocalShards>, shard: &Arc<Shard>, note: &QuarantineRecord) {
    let (shard, note, keeping) = (Arc::clone(shard), note.clone(), Arc::clone(local));
    let kept = local.context.raft.pool.run_blocking(move || {
        let quarantine = &keeping.quarantine;
        let dir = quarantine.kept_dir(&note);
        let mut incoming = IncomingState::open(&dir, Subject::Shard(note.shard))?;
        if incoming.is_complete() {
            return Ok(());
        }
        incoming.restart()?;
keeping.context.store.stage_day_files(note.shard, &mut incoming);
let mut failure = keeping.context.guard.check().err();
        let exported = failure.is_none().then(|| {
            shard.export(&incoming.known().into_iter().collect(), &mut |piece| {
                let taken = keeping.context.guard.check().and_then(|()| Ok(incoming.take(&piece)?));
                failure = taken.err();
                failure.is_none()
            })
        });
        let io = |error: std::io::Error| Failure::internal(error.to_string());
        if let Some(failure) = failure.or(exported.and_then(Result::err).map(Failure::from)) {
            std::fs::remove_dir_all(&dir).map_err(io)?;
            return Err(failure);
        }
        tracing::info!(shard = note.shard.0, dir = %dir.display(), "saved the state of a quarantined replica");
        let all = names(&quarantine.dir).map_err(io)?;
        let mut states: Vec<_> = all.into_iter().filter(|name| name.starts_with("state-")).collect();
        states.retain(|name| quarantine.dir.join(name) != dir);
        for old in states.iter().rev().skip(KEPT - 1) {
            std::fs::remove_dir_all(quarantine.dir.join(old)).map_err(io)?;
        }
        Ok::<_, Failure>(())
    });
    if let Err(failure) = kept.await.and_then(|kept| kept) {
        tracing::warn!(%failure, "failed to save the state of a quarantined replica");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_come_back() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("quarantine");
        assert_eq!(Quarantine::open(dir.clone()).unwrap().len(), 0);
        let note = QuarantineRecord {
            shard: ShardId(3),
            replica: 9,
            index: 100,
            here: 1,
            right: u64::MAX,
            healthy: vec![7, 8],
            found_ms: 5,
            fetched: false,
        };
        let quarantine = Quarantine::open(dir.clone()).unwrap();
        quarantine.write(&note).unwrap();
        let again = Quarantine::open(dir.clone()).unwrap();
        assert_eq!(again.notes.lock().values().collect::<Vec<_>>(), [&note]);
        assert!(again.holds(ShardId(3)) && !again.holds(ShardId(4)) && again.contains(9));
        again.set_fetched(9, true).unwrap();
        assert!(Quarantine::open(dir.clone()).unwrap().notes.lock()[&9].fetched);
        std::fs::write(quarantine.note_path(9), "3 9").unwrap();
        assert!(Quarantine::open(dir).unwrap_err().to_string().contains("is corrupt"));
    }
}
