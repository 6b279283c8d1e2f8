//! The sizes of caches, buffers and thread pools. Their defaults follow the machine's memory and
//! cores.

use std::path::Path;

use clap::Args;

use super::{Bytes, parse_byte_size};

const MIB: u64 = 1 << 20;
/// The memory size that is assumed if the kernel does not report one.
const FALLBACK_MEMORY: u64 = 4 << 30;

/// The flags that override [`NodeSizes`].
#[derive(Args, Debug, Clone, Default)]
pub struct SizeFlags {
    /// Memory for routing series to their shards, about 100 bytes per active series [default: 1/8
    /// of the memory].
    #[arg(long = "ingest.series-cache-size", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub series_cache: Option<Bytes>,
    /// Present memory use above which a storage node's shards accept no new series [default: 80 %
    /// of the memory, which then also limits what the series will need].
    #[arg(long = "ingest.memory-limit", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub memory_limit: Option<Bytes>,
    /// Memory that all queries of the node share, including their unsent results [default: 40 % of
    /// the memory].
    #[arg(long = "query.memory-budget", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub query_budget: Option<Bytes>,
    /// Memory for caching query results; 0 disables the cache [default: 1/32 of the memory].
    #[arg(long = "query.cache-size", value_name = "SIZE", value_parser = parse_optional_size_flag)]
    pub result_cache: Option<Bytes>,
    /// Memory for caching stored samples [default: 1/16 of the memory].
    #[arg(long = "storage.cache-size", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub sample_cache: Option<Bytes>,
    /// Memory for caching the label indexes of sealed days [default: 1/32 of the memory].
    #[arg(long = "storage.index-cache-size", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub index_cache: Option<Bytes>,
    /// Unflushed data above which shards are flushed; a restart replays up to this much [default:
    /// 1/64 of the memory, 16MiB to 1GiB].
    #[arg(long = "storage.flush-size", value_name = "SIZE", value_parser = parse_bounded_size_flag)]
    pub flush_size: Option<Bytes>,
    /// WAL size above which entries are purged although a replica lacks them [default: 1/16 of the
    /// memory or 5 % of the disk if that is less, 512MiB to 8GiB].
    #[arg(long = "storage.wal-size", value_name = "SIZE", value_parser = parse_wal_size)]
    pub wal_size: Option<Bytes>,
    /// Threads that apply committed writes [default: half of the cores, 2 to 32].
    #[arg(long = "storage.apply-threads", value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub apply_threads: Option<u8>,
    /// Threads for flushes, for writing day files, and for the database's compactions, each
    /// [default: a quarter of the cores, 1 to 16].
    #[arg(long = "storage.compaction-threads", value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub compaction_threads: Option<u8>,
}

fn parse_bounded_size_flag(text: &str) -> Result<Bytes, String> {
    let size = parse_byte_size(text)?;
    if (MIB..=1 << 40).contains(&size.0) {
        Ok(size)
    } else {
        Err(format!("{text:?} is not between 1MiB and 1TiB"))
    }
}

fn parse_optional_size_flag(text: &str) -> Result<Bytes, String> {
    match parse_byte_size(text)? {
        Bytes(0) => Ok(Bytes(0)),
        _ => parse_bounded_size_flag(text),
    }
}

/// Parses the WAL size. The minimum exists because the WAL is purged in segments of 64 MiB, down to
/// half of its size.
fn parse_wal_size(text: &str) -> Result<Bytes, String> {
    Some(parse_bounded_size_flag(text)?)
        .filter(|size| size.0 >= 256 * MIB)
        .ok_or_else(|| format!("{text:?} is less than 256MiB"))
}

/// The effective sizes of a node's caches, buffers and thread pools: the values of [`SizeFlags`],
/// or their defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the flags document them")]
pub struct NodeSizes {
    /// The memory available to the node in bytes: the machine's memory, or the cgroup limit if that
    /// is lower.
    pub memory: u64,
    pub query_budget: u64,
    pub result_cache: u64,
    pub series_cache: u64,
    pub memory_limit: u64,
    pub sample_cache: u64,
    pub index_cache: u64,
    pub flush_size: u64,
    pub wal_size: u64,
    pub apply_threads: usize,
    pub compaction_threads: usize,
}

