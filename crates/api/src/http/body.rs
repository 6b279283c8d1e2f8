//! Request and response bodies: reading within size and time limits, streaming in chunks, gzip.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::{HeaderValue, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;

use super::memory_pool::Reservation;
use super::offload::ComputedBody;
use crate::encode::chunked::ChunkedEncoder;
use crate::encode::push_warnings_and_infos;
use crate::error::{ApiError, ErrorKind};
use crate::state::Settings;

/// The target size of the chunks of a streamed response.
const CHUNK_BYTES: usize = 64 << 10;
/// The size in bytes of the largest response that is encoded on the request's own thread. Encoding
/// this much takes less time than decoding a remote write request.
const MAX_INLINE_BYTES: usize = 256 << 10;
/// The number of bytes that are encoded at the start of an HTTP response to estimate its total
/// size.
const ESTIMATE_BYTES: usize = 8 << 10;
/// The number of bytes compressed in one step of about 0.1 ms. A response of at most this size is
/// compressed inline.
const GZIP_STEP_BYTES: usize = 16 << 10;

/// Reads a whole body: at most `limit` bytes within `timeout`.
pub(crate) async fn read_body_limited(
    body: Body,
    limit: usize,
    timeout: Duration,
) -> Result<Bytes, ApiError> {
    read_body(body, limit, timeout, None).await
}

/// Returns the refusal with which a middleware has ended a body, or else describes `error`.
fn body_error(error: axum::Error) -> ApiError {
    let cause = match error.into_inner().downcast::<ApiError>() {
        Ok(refusal) => return *refusal,
        Err(cause) => cause,
    };
    match cause.downcast::<axum::Error>() {
        Ok(nested) => body_error(*nested),
        Err(cause) => ApiError::bad_data(format!("error reading request body: {cause}")),
    }
}

async fn read_body(
    mut body: Body,
    limit: usize,
    timeout: Duration,
    mut reservation: Option<&mut Reservation>,
) -> Result<Bytes, ApiError> {
    if HttpBody::size_hint(&body).lower() > limit as u64 {
        return Err(ApiError::body_too_large(limit));
    }
    let read = async {
        let mut first: Option<Bytes> = None;
        let mut buffer: Vec<u8> = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(body_error)?;
            let Ok(data) = frame.into_data() else {
                continue;
            };
            let received = buffer.len() + first.as_ref().map_or(0, Bytes::len);
            if received + data.len() > limit {
                return Err(ApiError::body_too_large(limit));
            }
            if let Some(reservation) = &mut reservation {
                reservation.grow(data.len() as u64)?;
            }
            match first.take() {
                None if buffer.is_empty() => first = Some(data),
                Some(before) => {
                    buffer.reserve(before.len() + data.len());
                    buffer.extend_from_slice(&before);
                    buffer.extend_from_slice(&data);
                }
                None => buffer.extend_from_slice(&data),
            }
        }
        Ok(first.unwrap_or_else(|| buffer.into()))
    };

    match tokio::time::timeout(timeout, read).await {
        Ok(result) => result,
        Err(_) => Err(ApiError::new(
            ErrorKind::TooSlow,
            format!(
                "request body did not arrive within the limit of {} s",
                timeout.as_secs()
            ),
        )),
    }
}

/// Reads the body of a write request into `reservation`. A slow or aborted body is a retryable error.
pub(crate) async fn read_write_request(
    body: Body,
    settings: &Settings,
    reservation: &mut Reservation,
) -> Result<Bytes, ApiError> {
    let limit = settings.write_limits.max_bytes;
    let read = read_body(body, limit, settings.body_timeout, Some(reservation)).await;
    read.map_err(|error| match error.kind {
        ErrorKind::TooLarge => ApiError::write_too_large(settings.write_limits),
        _ => error.into_retryable(),
    })
}

