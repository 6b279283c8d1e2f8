//! Tests cluster bootstrap while the hello request with which one node discovers its peers is slow,
//! as with slow DNS.

use std::net::{Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::node::Node;

/// Accepts connections on `listener` and relays each one to `target` after `delay`.
fn relay_with_delay(listener: &TcpListener, target: &str, delay: Duration) -> Result<()> {
    for client in listener.incoming() {
        #[allow(clippy::disallowed_methods, reason = "the delay is the fault")]
        std::thread::sleep(delay);
        let client = client?;
        let server = TcpStream::connect(target)?;
        for (mut from, mut to) in [(client.try_clone()?, server.try_clone()?), (server, client)] {
            std::thread::spawn(move || {
                std::io::copy(&mut from, &mut to).and(to.shutdown(Shutdown::Write))
            });
        }
    }
    Ok(())
}

#[test]
fn a_node_that_has_agreed_to_bootstrap_does_not_also_join() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut nodes: Vec<Node> = Vec::new();
    // Start several pairs of nodes, because the race between bootstrapping and joining depends on
    // the timing of their hello requests.
    for delay in [400, 500, 600, 700] {
        // The relays listen on 127.0.0.2, which sorts after the nodes' own addresses. A node
        // therefore processes the relay's delayed handshake response last, and that response
        // decides whether it bootstraps or joins a cluster.
        let relays = [
            TcpListener::bind("127.0.0.2:0")?,
            TcpListener::bind("127.0.0.2:0")?,
        ];
        let joins = [relays[1].local_addr()?, relays[0].local_addr()?];
        for ((listener, join), relay_delay_ms) in relays.into_iter().zip(joins).zip([delay, 800]) {
            let flags = [
                "--config.file=/dev/null",
                "--cluster.shards=2",
                "--cluster.bootstrap-expect=2",
                &format!("--cluster.join={join}"),
            ];
            let (node, address) = Node::builder(&dir.path().join(nodes.len().to_string()))
                .flags(&flags.map(String::from))
                .spawn_member()?;
            std::thread::spawn(move || {
                relay_with_delay(&listener, &address, Duration::from_millis(relay_delay_ms))
            });
            nodes.push(node);
        }
    }

    nodes.iter_mut().try_for_each(Node::wait_until_ready)?;
    for node in &mut nodes {
        ensure!(
            !node
                .read_log()
                .iter()
                .any(|line| line.contains("a node is joining")),
            "{:#?}",
            node.read_log()
        );
    }
    Ok(())
}
