//! Sends the requests of the `object_store` library through a [`Transport`], with credentials.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use http_client::OutboundResponse;
use http_client::retry::Cause;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use super::authorizer::Authorizer;
use crate::StoreError;
use crate::transport::{Request, Transport, interpret_response};

#[derive(Clone)]
pub(super) struct Connector {
    pub(super) transport: Arc<Transport>,
    pub(super) authorizer: Arc<Authorizer>,
}

impl Connector {
    /// Sends a request with retries. Returns a response that is a success or a final rejection.
    pub(super) async fn send(
        &self,
        request: &http::Request<Bytes>,
    ) -> Result<OutboundResponse, StoreError> {
        let tokens = &self.authorizer.tokens;
        let attempt = |earlier| tokens.renew_if_rejected(move || self.send_once(request, earlier));
        self.transport.retrier.run(attempt).await
    }

    async fn send_once(
        &self,
        request: &http::Request<Bytes>,
        earlier_attempts: u32,
    ) -> Result<OutboundResponse, StoreError> {
        let mut authorized = request.clone().map(Into::into);
        self.authorizer.authorize(&mut authorized).await?;
        let signed = Request {
            method: request.method(),
            url: authorized.uri().to_string(),
            headers: authorized.headers(),
            body: request.body(),
        };
        let response = self.transport.send_once(signed, earlier_attempts).await?;
        match interpret_response(&response) {
            // The library takes any 404 for a missing object. It describes other rejections itself.
            Err(error) if error.cause != Cause::Permanent || response.status == 404 => Err(error),
            Err(error) if error.rejection.is_some() => Err(error),
            _ => Ok(response),
        }
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Connector")
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Connector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (parts, body) = request.into_parts();
        let request = http::Request::from_parts(parts, body.collect().await?.to_bytes());
        let failed = |error: StoreError| HttpError::new(HttpErrorKind::Unknown, error);
        let received = (self.send(&request).await).map_err(failed)?;

        let mut response = HttpResponse::new(received.body.into());
        let status = received.status.try_into();
        *response.status_mut() = status.map_err(|_| failed("invalid status".into()))?;
        *response.headers_mut() = received.headers;
        Ok(response)
    }
}
