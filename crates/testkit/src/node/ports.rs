//! Ports for processes whose address must be known before they start. A file lock keeps the ports
//! of concurrent test processes apart.

use std::fs::File;
use std::net::TcpListener;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, anyhow, bail};

/// A block of ports that this test process reserves until it exits. They lie outside the range that
/// the system assigns to other sockets.
struct PortBlock {
    first: u32,
    next: AtomicU32,
    _lock: File,
}

impl PortBlock {
    const COUNT: u32 = 200;

    fn reserve_ports() -> Result<Self> {
        for block in 0..60 {
            let path = std::env::temp_dir().join(format!("isobar-tests-ports-{block}"));
            // Open an existing lock file read-only: one left by another user's run can be locked,
            // but not written.
            let lock = File::open(&path).or_else(|_| File::create(&path))?;
            if lock.try_lock().is_ok() {
                return Ok(Self {
                    first: 20_000 + block * Self::COUNT,
                    next: AtomicU32::new(0),
                    _lock: lock,
                });
            }
        }
        bail!("sixty test processes are already running")
    }
}

/// Returns a free loopback address for a process that is started later.
///
/// # Errors
/// No port is free.
pub fn free_loopback_address() -> Result<String> {
    static PORTS: LazyLock<Result<PortBlock>> = LazyLock::new(PortBlock::reserve_ports);
    let ports = PORTS.as_ref().map_err(|e| anyhow!("{e:#}"))?;
    for _ in 0..PortBlock::COUNT {
        let port = ports.first + ports.next.fetch_add(1, Ordering::Relaxed) % PortBlock::COUNT;
        let address = format!("127.0.0.1:{port}");
        if TcpListener::bind(&address).is_ok() {
            return Ok(address);
        }
    }
    bail!("none of the ports from {} is free", ports.first)
}
