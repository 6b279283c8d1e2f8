//! Tests of the retry loop in virtual time.

use std::cell::Cell;

use futures::future::join_all;
use tokio::time::sleep;

use super::*;

fn error(cause: Cause) -> AttemptError {
    let message = format!("{cause:?}");
    AttemptError { cause, message }
}

fn interpret(status: u16, body: &str) -> Result<Outcome, Cause> {
    let response = OutboundResponse {
        status,
        headers: HeaderMap::new(),
        body: body.into(),
    };
    interpret_response(&response).map_err(|error| error.cause)
}

#[test]
fn an_object_is_missing_only_if_the_bucket_says_so() {
    let code = |code| format!("<Error><Code>{code}</Code></Error>");
    assert_eq!(interpret(404, &code("NoSuchKey")), Ok(Outcome::Missing));
    assert_eq!(interpret(404, &code("BlobNotFound")), Ok(Outcome::Missing));
    assert_eq!(interpret(404, &code("NoSuchBucket")), Err(Cause::Permanent));
    assert_eq!(interpret(404, "404 page not found"), Err(Cause::Transient));
    assert_eq!(interpret(404, ""), Err(Cause::Transient));
    assert_eq!(interpret(503, &code("SlowDown")), Err(Cause::Busy));
}

#[tokio::test(start_paused = true)]
async fn every_request_succeeds_behind_a_limit_on_the_request_rate() {
    let (retrier, started) = (Retrier::new(None), Instant::now());
    let served = Cell::new(0);
    let attempt = async |_| {
        sleep(Duration::from_millis(30)).await;
        if served.get() >= 5 * started.elapsed().as_secs() + 5 {
            return Err(error(Cause::Busy));
        }
        served.set(served.get() + 1);
        Ok(())
    };
    let results = join_all((0..1000).map(|_| retrier.run(attempt))).await;
    assert!(results.iter().all(Result::is_ok));
    assert!((199..230).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn retries_end_according_to_their_cause() {
    for (cause, expected) in [
        (Cause::Permanent, 1),
        (Cause::Credentials, 4),
        (Cause::Transient, 11),
        (Cause::Busy, 11),
    ] {
        let (retrier, attempts, started) = (Retrier::new(None), Cell::new(0), Instant::now());
        let attempt = async |earlier| {
            attempts.set(earlier + 1);
            Err::<(), _>(error(cause))
        };
        assert_eq!(retrier.run(attempt).await, Err(format!("{cause:?}")));
        assert_eq!(attempts.get(), expected);
        let since = retrier.outage().map(|outage| outage.since);
        assert_eq!(since, (cause != Cause::Permanent).then_some(started));

        retrier.run(async |_| Ok(())).await.unwrap();
        assert!(retrier.outage().is_none());
    }
}

#[test]
fn a_stalled_read_is_repeated_soon_and_then_gets_more_time() {
    let seconds = |method, url: &str, mebibytes: usize, earlier| {
        let request = Request {
            method: &method,
            url: url.to_owned(),
            headers: &HeaderMap::new(),
            body: &vec![0; mebibytes << 20].into(),
        };
        request.timeout(earlier).as_secs()
    };
    let reads = [0, 1, 2, 40].map(|earlier| seconds(Method::GET, "/b/key", 0, earlier));
    assert_eq!(reads, [3, 6, 12, 60]);
    assert_eq!(seconds(Method::GET, "/b?prefix=a", 0, 0), 60);
    assert_eq!(seconds(Method::PUT, "/b/key", 16, 0), 316);
}