/// Builds a JSON response from `encoder`. A small one has a known length; a large one is streamed.
pub(crate) fn stream_json_response(
    mut encoder: impl ChunkedEncoder + Send + Unpin + 'static,
) -> Response {
    let mut first = String::with_capacity(1 << 10);
    let total_items = encoder.unencoded_element_count();
    if encoder.encode_next_chunk(&mut first, ESTIMATE_BYTES) {
        return json_response(first);
    }

    let expected = first.len().saturating_mul(total_items)
        / (total_items - encoder.unencoded_element_count()).max(1);
    if expected <= MAX_INLINE_BYTES {
        first.reserve(expected);
        if encoder.encode_next_chunk(&mut first, MAX_INLINE_BYTES) {
            return json_response(first);
        }
    }

    let body = Body::new(ChunkedBody {
        first: Some(first),
        encoder: Some(encoder),
    });
    (
        [(header::CONTENT_TYPE, "application/json")],
        Extension(ComputedBody),
        body,
    )
        .into_response()
}

/// Builds a response from complete JSON text.
pub(crate) fn json_response(text: String) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Builds a `{"status":"success","data":…}` response around the JSON that `data` appends.
pub(crate) fn success_response(data: impl FnOnce(&mut String)) -> Response {
    success_with_warnings(&[], data)
}

/// Builds a `{"status":"success","data":…}` response like [`success_response`], and adds
/// `warnings`.
pub(crate) fn success_with_warnings(
    warnings: &[String],
    data: impl FnOnce(&mut String),
) -> Response {
    let mut out = String::from(r#"{"status":"success","data":"#);
    data(&mut out);
    push_warnings_and_infos(&mut out, warnings, &[]);
    out.push('}');
    json_response(out)
}

struct ChunkedBody<P> {
    first: Option<String>,
    encoder: Option<P>,
}

impl<P: ChunkedEncoder + Unpin> HttpBody for ChunkedBody<P> {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if let Some(first) = self.first.take() {
            return Poll::Ready(Some(Ok(Frame::data(first.into()))));
        }
        let Some(encoder) = &mut self.encoder else {
            return Poll::Ready(None);
        };
        let mut chunk = String::with_capacity(CHUNK_BYTES + CHUNK_BYTES / 8);
        if encoder.encode_next_chunk(&mut chunk, CHUNK_BYTES) {
            self.encoder = None;
        }
        Poll::Ready(Some(Ok(Frame::data(chunk.into()))))
    }
}

/// A response extension that disables gzip, for streams that are flushed chunk by chunk and for
/// bodies that are already compact.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Uncompressed;

/// Compresses `response` with gzip, unless it is small, already encoded or marked [`Uncompressed`].
pub(crate) fn gzip_response(response: Response) -> Response {
    let size = HttpBody::size_hint(response.body());
    let is_small = size.exact().is_some_and(|bytes| bytes < 1_024);
    let is_exempt = response.extensions().get::<Uncompressed>().is_some();
    if is_small || is_exempt || response.headers().contains_key(header::CONTENT_ENCODING) {
        return response;
    }

    let (mut parts, body) = response.into_parts();
    parts.headers.remove(header::CONTENT_LENGTH);
    parts
        .headers
        .insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts
        .headers
        .append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    if size
        .exact()
        .is_none_or(|bytes| bytes > GZIP_STEP_BYTES as u64)
    {
        parts.extensions.insert(ComputedBody);
    }
    let encoder = GzEncoder::new(Vec::new(), Compression::new(3));
    Response::from_parts(
        parts,
        Body::new(GzipBody {
            body,
            encoder: Some(encoder),
        }),
    )
}

struct GzipBody {
    body: Body,
    encoder: Option<GzEncoder<Vec<u8>>>,
}

impl HttpBody for GzipBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        loop {
            if self.encoder.is_none() {
                return Poll::Ready(None);
            }
            let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
            let Some(encoder) = &mut self.encoder else {
                return Poll::Ready(None);
            };

