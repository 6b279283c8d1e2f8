//! Tests of the causes of failures, and of the retry loop in virtual time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use http::{HeaderMap, StatusCode};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;
use crate::api::ApiError;

#[test]
fn the_error_code_of_a_response_overrides_its_status() {
    let cause = |status, body: &str| {
        Cause::of_response(status, &error_code(&HeaderMap::new(), body.as_bytes()))
    };
    let xml = |code| format!("<Response><Errors><Error><Code>{code}</Code><Mess");
    assert_eq!(cause(400, &xml("Throttling")), Cause::Busy);
    assert_eq!(cause(503, &xml("RequestLimitExceeded")), Cause::Busy);
    assert_eq!(cause(400, &xml("IDPCommunicationError")), Cause::Transient);
    assert_eq!(cause(400, &xml("ExpiredToken")), Cause::Credentials);
    assert_eq!(cause(403, &xml("AccessDenied")), Cause::Permanent);
    let json = r#"{"__type": "com.amazon.coral#ThrottlingException"}"#;
    assert_eq!(cause(400, json), Cause::Busy);
    assert_eq!(cause(400, "ExpiredToken{} is too old"), Cause::Permanent);
    assert_eq!(cause(401, ""), Cause::Credentials);
    assert_eq!(cause(501, ""), Cause::Permanent);
    for status in [499, 502, 520, 524] {
        assert_eq!(cause(status, "<html>"), Cause::Transient);
    }

    let mut headers = HeaderMap::new();
    let value = "ExpiredTokenException:http://example.org/#a";
    headers.insert("x-amzn-errortype", value.parse().unwrap());
    assert_eq!(error_code(&headers, b"{}"), "ExpiredTokenException");
}

#[tokio::test(start_paused = true)]
async fn every_request_succeeds_behind_a_limit_on_the_request_rate() {
    let (shared, started) = (
        Arc::new((Retrier::new(10), AtomicU64::new(0))),
        Instant::now(),
    );
    let mut requests = JoinSet::new();
    for _ in 0..1000 {
        let shared = Arc::clone(&shared);
        requests.spawn(async move {
            let (retrier, served) = &*shared;
            let attempt = |_| async {
                sleep(Duration::from_millis(30)).await;
                if served.load(Ordering::Relaxed) >= 5 * started.elapsed().as_secs() + 5 {
                    return Err(Failure::new(Cause::Busy, ""));
                }
                served.fetch_add(1, Ordering::Relaxed);
                Ok(())
            };
            retrier.run(attempt).await
        });
    }
    assert!(requests.join_all().await.iter().all(Result::is_ok));
    assert!((199..230).contains(&started.elapsed().as_secs()));
}

#[tokio::test(start_paused = true)]
async fn retries_end_according_to_their_cause() {
    for (cause, expected) in [
        (Cause::Permanent, 1),
        (Cause::Credentials, 1),
        (Cause::Transient, 11),
        (Cause::Busy, 11),
    ] {
        let (retrier, attempts, started) = (Retrier::new(10), Cell::new(0), Instant::now());
        let attempt = async |earlier| {
            attempts.set(earlier + 1);
            Err::<(), _>(Failure::new(cause, "failed"))
        };
        assert_eq!(retrier.run(attempt).await.unwrap_err().cause, cause);
        assert_eq!(attempts.get(), expected);
        let since = retrier.outage().map(|outage| outage.since);
        assert_eq!(since, cause.is_transient().then_some(started));

        retrier.run(async |_| Ok::<_, Failure>(())).await.unwrap();
        assert!(retrier.outage().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn retry_after_is_obeyed_up_to_a_minute() {
    for (demanded, waited) in [(7, 14), (61, 0)] {
        let started = Instant::now();
        let attempt = async |_| {
            Err::<(), _>(ApiError::Status {
                url: String::new(),
                status: StatusCode::TOO_MANY_REQUESTS,
                retry_after: Some(Duration::from_secs(demanded)),
                text: String::new(),
                body: Vec::new(),
            })
        };
        Retrier::new(2).run(attempt).await.unwrap_err();
        assert_eq!(started.elapsed().as_secs(), waited);
    }
}

#[tokio::test(start_paused = true)]
async fn an_attempt_that_takes_the_whole_time_limit_is_the_last() {
    let (limit, started) = (Duration::from_secs(60), Instant::now());
    let attempt = async |_| {
        sleep(limit).await;
        Err::<(), _>(Failure::new(Cause::Transient, "no response"))
    };
    let retrier = Retrier::new(4).with_time_limit(limit);
    retrier.run(attempt).await.unwrap_err();
    assert_eq!(started.elapsed(), limit);
}
