//! Tests invariant I17 in a cluster: any corrupt data of one node is automatically rebuilt from the
//! other nodes.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use testkit::node::Node;
use tests::cluster::{CLUSTER_TIMEOUT, fetch_status, is_healthy_status};
use tests::launcher::Launcher;
use tests::oracle::Writer;

const FLAGS: &[&str] = &[
    "--cluster.shards=2",
    "--web.enable-admin-api",
    "--storage.scrub-interval=10s",
];

/// Returns the files in `dir` whose names end with `suffix`, largest first. It omits empty ones,
/// such as the output of a compaction that had just begun, because they have nothing to corrupt.
fn list_files_largest_first(dir: &Path, suffix: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let size = entry.metadata()?.len();
        if size > 0 && entry.file_name().to_string_lossy().ends_with(suffix) {
            found.push((size, entry.path()));
        }
    }
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

fn flip_bit_in_file(path: &Path, offset: usize) -> Result<()> {
    let mut bytes = std::fs::read(path)?;
    bytes[offset] ^= 0x10;
    Ok(std::fs::write(path, bytes)?)
}

/// A kind of corruption that is applied to the data directory of a stopped node.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// A flipped bit in an entry that exists only in the WAL.
    WalEntry,
    /// The whole WAL is deleted.
    MissingWal,
    /// A flipped bit in each SST file of the database. A single one may hold only obsolete data.
    Table,
    /// The SST files are deleted.
    MissingTable,
    /// The `CURRENT` file, which identifies the files of the database, is deleted.
    MissingCurrent,
}

impl Corruption {
    const ALL: [Self; 5] = [
        // First, because only the WAL proves what a node acknowledged before its first flush.
        Self::MissingWal,
        Self::WalEntry,
        Self::Table,
        Self::MissingTable,
        Self::MissingCurrent,
    ];

    /// Whether the corruption affects the database, so that the node must flush its data first.
    fn affects_database(self) -> bool {
        !matches!(self, Self::WalEntry | Self::MissingWal)
    }

    fn corrupt_data_dir(self, data: &Path) -> Result<()> {
        let tables = list_files_largest_first(&data.join("db"), ".sst")?;
        ensure!(!self.affects_database() || !tables.is_empty(), "no table");
        match self {
            Self::WalEntry => {
                let mut segments = list_files_largest_first(&data.join("log"), ".log")?;
                segments.sort_unstable();
                for path in segments.iter().rev() {
                    let bytes = std::fs::read(path)?;
                    let is_long_record = |offset: &usize| {
                        bytes[*offset..].starts_with(b"iREC")
                            && u16::from_le_bytes([bytes[offset + 8], bytes[offset + 9]]) > 100
                    };
                    if let Some(offset) = (0..bytes.len().saturating_sub(200))
                        .rev()
                        .find(is_long_record)
                    {
                        return flip_bit_in_file(path, offset + 90);
                    }
                }
                anyhow::bail!("no entry is long enough")
            }
            Self::MissingWal => Ok(std::fs::remove_dir_all(data.join("log"))?),
            Self::Table => tables.iter().try_for_each(|path| {
                flip_bit_in_file(path, std::fs::metadata(path)?.len() as usize / 3)
            }),
            Self::MissingTable => Ok(tables.iter().try_for_each(std::fs::remove_file)?),
            Self::MissingCurrent => Ok(std::fs::remove_file(data.join("db/CURRENT"))?),
        }
    }
}

fn write_samples_until_acknowledged(writer: &mut Writer, node: &Node, count: usize) -> Result<()> {
    let clock = SystemClock::new();
    let target = writer.acked_write_count() + count;
    while writer.acked_write_count() < target || writer.unknown_outcome_write_count() > 0 {
        // Ignore errors: the writer records the outcome of a failed write as unknown and retries
        // it.
        let _ = writer.retry_or_send_next_write(&node.address);
        ensure!(
            clock.monotonic_time() < CLUSTER_TIMEOUT,
            "{} of {target} rounds acknowledged",
            writer.acked_write_count()
        );
    }
    Ok(())
}

fn repaired_corruption_count(node: &Node) -> Result<u64> {
    let text = node.http_get("/metrics")?.1;
    let line = text
        .lines()
        .find(|line| line.starts_with("isobar_replication_damage_healed_total"));
    let value = line
        .and_then(|line| line.split_whitespace().nth(1))
        .context("the metric")?;
    Ok(value.parse::<f64>()? as u64)
}

#[test]
fn each_kind_of_corruption_on_one_node_is_repaired_automatically() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (mut nodes, cluster) = Launcher::new(dir.path(), FLAGS).start()?;
    let mut writer = Writer::new(1, 60);

    for corruption in Corruption::ALL {
        write_samples_until_acknowledged(&mut writer, &nodes[0], 30)?;
        let victim = nodes.remove(1);
        if corruption.affects_database() {
            ensure!(victim.stop()?.0.success());
        } else {
            victim.kill()?;
        }
        corruption
            .corrupt_data_dir(&dir.path().join("b"))
            .with_context(|| format!("{corruption:?}"))?;
        write_samples_until_acknowledged(&mut writer, &nodes[0], 5)?;

        let clock = SystemClock::new();
        let mut victim = cluster.member("b").spawn()?;
        if matches!(corruption, Corruption::Table) {
            // The first read detects the corruption. The process then restarts and listens on
            // another port.
            victim.wait_for_log("moved to `damaged/`")?;
        }
        victim.wait_until_ready()?;
        victim.wait_for_some(
            "the node's replicas are rebuilt and the cluster is healthy",
            |node| {
                Ok((repaired_corruption_count(node)? > 0
                    && is_healthy_status(&fetch_status(node)?, 3))
                .then_some(()))
            },
        )?;
        println!("{corruption:?}: healthy after {:?}", clock.monotonic_time());

        nodes.insert(1, victim);
        for node in &nodes {
            writer
                .check_stored_samples(node)
                .with_context(|| format!("{corruption:?}"))?;
        }
    }

    // The rebuilt replicas count toward the quorum, so another node may fail.
    nodes.remove(0).kill()?;
    write_samples_until_acknowledged(&mut writer, &nodes[0], 5)?;
    writer.check_stored_samples(&nodes[0])?;
    Ok(())
}
