//! Lets a simulation replace the network of all clients in its process.

use std::io;
use std::sync::OnceLock;

use tokio::io::DuplexStream;

/// Opens a connection to a host.
pub type Dial = fn(&str) -> io::Result<DuplexStream>;

pub(crate) static DIAL: OnceLock<Dial> = OnceLock::new();

/// Makes all further connections of the process use `dial`, instead of sockets and proxies.
pub fn replace_network(dial: Dial) {
    DIAL.get_or_init(|| dial);
}
