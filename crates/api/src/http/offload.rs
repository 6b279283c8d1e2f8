//! Offloads the encoding and compression of large responses to the query threads, because the runtime's threads also serve
//! writes.

use axum::body::{Body, BodyDataStream};
use axum::response::Response;
use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio::task::JoinHandle;

use crate::error::{ApiError, ErrorKind};

/// Pieces of a body that one turn on such a thread makes: enough that handing over does not count. A slow client holds those of two
/// turns, and no thread.
const PIECES_A_TURN: usize = 8;

/// Put into the extensions of an answer whose body is computed while it is read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ComputedBody;

/// Does `work` there. It may be long: the pieces of other answers do not wait for it.
pub(crate) async fn compute<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let failed = |_| ApiError::new(ErrorKind::Internal, "internal error while encoding the response");
    query::spawn(work).await.map_err(failed)
}

/// The same answer; where its body is [`ComputedBody`], that is done there, one turn ahead of what is sent.
pub(crate) fn computed_aside(response: Response) -> Response {
    if response.extensions().get::<ComputedBody>().is_none() {
        return response;
    }
    response.map(|body| {
        let first = stream::once(query::begin_encoding(move || turn(body.into_data_stream())));
        let turns = first.flat_map(|first| stream::try_unfold(Some(first), next_pieces));
        Body::from_stream(turns.map_ok(stream::iter).try_flatten())
    })
}

type Pieces = Vec<Result<Bytes, axum::Error>>;

/// What a turn made, and the body unless it has ended.
type Turn = (Pieces, Option<BodyDataStream>);

fn turn(mut body: BodyDataStream) -> Turn {
    let mut pieces = Vec::new();
    while pieces.len() < PIECES_A_TURN {
        match body.next().now_or_never() {
            Some(Some(Ok(piece))) => pieces.push(Ok(piece)),
            Some(last) => {
                pieces.extend(last);
                return (pieces, None);
            }
            None => break,
        }
        query::give_way_after_piece();
    }
    (pieces, Some(body))
}

async fn next_pieces(
    begun: Option<JoinHandle<Turn>>,
) -> Result<Option<(Pieces, Option<JoinHandle<Turn>>)>, axum::Error> {
    let Some(begun) = begun else { return Ok(None) };
    let (mut pieces, rest) = begun.await.map_err(axum::Error::new)?;
    let Some(mut body) = rest else { return Ok(Some((pieces, None))) };
    // A body that waits for something is waited for here.
    if pieces.is_empty() {
        let Some(piece) = body.next().await else { return Ok(None) };
        pieces.push(piece);
    }
    Ok(Some((pieces, Some(query::begin_encoding(move || turn(body)).await))))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http_body_util::BodyExt as _;

    use super::*;

    fn aside(pieces: impl futures::Stream<Item = std::io::Result<String>> + Send + 'static) -> Body {
        let mut response = Response::new(Body::from_stream(pieces));
        response.extensions_mut().insert(ComputedBody);
        computed_aside(response).into_body()
    }

    #[tokio::test]
    async fn pieces_are_made_on_threads_for_queries_and_come_in_order() {
        for count in [0, 1, PIECES_A_TURN, 3 * PIECES_A_TURN + 1] {
            let piece = |at| Ok(format!("{at} {};", std::thread::current().name().unwrap_or("?")));
            let text = aside(stream::iter((0..count).map(piece))).collect().await.unwrap().to_bytes();
            assert_eq!(text, (0..count).map(|at| format!("{at} query;")).collect::<Vec<_>>().concat());
        }
    }

    #[tokio::test]
    async fn little_is_made_for_a_client_that_does_not_read() {
        let (made, (alive, dropped)) = (Arc::new(AtomicUsize::new(0)), std::sync::mpsc::channel::<()>());
        let counted = Arc::clone(&made);
        let mut body = aside(stream::repeat_with(move || {
            let _alive = &alive;
            Ok(counted.fetch_add(1, Ordering::Relaxed).to_string())
        }));
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "0");
        drop(body);
        dropped.recv().unwrap_err();
        assert_eq!(made.load(Ordering::Relaxed), 2 * PIECES_A_TURN);
    }

    #[tokio::test]
    async fn long_work_does_not_hold_up_other_answers() {
        let more_than_places = 2 * std::thread::available_parallelism().unwrap().get() + 1;
        let (ends, mut long): (Vec<_>, Vec<_>) = (0..more_than_places)
            .map(|_| std::sync::mpsc::channel::<()>())
            .map(|(end, ended)| (end, compute(move || ended.recv()).boxed()))
            .unzip();
        assert!(long.iter_mut().all(|work| work.now_or_never().is_none()));
        let answer = aside(stream::iter([Ok("a".to_owned())])).collect();
        let answer = tokio::time::timeout(std::time::Duration::from_secs(60), answer).await;
        assert_eq!(answer.unwrap().unwrap().to_bytes(), "a");
        drop(ends);
    }

    #[tokio::test]
    async fn a_body_may_wait() {
        let late = |at: usize| async move {
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
            Ok(at.to_string())
        };
        assert_eq!(aside(stream::iter(0..3).then(late)).collect().await.unwrap().to_bytes(), "012");
    }

    #[tokio::test]
    async fn an_answer_that_fails_or_panics_does_not_end_as_if_it_were_whole() {
        let failing = [Ok("a".to_owned()), Err(std::io::Error::other("broken"))];
        assert!(aside(stream::iter(failing)).collect().await.unwrap_err().to_string().contains("broken"));
        assert!(aside(stream::repeat_with(|| panic!("a defect"))).collect().await.is_err());
        assert_eq!(compute::<()>(|| panic!("a defect")).await.unwrap_err().kind, ErrorKind::Internal);
    }
}
