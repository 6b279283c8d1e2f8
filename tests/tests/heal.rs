//! I17 in a cluster: any corrupt data of one node is automatically rebuilt from the others.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use model::seam::{Clock as _, SystemClock};
use tests::cluster::{PATIENCE, shows_whole, status};
use tests::node::Node;
use tests::oracle::Writer;
use tests::three;

const FLAGS: &[&str] = &["--cluster.shards=2", "--web.enable-admin-api", "--storage.scrub-interval=10s"];

/// The files of a folder whose names end so, the largest first.
fn files(folder: &Path, suffix: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().ends_with(suffix) {
            found.push((entry.metadata()?.len(), entry.path()));
        }
    }
    found.sort_unstable_by(|a, b| b.cmp(a));
    Ok(found.into_iter().map(|(_, path)| path).collect())
}

fn flip(path: &Path, at: usize) -> Result<()> {
    let mut bytes = std::fs::read(path)?;
    bytes[at] ^= 0x10;
    Ok(std::fs::write(path, bytes)?)
}

/// What becomes of a node's folder while it does not run.
#[derive(Clone, Copy, Debug)]
enum Damage {
    /// A bit of an entry that only the log has.
    Entry,
    /// All of the log is gone.
    Log,
    /// A bit of a table of the database.
    Table,
    /// A table is gone.
    Missing,
    /// The file that says which files make the database is gone.
    Current,
}

impl Damage {
    const ALL: [Self; 5] = [Self::Entry, Self::Log, Self::Table, Self::Missing, Self::Current];

    /// Whether what is in the database matters, so that it has to be stored before.
    fn is_of_database(self) -> bool {
        !matches!(self, Self::Entry | Self::Log)
    }

    fn strike(self, data: &Path) -> Result<()> {
        let table = || files(&data.join("db"), ".sst")?.into_iter().next().context("a table");
        match self {
            Self::Entry => {
                let mut segments = files(&data.join("log"), ".log")?;
                segments.sort_unstable();
                for path in segments.iter().rev() {
                    let bytes = std::fs::read(path)?;
                    let long = |at: &usize| {
                        bytes[*at..].starts_with(b"iREC")
                            && u16::from_le_bytes([bytes[at + 8], bytes[at + 9]]) > 100
                    };
                    if let Some(at) = (0..bytes.len().saturating_sub(200)).rev().find(long) {
                        return flip(path, at + 90);
                    }
                }
                anyhow::bail!("no entry is long enough")
            }
            Self::Log => Ok(std::fs::remove_dir_all(data.join("log"))?),
            Self::Table => {
                let path = table()?;
                let middle = std::fs::metadata(&path)?.len() as usize / 3;
                flip(&path, middle)
            }
            Self::Missing => Ok(std::fs::remove_file(table()?)?),
            Self::Current => Ok(std::fs::remove_file(data.join("db/CURRENT"))?),
        }
    }
}

fn rounds(writer: &mut Writer, node: &Node, count: usize) -> Result<()> {
    let (clock, enough) = (SystemClock::new(), writer.acked() + count);
    while writer.acked() < enough || writer.unknown() > 0 {
        // What failed is remembered as unknown, and sent again.
        let _ = writer.send_or_retry(&node.address);
        ensure!(clock.monotonic() < PATIENCE, "{} of {enough} rounds acknowledged", writer.acked());
    }
    Ok(())
}

fn healed(node: &Node) -> Result<u64> {
    let text = node.get("/metrics")?.1;
    let line = text.lines().find(|line| line.starts_with("isobar_replication_damage_healed_total"));
    let value = line.and_then(|line| line.split_whitespace().nth(1)).context("the metric")?;
    Ok(value.parse::<f64>()? as u64)
}

#[test]
fn each_kind_of_damage_of_a_node_heals_without_a_command() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (mut nodes, join) = three::start(folder.path(), FLAGS)?;
    let mut writer = Writer::new(1, 60);
    for damage in Damage::ALL {
        rounds(&mut writer, &nodes[0], 30)?;
        let victim = nodes.remove(1);
        if damage.is_of_database() {
            ensure!(victim.stop()?.0.success());
        } else {
            victim.kill()?;
        }
        damage.strike(&folder.path().join("b")).with_context(|| format!("{damage:?}"))?;
        rounds(&mut writer, &nodes[0], 5)?;
        let clock = SystemClock::new();
        let (mut victim, _) = three::spawn(folder.path(), "b", Some(&join), FLAGS)?;
        if matches!(damage, Damage::Table) {
            // Found by whoever reads it first; then the process starts again, and has another port.
            victim.wait_for("moved to `damaged/`")?;
        }
        victim.wait_until_ready()?;
        victim.eventually(PATIENCE, "its copies are made anew, and all is whole", |node| {
            Ok((healed(node)? > 0 && shows_whole(&status(node)?, 3)).then_some(()))
        })?;
        println!("{damage:?}: whole after {:?}", clock.monotonic());
        nodes.insert(1, victim);
        for node in &nodes {
            writer.check(node).with_context(|| format!("{damage:?}"))?;
        }
    }
    // Each copy counts: the others may go.
    nodes.remove(0).kill()?;
    rounds(&mut writer, &nodes[0], 5)?;
    writer.check(&nodes[0])?;
    Ok(())
}
