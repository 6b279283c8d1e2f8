//! TLS for protocols other than HTTP, with the same settings and certificate verification.

use std::io;
use std::sync::Arc;

use rustls::AlertDescription;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;

use crate::config::TlsConfig;
use crate::error::ClientError;
use crate::tls::{TlsFiles, build_rustls_config};

const SUPPORTED_TLS_HINT: &str = "Isobar supports TLS 1.2 and 1.3 with ECDHE and AES-GCM or ChaCha20, but not TLS 1.0 and 1.1, CBC \
                         cipher suites or RSA key exchange";

/// Starts TLS on connections to one server.
pub struct TlsClient {
    connector: TlsConnector,
    name: ServerName<'static>,
}

impl TlsClient {
    /// Creates a TLS client that verifies the server's certificate against `host`, or against the
    /// `server_name` of `config` if it is set. Reads the TLS files, so it blocks.
    pub fn new(config: &TlsConfig, host: &str) -> Result<Self, ClientError> {
        let name = if config.server_name.is_empty() {
            host
        } else {
            &config.server_name
        };
        let name = ServerName::try_from(name.to_owned())
            .map_err(|_| ClientError::Tls(format!("{name:?} is not a valid server name")))?;
        let connector = Arc::new(build_rustls_config(config, &TlsFiles::read(config)?)?).into();
        Ok(Self { connector, name })
    }

    /// Performs the TLS handshake on `stream`. If a failure suggests that there is no common TLS
    /// version or cipher suite, the error lists the supported ones.
    pub async fn connect<S: AsyncRead + AsyncWrite + Unpin + Send>(
        &self,
        stream: S,
    ) -> Result<impl AsyncRead + AsyncWrite + Unpin + Send + use<S>, String> {
        self.connector
            .connect(self.name.clone(), stream)
            .await
            .map_err(|error| match is_tls_negotiation_failure(&error) {
                true => format!("{error} ({SUPPORTED_TLS_HINT})"),
                false => error.to_string(),
            })
    }
}

fn is_tls_negotiation_failure(error: &io::Error) -> bool {
    use AlertDescription::{HandshakeFailure, InsufficientSecurity, ProtocolVersion};
    match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(rustls::Error::AlertReceived(
            HandshakeFailure | InsufficientSecurity | ProtocolVersion,
        ))
        | Some(rustls::Error::PeerIncompatible(_)) => true,
        // Some servers reject a TLS handshake by closing the connection without sending a TLS
        // alert.
        _ => matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ),
    }
}
