//! Tests of the timeouts, and of the interpretation of responses.

use super::*;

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
    assert_eq!(interpret(400, &code("Throttling")), Err(Cause::Busy));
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