impl SizeFlags {
    /// Returns the sizes of caches, buffers and thread pools for this machine, within the limits of
    /// the process's cgroup.
    pub fn resolve_sizes(&self) -> NodeSizes {
        let memory = detect_memory_limit(Path::new("/")).unwrap_or(FALLBACK_MEMORY);
        self.resolve_sizes_for_machine(
            memory,
            std::thread::available_parallelism().map_or(1, usize::from),
        )
    }

    fn resolve_sizes_for_machine(&self, memory: u64, cores: usize) -> NodeSizes {
        let size = |flag: Option<Bytes>, default: u64| {
            flag.map_or(default.next_multiple_of(MIB), |bytes| bytes.0)
        };
        NodeSizes {
            memory,
            query_budget: size(self.query_budget, memory / 5 * 2),
            result_cache: size(self.result_cache, memory / 32),
            series_cache: size(self.series_cache, memory / 8),
            memory_limit: size(self.memory_limit, memory / 5 * 4),
            sample_cache: size(self.sample_cache, memory / 16),
            index_cache: size(self.index_cache, memory / 32),
            flush_size: size(self.flush_size, (memory / 64).clamp(16 * MIB, 1024 * MIB)),
            wal_size: size(self.wal_size, (memory / 16).clamp(512 * MIB, 8192 * MIB)),
            apply_threads: self
                .apply_threads
                .map_or((cores / 2).clamp(2, 32), usize::from),
            compaction_threads: self
                .compaction_threads
                .map_or((cores / 4).clamp(1, 16), usize::from),
        }
    }
}

impl NodeSizes {
    /// Returns the size of a buffer that has `usual` bytes, but at most `1 / divisor` of the memory.
    pub fn buffer_size(&self, usual: usize, divisor: u64) -> usize {
        usual.min(usize::try_from(self.memory / divisor).unwrap_or(usize::MAX))
    }

    /// Returns the present use above which a storage node pauses writes: 90 % of the memory, or
    /// halfway between a higher `memory_limit` and all of it.
    pub fn exhaustion_threshold(&self) -> u64 {
        (self.memory / 10 * 9).max(self.memory.midpoint(self.memory_limit))
    }

    /// Returns the cache, buffer and thread pool sizes as (flag name, value) pairs.
    pub fn size_flag_values(&self) -> [(&'static str, String); 10] {
        [
            (
                "ingest.series-cache-size",
                model::size::format_byte_size(self.series_cache),
            ),
            (
                "ingest.memory-limit",
                model::size::format_byte_size(self.memory_limit),
            ),
            (
                "query.memory-budget",
                model::size::format_byte_size(self.query_budget),
            ),
            (
                "query.cache-size",
                model::size::format_byte_size(self.result_cache),
            ),
            (
                "storage.cache-size",
                model::size::format_byte_size(self.sample_cache),
            ),
            (
                "storage.index-cache-size",
                model::size::format_byte_size(self.index_cache),
            ),
            (
                "storage.flush-size",
                model::size::format_byte_size(self.flush_size),
            ),
            (
                "storage.wal-size",
                model::size::format_byte_size(self.wal_size),
            ),
            ("storage.apply-threads", self.apply_threads.to_string()),
            (
                "storage.compaction-threads",
                self.compaction_threads.to_string(),
            ),
        ]
    }
}

/// The files of a cgroup that limit its memory, each with the beginning of the limit's line.
const CGROUP_MEMORY_LIMITS: [(&str, &str); 4] = [
    ("memory.max", ""),
    // Above this, the kernel throttles the process instead of killing it.
    ("memory.high", ""),
    ("memory.limit_in_bytes", ""),
    // Version 1 shows the limits of ancestors that a container cannot see, such as its ECS task, only here.
    ("memory.stat", "hierarchical_memory_limit "),
];

/// Returns the machine's memory or the lowest limit of the process's cgroup and its ancestors, in
/// bytes. In a container the cgroup's path may not exist; its limit is then at the top of the
/// hierarchy.
fn detect_memory_limit(root: &Path) -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(root.join(path)).unwrap_or_default();
    let parse_total_kib = |line: &str| {
        line.strip_prefix("MemTotal:")?
            .trim_end_matches("kB")
            .trim()
            .parse::<u64>()
            .ok()
    };
    let mut limits: Vec<u64> = read("proc/meminfo".as_ref())
        .lines()
        .filter_map(parse_total_kib)
        .map(|kib| kib << 10)
        .collect();

