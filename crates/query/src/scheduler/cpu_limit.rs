//! The CPU limit of this process: the quota of its control group, as containers and systemd's `CPUQuota` set it.

use std::path::Path;
use std::time::Duration;

/// All threads together may compute for `cores` × `period` in each period; then the kernel stops them until the next.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct CpuLimit {
    /// Positive.
    pub(crate) cores: f64,
    pub(crate) period: Duration,
}

impl CpuLimit {
    /// `None` where there is none, none can be read, or the process has too few processors to reach it.
    pub(crate) fn of_process() -> Option<Self> {
        let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
        let processors = rustix::thread::sched_getaffinity(Some(rustix::process::getpid())).ok()?.count();
        lowest(&groups, Path::new("/sys/fs/cgroup")).filter(|limit| limit.cores < f64::from(processors))
    }

    /// Of quota and period in µs; no quota is `max` or -1.
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.split_whitespace().map(|word| word.parse::<u32>().ok().filter(|us| *us > 0));
        let (quota, period) = (numbers.next()??, numbers.next()??);
        Some(Self {
            cores: f64::from(quota) / f64::from(period),
            period: Duration::from_micros(period.into()),
        })
    }
}

/// The lowest limit of `groups` (lines of `/proc/self/cgroup`) and of those above them, of version 1 or 2. A container may see its
/// own group as `root`, under a name that is not there.
fn lowest(groups: &str, root: &Path) -> Option<CpuLimit> {
    let of_group = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, files) = match controllers {
            "" => (root.to_owned(), &["cpu.max"][..]),
            _ if controllers.split(',').any(|name| name == "cpu") => {
                (root.join("cpu"), &["cpu.cfs_quota_us", "cpu.cfs_period_us"][..])
            }
            _ => return None,
        };
        let read = |group: &Path| {
            let texts = files.iter().map(|file| std::fs::read_to_string(root.join(group).join(file)).ok());
            CpuLimit::parse(&texts.collect::<Option<Vec<_>>>()?.join(" "))
        };
        Some(Path::new(group.trim_start_matches('/')).ancestors().filter_map(read).collect::<Vec<_>>())
    };
    groups.lines().filter_map(of_group).flatten().min_by(|a, b| a.cores.total_cmp(&b.cores))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cores and period in ms.
    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<(f64, u128)> {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        lowest(groups, root.path()).map(|limit| (limit.cores, limit.period.as_millis()))
    }

    #[test]
    fn the_lowest_limit_above_the_process_holds() {
        let files =
            [("a/cpu.max", "75000 50000"), ("a/b/cpu.max", "400000 100000"), ("a/b/c/cpu.max", "max 100000")];
        assert_eq!(limit("0::/a/b/c\n", &files), Some((1.5, 50)));
        assert_eq!(limit("0::/other\n", &files), None);
        assert_eq!(limit("0::/\n", &[("cpu.max", "25000 100000")]), Some((0.25, 100)));
    }

    #[test]
    fn a_container_of_version_1_finds_its_limit_at_the_root() {
        let files = |quota| [("cpu/cpu.cfs_quota_us", quota), ("cpu/cpu.cfs_period_us", "100000")];
        let groups = "4:cpuset:/x\n3:cpu,cpuacct:/kubepods/a:b\n0::/\n";
        assert_eq!(limit(groups, &files("50000")), Some((0.5, 100)));
        assert_eq!(limit(groups, &files("-1")), None);
        assert_eq!(limit("4:cpuset:/x\n", &files("50000")), None);
    }

    #[test]
    fn what_is_no_quota_with_a_period_is_no_limit() {
        assert_eq!(["", "5", "0 100", "5 0", "x y"].map(CpuLimit::parse), [None; 5]);
    }
}
