//! Opens connections directly or through a proxy. An HTTP proxy gets requests with absolute URLs
//! for plain HTTP targets, and CONNECT for TLS targets. A SOCKS 5 proxy tunnels both.
//!
//! The connectors of `hyper-util` are not used, because they hide the status of a rejected CONNECT,
//! and offer a SOCKS proxy only one method of authentication.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{HeaderName, PROXY_AUTHORIZATION};
use http::{HeaderMap, HeaderValue, Uri};
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_rustls::{FixedServerNameResolver, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use tower::Service;

use crate::config::{HttpConfig, ProxyConfig};
use crate::error::ClientError;
use crate::firewall::Firewall;
use crate::no_proxy::NoProxyList;
use crate::resolver::Resolver;
use crate::socks;
use crate::url::Url;

pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A connector that adds TLS to the direct or proxied connections of [`Connector`].
pub(crate) type HttpsConnector = hyper_rustls::HttpsConnector<Connector>;

/// The maximum size of a proxy's response to CONNECT, in bytes.
const MAX_CONNECT_RESPONSE_BYTES: usize = 16 << 10;

/// The TCP connect timeout. It is divided among the addresses of a host name, so that one address
/// that drops packets does not use up a request's time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Idle time before the first TCP keepalive probe, and between probes, as in Go.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// How long data or keepalive probes may stay unacknowledged before the connection is closed. By
/// default the kernel would retransmit for 15 minutes.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(90);

/// Builds the connector of a client: TCP, an optional proxy, and TLS.
pub(crate) fn build_https_connector(
    config: &HttpConfig,
    proxy: Option<Proxy>,
    tls: ClientConfig,
    firewall: &Firewall,
) -> Result<HttpsConnector, ClientError> {
    let mut http =
        HttpConnector::new_with_resolver(Resolver::new(config.any_address, firewall.clone()));
    http.enforce_http(false);
    http.set_nodelay(true);
    http.set_connect_timeout(Some(CONNECT_TIMEOUT));
    http.set_keepalive(Some(KEEPALIVE_INTERVAL));
    http.set_keepalive_interval(Some(KEEPALIVE_INTERVAL));
    http.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT));

    let server_name =
        match config.tls.server_name.as_str() {
            "" => None,
            name => Some(ServerName::try_from(name.to_owned()).map_err(|_| {
                ClientError::Tls(format!("server_name {name:?} is not a valid name"))
            })?),
        };

    let connector = Connector {
        http,
        firewall: firewall.clone(),
        proxy,
        tls: Arc::new(tls.clone()),
        server_name: server_name.clone(),
    };

    let builder = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http();
    let builder = match server_name {
        None => builder,
        Some(name) => builder.with_server_name_resolver(FixedServerNameResolver::new(name)),
    };
    Ok(match config.enable_http2 {
        true => builder.enable_all_versions().wrap_connector(connector),
        false => builder.enable_http1().wrap_connector(connector),
    })
}

/// Validated proxy settings, which select the proxy for each request.
#[derive(Clone)]
pub(crate) struct Proxy {
    http: Option<ProxyServer>,
    https: Option<ProxyServer>,
    connect_headers: HeaderMap,
    exempt: NoProxyList,
}

/// A proxy server's protocol, URL and credentials.
#[derive(Clone)]
struct ProxyServer {
    kind: ProxyKind,
    url: Url,
    authorization: Option<HeaderValue>,
}

#[derive(Clone, Copy, PartialEq)]
enum ProxyKind {
    Http,
    /// An HTTP proxy that is reached over TLS.
    Https,
    Socks,
}

