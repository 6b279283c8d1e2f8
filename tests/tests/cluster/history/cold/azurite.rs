//! Azurite as an Azure Blob Storage server on loopback.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use testkit::http::Client;
use tests::cluster::CLUSTER_TIMEOUT;
use tests::peer::ChildGuard;

/// "secret" in base64.
const KEY: &str = "c2VjcmV0";
/// An account SAS to create and list containers. `sig` is the HMAC-SHA256, with [`KEY`], of
/// `isobar\nrlc\nb\nc\n\n2100-01-01T00:00:00Z\n\n\n2019-12-12\n`.
const SAS: &str = "sv=2019-12-12&ss=b&srt=c&sp=rlc&se=2100-01-01T00%3A00%3A00Z&sig=ZTRpTSxBCV%2FomSYPJGMuApx0yPLP9DAOKhcnlcIPRg8%3D";

pub(super) struct Azurite {
    _process: ChildGuard,
    address: String,
}

impl Azurite {
    /// Starts the server, with the container `metrics` in the account `isobar`.
    pub(super) fn start(binary: &str, dir: &Path) -> Result<Self> {
        let mut child = Command::new(binary)
            .args(["--blobHost", "127.0.0.1", "--blobPort", "0", "--silent"])
            .args(["--inMemoryPersistence", "--disableTelemetry"])
            .env("AZURITE_ACCOUNTS", format!("isobar:{KEY}"))
            .current_dir(dir)
            .stdout(Stdio::piped())
            .spawn()?;
        let output = BufReader::new(child.stdout.take().context("standard output is piped")?);
        let process = ChildGuard(child);

        let (sender, addresses) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                if let Some((_, address)) = line.split_once("listens on http://") {
                    // The test may have ended and dropped the receiver.
                    let _ = sender.send(address.to_owned());
                }
            }
        });
        let address = addresses.recv_timeout(CLUSTER_TIMEOUT);
        let server = Self {
            _process: process,
            address: address.context("Azurite did not start")?,
        };
        server.send_to_container("PUT", "")?;
        Ok(server)
    }

    pub(super) fn objstore_config(&self) -> Value {
        let connection = format!(
            "DefaultEndpointsProtocol=http;AccountName=isobar;AccountKey={KEY};BlobEndpoint=http://{}/isobar;",
            self.address
        );
        json!({"type": "AZURE", "config": {"container": "metrics", "storage_connection_string": connection}})
    }

    /// Returns the number of day files of cold storage.
    pub(super) fn count_day_objects(&self) -> Result<usize> {
        let listing = self.send_to_container("GET", "comp=list&prefix=cold/&")?;
        Ok(listing.matches(".0</Name>").count())
    }

    fn send_to_container(&self, method: &str, query: &str) -> Result<String> {
        let path = format!("/isobar/metrics?restype=container&{query}{SAS}");
        let (status, body) =
            Client::new(&self.address).fetch_status_and_body(method, &path, &[], &[])?;
        let body = String::from_utf8(body)?;
        ensure!(status < 300, "{status} {body}");
        Ok(body)
    }
}
