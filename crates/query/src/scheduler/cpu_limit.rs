//! The CPU limit of this process: the quota of its control group, as containers and systemd's
//! `CPUQuota` set it.

use std::path::Path;
use std::time::Duration;

/// A cgroup CPU limit. All threads together may run for `cores` × `period` in each period, after
/// which the kernel throttles them until the next period.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct CpuLimit {
    /// The CPU quota in cores, which is always positive.
    pub(crate) cores: f64,
    pub(crate) period: Duration,
}

impl CpuLimit {
    /// Reads the CPU limit of this process. Returns `None` if there is none, it cannot be read, or
    /// the process has too few processors to reach it.
    pub(crate) fn read_for_process() -> Option<Self> {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let processors = rustix::thread::sched_getaffinity(Some(rustix::process::getpid()))
            .ok()?
            .count();
        lowest_cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))
            .filter(|limit| limit.cores < f64::from(processors))
    }

    /// Parses the CPU quota and period of a cgroup, both in µs. A quota of `max` or -1 means no
    /// limit.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text
            .split_whitespace()
            .map(|word| word.parse::<u32>().ok().filter(|us| *us > 0));
        let quota = numbers.next()??;
        let period = numbers.next()??;
        Some(Self {
            cores: f64::from(quota) / f64::from(period),
            period: Duration::from_micros(period.into()),
        })
    }
}

/// Returns the lowest limit of `groups` (the lines of `/proc/self/cgroup`) and their ancestors, for
/// cgroup v1 or v2. A container may see its own group at `root`, under a name that does not exist
/// there.
fn lowest_cgroup_limit(groups: &str, root: &Path) -> Option<CpuLimit> {
    let limits_of_group = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, files) = match controllers {
            "" => (root.to_owned(), &["cpu.max"][..]),
            _ if controllers.split(',').any(|name| name == "cpu") => (
                root.join("cpu"),
                &["cpu.cfs_quota_us", "cpu.cfs_period_us"][..],
            ),
            _ => return None,
        };

        let read = |group: &Path| {
            let texts = files
                .iter()
                .map(|file| std::fs::read_to_string(root.join(group).join(file)).ok());
            CpuLimit::parse(&texts.collect::<Option<Vec<_>>>()?.join(" "))
        };
        Some(
            Path::new(group.trim_start_matches('/'))
                .ancestors()
                .filter_map(read)
                .collect::<Vec<_>>(),
        )
    };

    groups
        .lines()
        .filter_map(limits_of_group)
        .flatten()
        .min_by(|a, b| a.cores.total_cmp(&b.cores))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the limit found in the given cgroup files, as cores and period in ms.
    fn cpu_limit_from_files(groups: &str, files: &[(&str, &str)]) -> Option<(f64, u128)> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        lowest_cgroup_limit(groups, root.path())
            .map(|limit| (limit.cores, limit.period.as_millis()))
    }

    #[test]
    fn lowest_limit_among_ancestor_cgroups_applies() {
        let files = [
            ("a/cpu.max", "75000 50000"),
            ("a/b/cpu.max", "400000 100000"),
            ("a/b/c/cpu.max", "max 100000"),
        ];
        assert_eq!(cpu_limit_from_files("0::/a/b/c\n", &files), Some((1.5, 50)));
        assert_eq!(cpu_limit_from_files("0::/other\n", &files), None);
        assert_eq!(
            cpu_limit_from_files("0::/\n", &[("cpu.max", "25000 100000")]),
            Some((0.25, 100))
        );
    }

    #[test]
    fn cgroup_v1_container_finds_its_limit_at_the_root() {
        let files = |quota| {
            [
                ("cpu/cpu.cfs_quota_us", quota),
                ("cpu/cpu.cfs_period_us", "100000"),
            ]
        };
        let groups = "4:cpuset:/x\n3:cpu,cpuacct:/kubepods/a:b\n0::/\n";
        assert_eq!(
            cpu_limit_from_files(groups, &files("50000")),
            Some((0.5, 100))
        );
        assert_eq!(cpu_limit_from_files(groups, &files("-1")), None);
        assert_eq!(cpu_limit_from_files("4:cpuset:/x\n", &files("50000")), None);
    }

    #[test]
    fn malformed_cpu_quota_means_no_limit() {
        assert_eq!(
            ["", "5", "0 100", "5 0", "x y"].map(CpuLimit::parse),
            [None; 5]
        );
    }
}