impl ProxyServer {
    fn new(text: &str) -> Result<Self, ClientError> {
        // A proxy may be given as `host:port` without a scheme, as in the `HTTP_PROXY` environment
        // variable.
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let kind = match scheme.to_ascii_lowercase().as_str() {
            "http" => ProxyKind::Http,
            "https" => ProxyKind::Https,
            "socks5" | "socks5h" => ProxyKind::Socks,
            _ => {
                return Err(ClientError::Proxy(
                    "its scheme must be one of http, https, socks5 and socks5h".into(),
                ));
            }
        };

        let parse = |rest: &str| {
            let scheme = if kind == ProxyKind::Https {
                "https"
            } else {
                "http"
            };
            Url::parse(&format!("{scheme}://{rest}")).map_err(ClientError::Proxy)
        };
        let mut url = parse(rest)?;
        if kind == ProxyKind::Socks && url.uri().port().is_none() {
            let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
            url = parse(&format!("{}:1080", &rest[..end]))?;
        }

        let authorization = match url.user_info() {
            None => None,
            Some(user) => Some(crate::common::sensitive_header_value(
                "Proxy-Authorization",
                &format!("Basic {}", STANDARD.encode(user)),
            )?),
        };
        Ok(Self {
            kind,
            url,
            authorization,
        })
    }
}

impl Proxy {
    pub(crate) fn new(config: &ProxyConfig) -> Result<Self, ClientError> {
        let server = |url: &Option<crate::secret::Secret>| {
            url.as_ref()
                .map(|url| ProxyServer::new(url.expose()))
                .transpose()
        };
        let mut connect_headers = HeaderMap::new();
        for (name, values) in &config.connect_headers {
            let header = HeaderName::try_from(name.as_str())
                .map_err(|_| ClientError::Header(name.clone()))?;
            for value in values {
                connect_headers.append(
                    header.clone(),
                    crate::common::sensitive_header_value(name, value.expose())?,
                );
            }
        }

        Ok(Self {
            http: server(&config.http)?,
            https: server(&config.https)?,
            connect_headers,
            // As in Go, loopback hosts bypass the proxy if it comes from the environment or there
            // is a `no_proxy` list, but not if only `proxy_url` is set.
            exempt: NoProxyList::parse(
                &config.no_proxy,
                config.of_environment || !config.no_proxy.is_empty(),
            ),
        })
    }

    /// Adds the `Proxy-Authorization` header to a plain HTTP request that the proxy forwards.
    pub(crate) fn add_authorization(&self, url: &Url, headers: &mut HeaderMap) {
        let server = self
            .proxy_server_for_url(url)
            .filter(|server| !url.is_https() && server.kind != ProxyKind::Socks);
        if let Some(value) = server.and_then(|server| server.authorization.as_ref()) {
            headers.insert(PROXY_AUTHORIZATION, value.clone());
        }
    }

    /// Returns the proxy for `url`, or `None` if it is reached directly.
    fn proxy_server_for_url(&self, url: &Url) -> Option<&ProxyServer> {
        let server = if url.is_https() {
            &self.https
        } else {
            &self.http
        };
        server
            .as_ref()
            .filter(|_| !self.exempt.bypasses_proxy(&url.host(), url.port()))
    }
}

/// Opens connections, directly or through a proxy.
#[derive(Clone)]
pub(crate) struct Connector {
    http: HttpConnector<Resolver>,
    firewall: Firewall,
    proxy: Option<Proxy>,
    /// The TLS settings for proxies that are reached over TLS.
    tls: Arc<ClientConfig>,
    server_name: Option<ServerName<'static>>,
}