            let compressed = match frame {
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                Some(Ok(frame)) => {
                    let Ok(data) = frame.into_data() else {
                        continue;
                    };
                    for step in data.chunks(GZIP_STEP_BYTES) {
                        if let Err(error) = encoder.write_all(step) {
                            return Poll::Ready(Some(Err(axum::Error::new(error))));
                        }
                        query::yield_if_time_slice_expired();
                    }
                    std::mem::take(encoder.get_mut())
                }
                None => match self.encoder.take().map(GzEncoder::finish) {
                    Some(Ok(rest)) => rest,
                    Some(Err(error)) => return Poll::Ready(Some(Err(axum::Error::new(error)))),
                    None => return Poll::Ready(None),
                },
            };
            if !compressed.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(compressed.into()))));
            }
        }
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    struct NumberEncoder(u32);

    impl ChunkedEncoder for NumberEncoder {
        fn unencoded_element_count(&self) -> usize {
            self.0 as usize
        }

        fn encode_next_chunk(&mut self, out: &mut String, target: usize) -> bool {
            while self.0 > 0 {
                if out.len() >= target {
                    return false;
                }
                out.push_str(&format!("{:09},", self.0));
                self.0 -= 1;
            }
            true
        }
    }

    async fn collect_response_body(response: Response) -> Vec<u8> {
        response
            .into_body()
            .collect()
            .await
            .unwrap()
            .to_bytes()
            .to_vec()
    }

    #[tokio::test]
    async fn large_responses_stream_and_compress_losslessly() {
        let plain = collect_response_body(stream_json_response(NumberEncoder(50_000))).await;
        assert_eq!(plain.len(), 500_000);

        let compressed = gzip_response(stream_json_response(NumberEncoder(50_000)));
        assert_eq!(compressed.headers()[header::CONTENT_ENCODING], "gzip");
        let compressed = collect_response_body(compressed).await;
        assert!(compressed.len() < plain.len() / 2);
        let mut decompressed = Vec::new();
        flate2::read::GzDecoder::new(compressed.as_slice())
            .read_to_end(&mut decompressed)
            .unwrap();
        assert!(decompressed == plain);

        let small = gzip_response(stream_json_response(NumberEncoder(1)));
        assert!(!small.headers().contains_key(header::CONTENT_ENCODING));
    }

    #[test]
    fn large_responses_are_encoded_and_compressed_off_the_request_thread() {
        let is_offloaded =
            |response: Response| response.extensions().get::<ComputedBody>().is_some();
        let both = |count| {
            [
                stream_json_response(NumberEncoder(count)),
                gzip_response(stream_json_response(NumberEncoder(count))),
            ]
            .map(is_offloaded)
        };
        assert_eq!(
            [1_000, 10_000, 50_000].map(both),
            [[false, false], [false, true], [true, true]]
        );
    }

    #[tokio::test]
    async fn only_the_start_of_a_large_response_is_encoded_inline() {
        let first = stream_json_response(NumberEncoder(50_000))
            .into_body()
            .frame()
            .await
            .unwrap()
            .unwrap();
        assert_eq!(
            first.into_data().unwrap().len(),
            ESTIMATE_BYTES.next_multiple_of(10)
        );
    }

    #[tokio::test]
    async fn reading_stops_at_the_size_limit_and_the_timeout() {
        let timeout = Duration::from_secs(1);
        assert_eq!(
            read_body_limited(Body::from("12345"), 5, timeout)
                .await
                .unwrap(),
            "12345"
        );
        assert_eq!(
            read_body_limited(Body::from("123456"), 5, timeout)
                .await
                .unwrap_err()
                .kind,
            ErrorKind::TooLarge
        );

        let chunks = |n: usize| {
            let chunk = |_| Ok::<_, std::io::Error>(Bytes::from_static(b"abc"));
            Body::from_stream(futures::stream::iter((0..n).map(chunk)))
        };
        assert_eq!(
            read_body_limited(chunks(3), 9, timeout).await.unwrap(),
            "abcabcabc"
        );
        assert_eq!(
            read_body_limited(chunks(4), 9, timeout)
                .await
                .unwrap_err()
                .kind,
            ErrorKind::TooLarge
        );

        let never = Body::from_stream(futures::stream::pending::<Result<Bytes, std::io::Error>>());
        assert_eq!(
            read_body_limited(never, 9, Duration::from_millis(5))
                .await
                .unwrap_err()
                .kind,
            ErrorKind::TooSlow
        );
    }
}
