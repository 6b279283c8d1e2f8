//! Offloads the encoding and compression of large responses to the query threads, because the
//! runtime's threads also serve writes.

use axum::body::{Body, BodyDataStream};
use axum::response::Response;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::task::JoinHandle;

use crate::error::{ApiError, ErrorKind};

/// The number of body chunks encoded per batch on a query thread, enough to amortize the handoff. A
/// slow client holds the chunks of two batches, but no thread.
const CHUNKS_PER_BATCH: usize = 8;

/// A response extension that marks a body which is encoded or compressed while it is read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ComputedBody;

/// Runs `work` on a query thread. Unlike an encoding task, `work` may take long, because the
/// encoding of other responses does not wait for it.
pub(crate) async fn run_on_query_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let failed = |_| {
        ApiError::new(
            ErrorKind::Internal,
            "internal error while encoding the response",
        )
    };
    query::spawn_compute_task(work).await.map_err(failed)
}

/// If `response` is marked [`ComputedBody`], produces its body on the query threads, one batch
/// ahead of sending.
pub(crate) fn offload_body_to_query_threads(response: Response) -> Response {
    if response.extensions().get::<ComputedBody>().is_none() {
        return response;
    }
    response.map(|body| {
        let first = stream::once(query::spawn_response_encoding_task(move || {
            collect_ready_body_chunks(body.into_data_stream())
        }));
        let batches =
            first.flat_map(|first| stream::try_unfold(Some(first), await_next_body_chunks));
        Body::from_stream(batches.map_ok(stream::iter).try_flatten())
    })
}

type Chunks = Vec<Result<Bytes, axum::Error>>;

/// One batch of encoded chunks of a response body, and the rest of the body unless it has ended.
type Batch = (Chunks, Option<BodyDataStream>);

fn collect_ready_body_chunks(mut body: BodyDataStream) -> Batch {
    let mut chunks = Vec::new();
    while chunks.len() < CHUNKS_PER_BATCH {
        match body.next().now_or_never() {
            Some(Some(Ok(chunk))) => chunks.push(Ok(chunk)),
            Some(last) => {
                chunks.extend(last);
                return (chunks, None);
            }
            None => break,
        }
        query::yield_if_time_slice_expired();
    }
    (chunks, Some(body))
}

async fn await_next_body_chunks(
    pending: Option<JoinHandle<Batch>>,
) -> Result<Option<(Chunks, Option<JoinHandle<Batch>>)>, axum::Error> {
    let Some(pending) = pending else {
        return Ok(None);
    };
    let (mut chunks, rest) = pending.await.map_err(axum::Error::new)?;
    let Some(mut body) = rest else {
        return Ok(Some((chunks, None)));
    };
    // If the body had no chunk ready, await it on the async runtime, so that it blocks no query
    // thread.
    if chunks.is_empty() {
        let Some(chunk) = body.next().await else {
            return Ok(None);
        };
        chunks.push(chunk);
    }
    Ok(Some((
        chunks,
        Some(query::spawn_response_encoding_task(move || collect_ready_body_chunks(body)).await),
    )))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http_body_util::BodyExt as _;

    use super::*;

    fn build_body_produced_on_query_threads(
        chunks: impl futures::Stream<Item = std::io::Result<String>> + Send + 'static,
    ) -> Body {
        let mut response = Response::new(Body::from_stream(chunks));
        response.extensions_mut().insert(ComputedBody);
        offload_body_to_query_threads(response).into_body()
    }

    #[tokio::test]
    async fn response_body_chunks_are_produced_in_order_on_query_threads() {
        for count in [0, 1, CHUNKS_PER_BATCH, 3 * CHUNKS_PER_BATCH + 1] {
            let chunk = |index| {
                Ok(format!(
                    "{index} {};",
                    std::thread::current().name().unwrap_or("?")
                ))
            };
            let text = build_body_produced_on_query_threads(stream::iter((0..count).map(chunk)))
                .collect()
                .await
                .unwrap()
                .to_bytes();
            assert_eq!(
                text,
                (0..count)
                    .map(|index| format!("{index} query;"))
                    .collect::<Vec<_>>()
                    .concat()
            );
        }
    }

    #[tokio::test]
    async fn only_two_batches_of_response_chunks_are_produced_for_a_client_that_does_not_read() {
        let produced = Arc::new(AtomicUsize::new(0));
        let (alive, dropped) = std::sync::mpsc::channel::<()>();
        let counted = Arc::clone(&produced);
        let mut body = build_body_produced_on_query_threads(stream::repeat_with(move || {
            let _alive = &alive;
            Ok(counted.fetch_add(1, Ordering::Relaxed).to_string())
        }));
        assert_eq!(
            body.frame().await.unwrap().unwrap().into_data().unwrap(),
            "0"
        );
        drop(body);
        dropped.recv().unwrap_err();
        assert_eq!(produced.load(Ordering::Relaxed), 2 * CHUNKS_PER_BATCH);
    }

    #[tokio::test]
    async fn long_work_on_query_threads_does_not_block_other_http_responses() {
        let more_than_permits = 2 * std::thread::available_parallelism().unwrap().get() + 1;
        let (ends, mut long): (Vec<_>, Vec<_>) = (0..more_than_permits)
            .map(|_| std::sync::mpsc::channel::<()>())
            .map(|(end, ended)| (end, run_on_query_thread(move || ended.recv()).boxed()))
            .unzip();
        assert!(long.iter_mut().all(|work| work.now_or_never().is_none()));
        let response =
            build_body_produced_on_query_threads(stream::iter([Ok("a".to_owned())])).collect();
        let response = tokio::time::timeout(std::time::Duration::from_secs(60), response).await;
        assert_eq!(response.unwrap().unwrap().to_bytes(), "a");
        drop(ends);
    }

    #[tokio::test]
    async fn response_body_on_query_threads_waits_for_delayed_chunks() {
        let delayed_chunk = |index: usize| async move {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            Ok(index.to_string())
        };
        assert_eq!(
            build_body_produced_on_query_threads(stream::iter(0..3).then(delayed_chunk))
                .collect()
                .await
                .unwrap()
                .to_bytes(),
            "012"
        );
    }

    #[tokio::test]
    async fn failing_or_panicking_response_body_ends_with_an_error() {
        let failing = [Ok("a".to_owned()), Err(std::io::Error::other("broken"))];
        assert!(
            build_body_produced_on_query_threads(stream::iter(failing))
                .collect()
                .await
                .unwrap_err()
                .to_string()
                .contains("broken")
        );
        assert!(
            build_body_produced_on_query_threads(stream::repeat_with(|| panic!("a defect")))
                .collect()
                .await
                .is_err()
        );
        assert_eq!(
            run_on_query_thread::<()>(|| panic!("a defect"))
                .await
                .unwrap_err()
                .kind,
            ErrorKind::Internal
        );
    }
}
