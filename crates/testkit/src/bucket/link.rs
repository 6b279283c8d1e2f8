//! A relay in front of the mock bucket. Its connections take turns, as on a slow link.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

const PIECE_BYTES: usize = 64 << 10;

type Delay = dyn Fn(usize) -> Duration + Send + Sync;

/// Returns the address of a relay to `upstream` that delays each piece by `delay` of its size.
pub(super) fn start(
    upstream: &str,
    delay: impl Fn(usize) -> Duration + Send + Sync + 'static,
) -> io::Result<String> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?.to_string();
    let (upstream, delay) = (upstream.to_owned(), Arc::new(delay));
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let (server, delay) = (TcpStream::connect(&upstream), Arc::clone(&delay));
            std::thread::spawn(move || {
                let server = server?;
                std::thread::scope(|scope| {
                    scope.spawn(|| forward(&server, &client, &*delay));
                    forward(&client, &server, &*delay)
                })
            });
        }
    });
    Ok(address)
}

#[allow(clippy::disallowed_methods, reason = "the delay simulates a slow link")]
fn forward(mut from: &TcpStream, mut to: &TcpStream, delay: &Delay) -> io::Result<()> {
    to.set_nodelay(true)?;
    let mut piece = vec![0; PIECE_BYTES];
    while let Ok(len @ 1..) = from.read(&mut piece) {
        std::thread::sleep(delay(len));
        if to.write_all(&piece[..len]).is_err() {
            break;
        }
    }
    to.shutdown(Shutdown::Both)
}