    for line in read("proc/self/cgroup".as_ref()).lines() {
        let (mount, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", group),
            [_, "memory", group] => ("sys/fs/cgroup/memory", group),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            for (file, prefix) in CGROUP_MEMORY_LIMITS {
                let text = read(&Path::new(mount).join(group).join(file));
                let values = text.lines().filter_map(|line| line.strip_prefix(prefix));
                limits.extend(values.filter_map(|value| value.trim().parse::<u64>().ok()));
            }
        }
    }

    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detect_memory_limit_from_mock_cgroup_files(
        cgroup: &str,
        files: &[(&str, &str)],
    ) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        let common = [
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n"),
            ("proc/self/cgroup", cgroup),
        ];
        for (path, text) in common.iter().chain(files) {
            std::fs::create_dir_all(root.path().join(path).parent().unwrap()).unwrap();
            std::fs::write(root.path().join(path), text).unwrap();
        }
        detect_memory_limit(root.path())
    }

    #[test]
    fn lowest_of_machine_memory_and_cgroup_limits_applies() {
        assert_eq!(
            detect_memory_limit_from_mock_cgroup_files(
                "0::/\n",
                &[("sys/fs/cgroup/memory.max", "max\n")]
            ),
            Some(8192)
        );
        let nested = [
            ("sys/fs/cgroup/a/memory.max", "500\n"),
            ("sys/fs/cgroup/a/b/memory.max", "700\n"),
        ];
        assert_eq!(
            detect_memory_limit_from_mock_cgroup_files("0::/a/b\n", &nested),
            Some(500)
        );
        let version_1 = [("sys/fs/cgroup/memory/memory.limit_in_bytes", "600\n")];
        assert_eq!(
            detect_memory_limit_from_mock_cgroup_files(
                "5:cpu:/x\n4:memory:/docker/1\n",
                &version_1
            ),
            Some(600)
        );
        let throttled = [
            ("sys/fs/cgroup/memory.max", "700\n"),
            ("sys/fs/cgroup/memory.high", "400\n"),
        ];
        assert_eq!(
            detect_memory_limit_from_mock_cgroup_files("0::/\n", &throttled),
            Some(400)
        );
        let statistics = "cache 1\nhierarchical_memory_limit 300\nhierarchical_memsw_limit 2\n";
        assert_eq!(
            detect_memory_limit_from_mock_cgroup_files(
                "4:memory:/ecs/task/container\n",
                &[("sys/fs/cgroup/memory/memory.stat", statistics)]
            ),
            Some(300)
        );
    }

    #[test]
    fn default_cache_and_thread_pool_sizes_scale_with_the_machine_and_flags_override_them() {
        let small = SizeFlags::default().resolve_sizes_for_machine(512 * MIB, 1);
        assert_eq!(
            (
                small.series_cache,
                small.flush_size,
                small.wal_size,
                small.apply_threads
            ),
            (64 * MIB, 16 * MIB, 512 * MIB, 2)
        );

        let large = SizeFlags {
            flush_size: Some(Bytes(MIB)),
            ..SizeFlags::default()
        }
        .resolve_sizes_for_machine(64 << 30, 32);
        assert_eq!(
            (
                large.series_cache,
                large.flush_size,
                large.wal_size,
                large.compaction_threads
            ),
            (8 << 30, MIB, 4 << 30, 8)
        );
    }
}
