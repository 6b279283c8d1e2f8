//! Entry points for the fuzz targets (`fuzz/targets`) into decoders that are otherwise private to
//! this crate.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use model::NodeId;

use crate::handshake::{client_handshake, server_handshake};
use crate::identity::{Identity, Lane, WIRE_VERSION};
use crate::secret::Secret;

/// Runs both sides of the handshake against a peer that sends `data` and does not know the secret.
/// Panics if either side accepts that peer or blocks.
pub fn fuzz_handshake(data: &[u8]) {
    let identity = Identity {
        cluster_name: "fuzz".into(),
        cluster_id: 7,
        node: NodeId(1),
    };
    let secret = Secret::new(b"what nobody guesses, hopefully").expect("the secret is long enough");
    let mut context = Context::from_waker(Waker::noop());

    // All input is in memory, so a single poll must complete the handshake.
    let mut stream = tokio::io::join(data, tokio::io::sink());
    match pin!(server_handshake(&mut stream, &identity, &secret, || Ok(()))).poll(&mut context) {
        Poll::Ready(result) => assert!(result.is_err(), "a client without the secret was accepted"),
        Poll::Pending => panic!("the handshake blocked although all input is available"),
    }

    let mut stream = tokio::io::join(data, tokio::io::sink());
    // The client's timeouts need a timer, although the stream is always ready.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime without threads or I/O starts");
    let _timer = runtime.enter();
    match pin!(client_handshake(
        &mut stream,
        &identity,
        &secret,
        Lane::Control,
        WIRE_VERSION,
        std::time::Duration::MAX,
        || Ok(())
    ))
    .poll(&mut context)
    {
        Poll::Ready(result) => assert!(result.is_err(), "a server without the secret was accepted"),
        Poll::Pending => panic!("the handshake blocked although all input is available"),
    }
}
