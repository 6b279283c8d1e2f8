//! SeaweedFS as an S3 server on loopback, and a relay in front of it that stops at a chosen
//! request.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use testkit::http::Client;
use testkit::node::free_loopback_address;

pub(crate) struct S3Server {
    process: Child,
    filer: String,
    address: String,
    relay: String,
    /// The number of requests that the relay will still forward. It is negative once a request has
    /// been held back.
    pub(crate) requests_left: Arc<AtomicI64>,
}

impl S3Server {
    /// Starts the SeaweedFS server and the relay in front of it, without waiting until the server
    /// is ready.
    pub(crate) fn spawn_with_relay(weed: &str, dir: &Path) -> Result<Self> {
        std::fs::create_dir(dir)?;
        let user = json!({"name": "test", "credentials": [{"accessKey": "key", "secretKey": "secret"}], "actions": ["Admin"]});
        std::fs::write(
            dir.join("users.json"),
            json!({"identities": [user]}).to_string(),
        )?;

        let mut command = Command::new(weed);
        command.current_dir(dir).args([
            "-logtostderr",
            "server",
            "-dir=.",
            "-ip=127.0.0.1",
            "-master.peers=none",
            "-volume.max=100",
        ]);
        command.args([
            "-s3",
            "-s3.config=users.json",
            "-s3.port.iceberg=0",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        ]);

        let mut listen = |component: &str| -> Result<String> {
            let addresses = [free_loopback_address()?, free_loopback_address()?];
            for (flag, address) in ["port", "port.grpc"].iter().zip(&addresses) {
                command.arg(format!(
                    "-{component}.{flag}={}",
                    address.rsplit_once(':').context("a port")?.1
                ));
            }
            Ok(addresses[0].clone())
        };
        let (_, _, filer, address) = (
            listen("master")?,
            listen("volume")?,
            listen("filer")?,
            listen("s3")?,
        );

        let listener = TcpListener::bind("127.0.0.1:0")?;
        let requests_left = Arc::new(AtomicI64::new(i64::MAX));
        let relay = listener.local_addr()?.to_string();
        let upstream = address.clone();
        let left = Arc::clone(&requests_left);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let upstream = upstream.clone();
                let left = Arc::clone(&left);
                std::thread::spawn(move || {
                    relay_connection(&client, &TcpStream::connect(upstream)?, &left)
                });
            }
        });

        let process = command
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(dir.join("log"))?)
            .spawn()?;
        Ok(Self {
            process,
            filer,
            address,
            relay,
            requests_left,
        })
    }

    /// Creates the bucket `backups`; fails until the server can store objects.
    pub(crate) fn create_bucket(&self) -> Result<()> {
        let (status, body) = Client::new(&self.filer).fetch_status_and_body(
            "PUT",
            "/buckets/backups/probe",
            &[],
            &[0; 1 << 16],
        )?;
        ensure!(status < 300, "{status} {}", String::from_utf8_lossy(&body));
        ensure!(
            Client::new(&self.address)
                .fetch_status_and_body("GET", "/backups", &[], &[])?
                .0
                == 403,
            "the server checks signatures"
        );
        Ok(())
    }

    /// Returns the size of each object of cold storage by its path, without using the relay.
    pub(crate) fn object_sizes(&self) -> Result<BTreeMap<String, u64>> {
        const DIRECTORY_MODE: u64 = 1 << 31;
        let (mut sizes, mut pending) = (BTreeMap::new(), vec!["/buckets/backups/cold".to_owned()]);
        while let Some(dir) = pending.pop() {
            let (_, body) = Client::new(&self.filer).fetch_status_and_body(
                "GET",
                &format!("{dir}/"),
                &[("Accept", "application/json")],
                &[],
            )?;
            let listing: serde_json::Value = serde_json::from_slice(&body)?;
            for entry in listing["Entries"].as_array().into_iter().flatten() {
                let path = entry["FullPath"].as_str().context("a path")?.to_owned();
                if entry["Mode"].as_u64().context("a mode")? & DIRECTORY_MODE == 0 {
                    sizes.insert(path, entry["FileSize"].as_u64().context("a size")?);
                } else {
                    pending.push(path);
                }
            }
        }
        Ok(sizes)
    }

    /// Returns an object store configuration in Thanos format that points at the relay.
    pub(crate) fn objstore_config(&self, secret: &str) -> String {
        let config = json!({"bucket": "backups", "endpoint": self.relay, "insecure": true, "access_key": "key", "secret_key": secret});
        json!({"type": "S3", "config": config}).to_string()
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn relay_connection(
    mut client: &TcpStream,
    mut server: &TcpStream,
    requests_left: &AtomicI64,
) -> std::io::Result<()> {
    client
        .set_nodelay(true)
        .and_then(|()| server.set_nodelay(true))?;
    std::thread::scope(|scope| {
        scope.spawn(move || std::io::copy(&mut server, &mut client));
        let mut buffer = vec![0; 1 << 16];
        let mut is_held = false;
        while let Ok(len @ 1..) = client.read(&mut buffer) {
            let is_request = ["GET /", "PUT /", "DELETE /"]
                .iter()
                .any(|line| buffer.starts_with(line.as_bytes()));
            is_held |= is_request && requests_left.fetch_sub(1, Ordering::SeqCst) <= 0;
            if !is_held && server.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        server.shutdown(Shutdown::Both)
    })
}
