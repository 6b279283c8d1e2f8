//! Certificates and users of a secured cluster, and a gateway through which plain HTTP clients
//! reach it.

use std::io::{BufRead, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;
use tempfile::TempDir;

use crate::cluster::CLUSTER_TIMEOUT;

/// The basic auth password of every test user.
pub const PASSWORD: &str = "test";

/// The header in which a trusted proxy on the loopback interface names its user.
pub const PROXY_USER_HEADER: &str = "X-Forwarded-Email";
/// The only user of the trusted proxy. It has the role `silence` for the tenant `shop`.
pub const PROXY_USER: &str = "oncall@example.com";

/// A user of the HTTP API.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// A user who may access every tenant, and uses the default tenant.
    Operator,
    /// A user who is restricted to the tenant `shop`.
    Shop,
    /// A user who is restricted to the tenant `trial`.
    Trial,
}

impl User {
    /// The value of the user's `Authorization` header.
    pub fn authorization_header(self) -> &'static str {
        match self {
            Self::Operator => "Basic b3BlcmF0b3I6dGVzdA==",
            Self::Shop => "Basic c2hvcDp0ZXN0",
            Self::Trial => "Basic dHJpYWw6dGVzdA==",
        }
    }
}

/// The files that secure the HTTP port and the peer port of the cluster `eu`.
#[derive(Debug)]
pub struct Security {
    directory: TempDir,
    client: Arc<ClientConfig>,
}

impl Security {
    /// Creates a CA, one certificate for all nodes, the cluster secret and the web configuration.
    pub fn new() -> Result<Self> {
        let mut authority = CertificateParams::new(Vec::new())?;
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority
            .distinguished_name
            .push(DnType::CommonName, "test CA");
        let authority_key = KeyPair::generate()?;
        let root = authority.self_signed(&authority_key)?;

        let key = KeyPair::generate()?;
        let certificate = CertificateParams::new(["eu", "127.0.0.1"].map(str::to_owned))?
            .signed_by(&key, &Issuer::new(authority, authority_key))?;

        let hash = bcrypt::hash(PASSWORD, 4)?;
        let proxy = json!({
            "addresses": ["127.0.0.1"],
            "user_header": PROXY_USER_HEADER,
            "mappings": [{"match": {"user": PROXY_USER}, "roles": ["silence"], "tenants": ["shop"]}],
        });
        let web = json!({
            "tls_server_config": {"cert_file": "node.pem", "key_file": "node.key"},
            "basic_auth_users": {"operator": hash, "shop": hash, "trial": hash},
            "isobar": {"user_tenants": {"operator": "all", "shop": ["shop"], "trial": ["trial"]}, "trusted_proxy": proxy},
        });
        let directory = tempfile::tempdir()?;
        for (name, content) in [
            ("ca.pem", root.pem()),
            ("node.pem", certificate.pem()),
            ("node.key", key.serialize_pem()),
            ("secret", "the secret of a test cluster".to_owned()),
            ("web.yml", web.to_string()),
        ] {
            std::fs::write(directory.path().join(name), content)?;
        }

        let mut roots = RootCertStore::empty();
        roots.add(root.der().clone())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let client = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self {
            directory,
            client: Arc::new(client),
        })
    }

    /// Returns the path of the CA certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.directory.path().join("ca.pem")
    }

    /// Returns the command-line flags that make a node use the generated certificates, cluster
    /// secret and users.
    pub fn node_flags(&self) -> Vec<String> {
        let files = [
            ("web.config.file", "web.yml"),
            ("cluster.secret-file", "secret"),
            ("cluster.tls.ca-file", "ca.pem"),
            ("cluster.tls.cert-file", "node.pem"),
            ("cluster.tls.key-file", "node.key"),
        ];
        files
            .map(|(flag, name)| format!("--{flag}={}", self.directory.path().join(name).display()))
            .into()
    }

    /// Returns a loopback address that forwards HTTP requests to `upstream` over TLS. Requests
    /// without credentials get those of [`User::Operator`].
    pub fn start_gateway(&self, upstream: &str) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let upstream = upstream.to_owned();
        let config = Arc::clone(&self.client);

        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let upstream = upstream.clone();
                let config = Arc::clone(&config);
                // If forwarding fails, the client only sees a closed connection.
                std::thread::spawn(move || {
                    forward_http_requests_over_tls(client, &upstream, config)
                });
            }
        });
        Ok(address)
    }
}

fn forward_http_requests_over_tls(
    client: TcpStream,
    upstream: &str,
    config: Arc<ClientConfig>,
) -> Result<()> {
    let socket = TcpStream::connect(upstream)?;
    socket.set_nodelay(true)?;
    socket.set_read_timeout(Some(CLUSTER_TIMEOUT))?;
    client.set_nodelay(true)?;

    let connection = ClientConnection::new(config, ServerName::try_from("127.0.0.1")?)?;
    let mut server = BufReader::new(StreamOwned::new(connection, socket));
    let mut client = BufReader::new(client);
    loop {
        let mut request = Message::read(&mut client)?;
        if request.header_value("authorization").is_none() {
            request.head += &format!(
                "Authorization: {}\r\n",
                User::Operator.authorization_header()
            );
        }
        server.get_mut().write_all(&request.encode())?;
        server.get_mut().flush()?;

        client
            .get_mut()
            .write_all(&Message::read(&mut server)?.encode())?;
    }
}

/// An HTTP/1.1 request or response.
#[derive(Default)]
struct Message {
    /// The HTTP start line and headers, without the empty line that ends them.
    head: String,
    /// The raw HTTP body, including the framing of a chunked transfer encoding.
    body: Vec<u8>,
}

impl Message {
    fn read(stream: &mut impl BufRead) -> Result<Self> {
        let mut message = Self::default();
        loop {
            match read_line(stream)?.as_str() {
                "\r\n" => break,
                line => message.head += line,
            }
        }

        if message.header_value("transfer-encoding") != Some("chunked") {
            let length = message
                .header_value("content-length")
                .map_or(Ok(0), str::parse)?;
            message.read_body(stream, length)?;
            return Ok(message);
        }

        loop {
            let line = read_line(stream)?;
            let length = usize::from_str_radix(line.trim(), 16).context("invalid chunk size")?;
            message.body.extend_from_slice(line.as_bytes());
            message.read_body(stream, length + "\r\n".len())?;
            if length == 0 {
                return Ok(message);
            }
        }
    }

    fn read_body(&mut self, stream: &mut impl BufRead, length: usize) -> Result<()> {
        let mut bytes = vec![0; length];
        stream.read_exact(&mut bytes)?;
        self.body.append(&mut bytes);
        Ok(())
    }

    fn header_value(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    fn encode(&self) -> Vec<u8> {
        [self.head.as_bytes(), b"\r\n", &self.body].concat()
    }
}

fn read_line(stream: &mut impl BufRead) -> Result<String> {
    let mut line = String::new();
    ensure!(
        stream.read_line(&mut line)? > 0,
        "the connection was closed"
    );
    Ok(line)
}
