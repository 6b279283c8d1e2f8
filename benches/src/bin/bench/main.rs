//! The runner of the benchmarks that start servers. Each prints Markdown tables, and writes its
//! results as JSON. `scripts/bench.sh` builds the runner, and passes it the binaries.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the report and the progress"
)]
#![allow(
    clippy::disallowed_methods,
    reason = "a benchmark needs the system clock"
)]

mod cardinality;
mod changes;
mod churn;
mod cluster;
mod cold;
mod cold_scale;
mod dashboard;
mod history;
mod import;
mod ingest;
mod options;
mod peers;
mod regions;
mod rules;
mod scrape;
mod stores;
mod workloads;

use anyhow::{Context as _, Result, bail};
use options::{Options, flags_in, scratch_root};

struct Benchmark {
    name: &'static str,
    about: &'static str,
    /// The flags besides `--out`, each with its default, if it has one.
    flags: &'static str,
    run: fn(&Options) -> Result<()>,
}

const BENCHMARKS: [Benchmark; 20] = [
    Benchmark {
        name: "peers",
        about: "writes, queries and restarts beside Prometheus and VictoriaMetrics",
        flags: "isobar prometheus victoria series=100000 steps=60 runs=2 queries turns=24 out=benchmark.json",
        run: peers::run,
    },
    Benchmark {
        name: "workloads",
        about: "short-lived pods, long labels, native histograms, rules and the agent beside the peers",
        flags: "isobar baseline prometheus victoria vmagent runs=3 parts",
        run: workloads::run,
    },
    Benchmark {
        name: "dashboard",
        about: "panels that refresh while samples arrive, beside VictoriaMetrics with its cache",
        flags: "isobar victoria series=100000 runs=7 parts=today,month",
        run: dashboard::run,
    },
    Benchmark {
        name: "sender",
        about: "a real Prometheus sends to one node, to three, and to VictoriaMetrics",
        flags: "isobar prometheus victoria runs=2 only",
        run: cluster::run_sender,
    },
    Benchmark {
        name: "cluster",
        about: "one node, and three with one and three replicas; catching up and growing",
        flags: "isobar series=100000 steps=40 runs=2 only",
        run: cluster::run,
    },
    Benchmark {
        name: "scale",
        about: "writes, small queries and rules on 3 to 12 nodes with 8 or 32 shards",
        flags: "isobar series=32000 steps=20 runs=2",
        run: cluster::run_scale,
    },
    Benchmark {
        name: "split",
        about: "the write pause of a shard split, and query CPU before trimming",
        flags: "isobar series=1000000 steps=40 runs=2",
        run: cluster::run_split,
    },
    Benchmark {
        name: "rules",
        about: "many rules, then as many alerts, beside Prometheus",
        flags: "isobar prometheus series=100000 steps=24 runs=2 rules=10000 only",
        run: rules::run,
    },
    Benchmark {
        name: "scrape",
        about: "many targets, scraped by the stores and agents of all three",
        flags: "isobar isobar-store isobar-agent prometheus victoria vmagent runs=2 targets=1000 intervals=4",
        run: scrape::run,
    },
    Benchmark {
        name: "regions",
        about: "three regions behind a frontend: bytes and times",
        flags: "isobar series=100000 steps=20 runs=2",
        run: regions::run,
    },
    Benchmark {
        name: "stores",
        about: "two Prometheus servers behind a frontend, with and without push-down",
        flags: "isobar prometheus series=100000 steps=20 runs=2",
        run: stores::run,
    },
    Benchmark {
        name: "ha",
        about: "remote write with and without the deduplication of HA pairs",
        flags: "isobar series=100000 steps=40 runs=2",
        run: ingest::run_ha,
    },
    Benchmark {
        name: "relabel",
        about: "remote write with and without a tenant's metric_relabel_configs",
        flags: "isobar series=100000 steps=40 runs=2",
        run: ingest::run_relabel,
    },
    Benchmark {
        name: "import",
        about: "isobar tsdb import beside remote write, with a block of Prometheus",
        flags: "isobar prometheus series=20000 steps=480 runs=2",
        run: import::run,
    },
    Benchmark {
        name: "history",
        about: "a month, 400 days and 10 million series beside VictoriaMetrics; needs 16 GB of memory",
        flags: "isobar victoria baseline series=100000 steps=6 parts=month,year,series",
        run: history::run,
    },
    Benchmark {
        name: "cold",
        about: "a long history with and without cold storage; fails if a limit is missed",
        flags: "isobar series=200 days=400",
        run: cold::run,
    },
    Benchmark {
        name: "cold-scale",
        about: "three day files of over 500 MB and a year of small ones, in a slow bucket; needs 25 GB of disk",
        flags: "isobar pods=1000 days=365",
        run: cold_scale::run,
    },
    Benchmark {
        name: "cardinality",
        about: "the cardinality explorer, and stream aggregation",
        flags: "isobar series=1000000 steps=720",
        run: cardinality::run,
    },
    Benchmark {
        name: "changes",
        about: "the search for what changed; fails if a limit is missed",
        flags: "isobar series=100000 steps=600 runs=2",
        run: changes::run,
    },
    Benchmark {
        name: "churn",
        about: "a week of churn in accelerated time, for make soak",
        flags: "accelerated minutes=30",
        run: churn::run,
    },
];

fn usage() -> String {
    let describe =
        |it: &Benchmark| format!("\n{:<12} {}\n{:<12} {}", it.name, it.about, "", it.flags);
    let benchmarks = String::from_iter(BENCHMARKS.iter().map(describe));
    format!(
        "usage: bench NAME [--FLAG VALUE]... [--out FILE]\n       bench list [NAME]     prints the benchmarks, or the flags of one\n{benchmarks}"
    )
}

fn find(name: &str) -> Result<&'static Benchmark> {
    let found = BENCHMARKS.iter().find(|it| it.name == name);
    found.with_context(|| format!("there is no benchmark {name}\n{}", usage()))
}

fn run(benchmark: &Benchmark, arguments: &[String]) -> Result<()> {
    let options = Options::parse(benchmark.name, benchmark.flags, arguments)?;
    let root = scratch_root();
    std::fs::create_dir_all(&root)?;
    let outcome = (benchmark.run)(&options);
    // An empty directory explains no failure.
    if outcome.is_err() && std::fs::remove_dir(&root).is_ok() {
        return outcome;
    }
    outcome.with_context(|| format!("the data and logs are in {}", root.display()))?;
    Ok(std::fs::remove_dir_all(root)?)
}

fn main() -> Result<()> {
    match &Vec::from_iter(std::env::args().skip(1))[..] {
        [] => bail!(usage()),
        [help] if help == "help" => println!("{}", usage()),
        [list] if list == "list" => BENCHMARKS.iter().for_each(|it| println!("{}", it.name)),
        [list, name] if list == "list" => {
            let own = flags_in(find(name)?.flags).filter(|it| it.0 != "out");
            own.for_each(|(flag, _)| println!("{flag}"));
            println!("out");
        }
        [name, arguments @ ..] => run(find(name)?, arguments)?,
    }
    Ok(())
}
