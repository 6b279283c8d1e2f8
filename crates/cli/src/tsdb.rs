//! `isobar tsdb salvage DIR`: makes a stopped node's data folder usable again after damage. Exit codes: 0 done, or
//! nothing was damaged, 1 failed, 2 wrong usage.

use std::path::Path;
use std::process::ExitCode;

use replication::{Replication, ReplicationConfig};

const USAGE: &str = "\
Usage: isobar tsdb salvage DIR

Makes the data folder DIR of a stopped node usable again after damage: reads everything in it, moves what is damaged
aside, and lists what was given up. Changes nothing where nothing is damaged.
";

/// Runs `isobar tsdb` with the arguments after it.
#[allow(clippy::print_stdout, clippy::print_stderr, reason = "this is the command line")]
pub fn run(args: &[String]) -> ExitCode {
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    if words.iter().any(|word| matches!(*word, "--help" | "-h")) || words == ["help"] {
        print!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    let wrong = |what: &str| {
        eprint!("isobar: {what}\n\n{USAGE}");
        ExitCode::from(2)
    };
    let dir = match words[..] {
        ["salvage", dir] if dir.starts_with('-') => return wrong(&format!("tsdb salvage has no flag {dir}")),
        ["salvage", dir] => dir,
        ["salvage"] => return wrong("tsdb salvage needs the folder"),
        ["salvage", ..] => return wrong("tsdb salvage takes one folder"),
        [] => return wrong("tsdb needs a command"),
        [command, ..] => return wrong(&format!("there is no command tsdb {command}")),
    };
    if !Path::new(dir).join("NODE").is_file() {
        eprintln!("isobar: {dir} is no data folder of a node: it has no file NODE (see --storage.tsdb.path)");
        return ExitCode::FAILURE;
    }
    crate::logging::init("warn", "logfmt");
    let config = ReplicationConfig { data_dir: dir.into(), ..ReplicationConfig::default() };
    match Replication::salvage(&config) {
        Ok(lines) if lines.is_empty() => {
            println!("nothing is damaged");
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
