//! The responses of mock servers, ordinary and faulty.

use std::time::Duration;

use bytes::Bytes;
use http::{Response, StatusCode};
use http_body::Frame;
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};

/// What the handler of a mock server returns.
pub type TestResponse = Response<BoxBody<Bytes, !>>;

/// Returns a response with the given status, headers and body.
pub fn http_response(
    status: u16,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> TestResponse {
    let mut builder = Response::builder().status(status);
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    builder
        .body(Full::new(body.into()).boxed())
        .expect("a valid response")
}

/// Returns a response with the given content type and body.
pub fn http_200_response(content_type: &str, body: impl Into<Bytes>) -> TestResponse {
    http_response(200, &[("content-type", content_type)], body)
}

/// Returns a response with the content type of Prometheus's text format.
pub fn prometheus_text_format_response(body: impl Into<Bytes>) -> TestResponse {
    http_200_response("text/plain; version=0.0.4", body)
}

/// Returns a 302 redirect to `location`.
pub fn redirect_response(location: &str) -> TestResponse {
    let mut response = prometheus_text_format_response("");
    *response.status_mut() = StatusCode::FOUND;
    response
        .headers_mut()
        .insert("location", location.parse().expect("a valid response"));
    response
}

/// Returns a response with an endless body that repeats `piece`, a thousand times per frame.
pub fn response_with_endless_body(piece: &[u8]) -> TestResponse {
    let piece = Bytes::from(piece.repeat(1_000));
    let frames = futures::stream::repeat_with(move || Ok(Frame::data(piece.clone())));
    let mut response =
        prometheus_text_format_response("").map(|_| BoxBody::new(StreamBody::new(frames)));
    response.headers_mut().remove("content-length");
    response
}

/// Returns a response whose body never arrives.
pub fn response_whose_body_never_arrives() -> TestResponse {
    let frames = futures::stream::pending::<Result<Frame<Bytes>, !>>();
    prometheus_text_format_response("").map(|_| BoxBody::new(StreamBody::new(frames)))
}

/// Returns a response with `body` compressed by gzip.
pub fn response_with_gzipped_body(body: &[u8]) -> TestResponse {
    use std::io::Write as _;
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(body).expect("a valid response");
    let mut response = prometheus_text_format_response(encoder.finish().expect("a valid response"));
    response.headers_mut().insert(
        "content-encoding",
        "gzip".parse().expect("a valid response"),
    );
    response
}

/// Returns a response whose body is sent piece by piece until the client disconnects. `pieces` runs
/// on its own thread, and may block.
pub fn streamed_response(
    content_type: &str,
    mut pieces: impl Iterator<Item = String> + Send + 'static,
) -> TestResponse {
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    std::thread::spawn(move || {
        pieces.try_for_each(|piece| sender.blocking_send(Ok(Frame::data(piece.into()))).ok())
    });
    let frames = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
    http_200_response(content_type, "").map(|_| BoxBody::new(StreamBody::new(frames)))
}

/// Returns a 200 response that announces a body, but closes the connection before it.
pub fn response_cut_before_body() -> TestResponse {
    // hyper flushes the head only while it waits for the body.
    let frames = futures::stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        None
    });
    http_response(200, &[("content-length", "2")], "")
        .map(|_| BoxBody::new(StreamBody::new(frames)))
}
