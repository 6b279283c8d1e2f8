//! Runs the commands of the cluster tutorial, and checks what its text says about their output.

use anyhow::Result;
use testkit::node::free_loopback_address;

use super::terminal::Terminal;

const TUTORIAL: &str = include_str!("../../../docs/get-started/cluster-tutorial.md");

#[test]
fn the_cluster_tutorial_keeps_samples_and_a_silence_through_a_failure() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut text = TUTORIAL.replace(" --watch", "");
    text = text.replace("localhost:9091", "127.0.0.1:9091");
    for port in ["9091", "9092", "9096", "9097"] {
        text = text.replace(&format!("127.0.0.1:{port}"), &free_loopback_address()?);
    }
    let missing = free_loopback_address()?;
    text = text.replace("localhost:9999", &missing);
    let (address, peer_address) = (free_loopback_address()?, free_loopback_address()?);
    let terminal = &mut Terminal::start(&text, dir.path(), &address, &peer_address)?;

    terminal.run_next_block("mkdir")?;
    terminal.run_next_block("data-a")?;
    let query_results = [r#"job="isobar"} => 1"#, r#"job="missing"} => 0"#, "kind="];
    terminal.repeat_next_block("query instant", &query_results)?;
    terminal.run_next_block("rules.yml")?;
    terminal.repeat_next_block("alert query", &[&format!("{missing} is down")])?;
    let silence = terminal.run_next_block("silence add")?;
    assert!(!silence.trim().is_empty());

    terminal.run_next_block("data-b")?;
    let is_replicated = ["(healthy): 3 nodes", " 0 under-replicated", "c:follower"];
    terminal.repeat_next_block("cluster status", &is_replicated)?;
    terminal.run_next_block("kill -9")?;
    let first_series = format!(r#"{{instance="{address}", job="isobar"}}"#);
    let cluster = "1 unreachable; 8 shards, 0 without leader";
    terminal.repeat_next_block("count_over_time", &[&first_series, silence.trim(), cluster])?;

    terminal.run_next_block("rm -r")?;
    assert!(terminal.has_run_all_blocks());
    Ok(())
}
