//! `isobar tsdb`: dispatches the subcommands, and implements `salvage DIR`, which makes a stopped
//! node's corrupt data directory usable again. Exit codes: 0 success or no corruption, 1 failure, 2
//! usage error.

mod analyze;
mod backup;
mod check_bucket;
mod cold;
mod import;

use std::path::Path;
use std::process::ExitCode;

use replication::{Replication, ReplicationConfig};

const USAGE: &str = "\
Usage: isobar tsdb import [OPTIONS] SOURCE
       isobar tsdb dump [OPTIONS]
       isobar tsdb analyze [OPTIONS]
       isobar tsdb backup [OPTIONS] DESTINATION
       isobar tsdb restore [OPTIONS] SOURCE
       isobar tsdb check-bucket [OPTIONS] [LOCATION]
       isobar tsdb cold verify|recover|allow-deletion [OPTIONS]
       isobar tsdb salvage DIR

import        Imports history from Prometheus, Thanos or Mimir, and verifies it. See isobar tsdb import --help.
dump          Writes the samples of a server as OpenMetrics. See isobar tsdb dump --help.
analyze       Shows which metrics, labels and jobs have grown. See isobar tsdb analyze --help.
backup        Backs up a cluster incrementally, to a directory or to S3. See isobar tsdb backup --help.
restore       Creates a data directory from a backup. See isobar tsdb restore --help.
check-bucket  Tries a bucket for backups and cold storage. See isobar tsdb check-bucket --help.
cold          Checks and repairs cold storage, and recovers a cluster from it. See isobar tsdb cold --help.
salvage       Makes a corrupt data directory usable again. See isobar tsdb salvage --help.
";

const SALVAGE_USAGE: &str = "\
Usage: isobar tsdb salvage DIR

Makes the data directory DIR of a stopped node usable again after corruption: reads all data, quarantines
corrupt records, and lists the discarded data. Changes nothing if there is no corruption.

This is for data that no other node has. A replica whose Raft log is salvaged never votes again if its group has
other replicas: it is rebuilt from them, unless `isobar cluster recover` accepts their loss.
";

/// Runs `isobar tsdb` with the arguments that follow the command name.
#[allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "this is the command line"
)]
pub fn run_tsdb_command(args: &[String]) -> ExitCode {
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match words.first() {
        Some(&"analyze") => return analyze::run_tsdb_analyze_command(args[1..].to_vec()),
        Some(&"import") => return import::run_import_command(args[1..].to_vec()),
        Some(&"backup") => return backup::run_backup(args[1..].to_vec()),
        Some(&"restore") => return backup::run_restore(args[1..].to_vec()),
        Some(&"check-bucket") => return check_bucket::run_check_bucket_command(args[1..].to_vec()),
        Some(&"cold") => return cold::run_cold_command(args[1..].to_vec()),
        _ => {}
    }

    if words.iter().any(|word| matches!(*word, "--help" | "-h")) || words == ["help"] {
        print!(
            "{}",
            if words[0] == "salvage" {
                SALVAGE_USAGE
            } else {
                USAGE
            }
        );
        return ExitCode::SUCCESS;
    }

    let usage_error = |message: &str| {
        eprint!("isobar: {message}\n\n{USAGE}");
        ExitCode::from(2)
    };
    let dir = match words[..] {
        ["salvage", dir] if dir.starts_with('-') => {
            return usage_error(&format!("tsdb salvage has no flag {dir}"));
        }
        ["salvage", dir] => dir,
        ["salvage"] => return usage_error("tsdb salvage requires the data directory"),
        ["salvage", ..] => return usage_error("tsdb salvage takes one directory"),
        [] => return usage_error("tsdb requires a command"),
        [command, ..] => return usage_error(&format!("unknown command tsdb {command}")),
    };

    if !Path::new(dir).join("NODE").is_file() {
        eprintln!(
            "isobar: {dir} is not a data directory: it has no NODE file (see --storage.tsdb.path)"
        );
        return ExitCode::FAILURE;
    }

    crate::logging::init_logging("warn", "logfmt");
    let config = ReplicationConfig {
        data_dir: dir.into(),
        ..ReplicationConfig::default()
    };
    match Replication::salvage_corrupt_wal(&config) {
        Ok(lines) if lines.is_empty() => {
            println!("no corruption found");
            ExitCode::SUCCESS
        }
        Ok(lines) => {
            for line in lines {
                println!("{}: {}", line.group, line.text);
            }
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("isobar: salvaging {dir}: {error}");
            ExitCode::FAILURE
        }
    }
}