impl Service<Uri> for Connector {
    type Response = Stream;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, BoxError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.http.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        // Use the instance that `poll_ready` was called on, and leave a clone in its place.
        let fresh = self.clone();
        let Self {
            mut http,
            firewall,
            proxy,
            tls,
            server_name,
        } = std::mem::replace(self, fresh);
        Box::pin(async move {
            let url = Url::parse(&target.to_string())?;
            if let Some(dial) = crate::in_memory::DIAL.get() {
                return Ok(Stream::new(Box::new(dial(&url.host())?), false));
            }
            let route = proxy
                .as_ref()
                .and_then(|proxy| Some((proxy, proxy.proxy_server_for_url(&url)?)));

            // hyper does not pass IP literals to the resolver, so check them against the firewall
            // here.
            let dialed = route.map_or_else(|| target.clone(), |(_, server)| server.url.uri());
            if let Ok(address) = dialed
                .host()
                .unwrap_or_default()
                .trim_matches(['[', ']'])
                .parse()
            {
                firewall.check_address_is_allowed(address)?;
            }
            let Some((proxy, server)) = route else {
                return Ok(Stream::new(
                    Box::new(http.call(target).await?.into_inner()),
                    false,
                ));
            };

            let failed = |e: &dyn std::error::Error| {
                format!("proxyconnect tcp: {}", crate::common::format_error_chain(e))
            };
            let io = http
                .call(server.url.uri())
                .await
                .map_err(|e| failed(&e))?
                .into_inner();
            let mut io: Box<dyn Socket> = match server.kind {
                ProxyKind::Https => {
                    let name = match server_name {
                        Some(name) => name,
                        None => ServerName::try_from(server.url.host())?,
                    };
                    Box::new(
                        TlsConnector::from(tls)
                            .connect(name, io)
                            .await
                            .map_err(|e| failed(&e))?,
                    )
                }
                ProxyKind::Http | ProxyKind::Socks => Box::new(io),
            };

            if server.kind == ProxyKind::Socks {
                socks::connect_through_socks(&mut io, &url, server.url.user_info()).await?;
                return Ok(Stream::new(io, false));
            }
            if url.is_https() {
                open_http_connect_tunnel(&mut io, &url, server, &proxy.connect_headers).await?;
                return Ok(Stream::new(io, false));
            }
            Ok(Stream::new(io, true))
        })
    }
}

/// Requests a tunnel to `url` from the proxy at the other end of `io`.
async fn open_http_connect_tunnel(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    url: &Url,
    server: &ProxyServer,
    headers: &HeaderMap,
) -> Result<(), BoxError> {
    let host = url.host();
    let bracketed = if host.contains(':') {
        format!("[{host}]")
    } else {
        host
    };
    let target = format!("{bracketed}:{}", url.port());
    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n").into_bytes();
    let authorization = server
        .authorization
        .iter()
        .map(|value| (&PROXY_AUTHORIZATION, value));
    for (name, value) in authorization.chain(headers) {
        request.extend_from_slice(name.as_str().as_bytes());
        request.extend_from_slice(b": ");
        request.extend_from_slice(value.as_bytes());
        request.extend_from_slice(b"\r\n");
    }
    request.extend_from_slice(b"\r\n");
    io.write_all(&request).await?;

    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        // Read the proxy's response byte by byte, because the bytes after its headers belong to the
        // tunnel.
        response.push(io.read_u8().await?);
        if response.len() > MAX_CONNECT_RESPONSE_BYTES {
            return Err("the proxy's response to CONNECT is too long".into());
        }
    }

    let head = String::from_utf8_lossy(&response);
    let status = head.lines().next().unwrap_or("").to_owned();
    match status.split(' ').nth(1) {
        Some(code) if code.starts_with('2') => Ok(()),
        _ => Err(format!(
            "proxy rejected the connection: {}",
            status.chars().take(200).collect::<String>()
        )
        .into()),
    }
}

/// The transport of a connection: TCP, or TLS to a proxy.
trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Records whether a connection has carried a response before.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionReused(Arc<AtomicBool>);

impl ConnectionReused {
    pub(crate) fn mark_connection_as_reused(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    pub(crate) fn has_carried_a_response(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// A connection, with a flag for whether its requests must use absolute URLs because it leads to a
/// proxy.
pub(crate) struct Stream {
    io: TokioIo<Box<dyn Socket>>,
    proxied: bool,
    reused: ConnectionReused,
}

impl Stream {
    fn new(io: Box<dyn Socket>, proxied: bool) -> Self {
        Self {
            io: TokioIo::new(io),
            proxied,
            reused: ConnectionReused::default(),
        }
    }
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
            .proxy(self.proxied)
            .extra(self.reused.clone())
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}
