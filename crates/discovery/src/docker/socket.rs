//! HTTP requests to a Docker daemon that listens on a Unix socket.

use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Empty, Limited};
use http_client::api::{ApiError, parse_json_response};
use http_client::format_error_chain;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::UnixStream;

use crate::groups::MAX_BYTES;

/// The timeout of a request to the Docker daemon.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a GET request for `path` to the Unix socket `file` and parses the JSON response.
pub(super) async fn fetch_json_over_unix_socket<T: DeserializeOwned>(
    file: &str,
    path: &str,
) -> Result<T, ApiError> {
    let failed = |reason: String| ApiError::Failed {
        url: format!("unix://{file}{path}"),
        reason,
    };
    let fetch = async {
        let stream = UnixStream::connect(file)
            .await
            .map_err(|error| failed(error.to_string()))?;
        let (mut sender, connection) = http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| failed(format_error_chain(&error)))?;
        let request = Request::get(path)
            .header("host", "docker")
            .body(Empty::<Bytes>::new());
        let request = request.map_err(|error| failed(error.to_string()))?;

        let exchange = async {
            let response = sender
                .send_request(request)
                .await
                .map_err(|error| failed(format_error_chain(&error)))?;
            let (head, body) = response.into_parts();
            let limit = usize::try_from(MAX_BYTES).unwrap_or(usize::MAX);
            let body = Limited::new(body, limit)
                .collect()
                .await
                .map_err(|error| failed(error.to_string()))?;
            if !head.status.is_success() {
                return Err(ApiError::Status {
                    url: format!("unix://{file}{path}"),
                    status: head.status,
                    retry_after: None,
                    text: String::new(),
                    body: Vec::new(),
                });
            }
            parse_json_response(path, &body.to_bytes())
        };

        tokio::pin!(exchange);
        // The connection must be polled for the exchange to progress. It is dropped when the
        // exchange ends.
        tokio::select! {
            outcome = &mut exchange => outcome,
            connection_result = connection => match connection_result {
                Ok(()) => exchange.await,
                Err(error) => Err(failed(format_error_chain(&error))),
            },
        }
    };

    tokio::time::timeout(TIMEOUT, fetch)
        .await
        .unwrap_or_else(|_| Err(failed(format!("no response within {TIMEOUT:?}"))))
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn docker_api_requests_work_over_a_unix_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("docker.sock");
        let listener = UnixListener::bind(&path).unwrap();

        tokio::spawn(async move {
            for (status, body) in [("200 OK", "[1]"), ("500 Internal Server Error", "{}")] {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut request = [0; 1024];
                let len = stream.read(&mut request).await.unwrap();
                assert!(request[..len].starts_with(b"GET /networks HTTP/1.1\r\n"));
                let reply = format!(
                    "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
                    body.len()
                );
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        });

        let file = path.to_str().unwrap();
        assert_eq!(
            fetch_json_over_unix_socket::<Vec<u8>>(file, "/networks")
                .await
                .unwrap(),
            [1]
        );
        let error = fetch_json_over_unix_socket::<Vec<u8>>(file, "/networks")
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("docker.sock/networks") && error.contains("500"),
            "{error}"
        );
        let missing =
            fetch_json_over_unix_socket::<Vec<u8>>("/nonexistent/docker.sock", "/networks")
                .await
                .unwrap_err();
        assert!(missing.to_string().contains("No such file"), "{missing}");
    }
}
