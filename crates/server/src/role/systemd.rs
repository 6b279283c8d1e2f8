//! Notifies the service manager: systemd's protocol for units with `Type=notify`.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Sends `state`, such as `READY=1`, to the service manager if there is one.
pub(super) fn notify_service_manager(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else {
        return;
    };
    if let Err(error) = send_state_to_systemd_socket(socket.as_bytes(), state) {
        tracing::warn!(%error, %state, "failed to notify the service manager");
    }
}

fn send_state_to_systemd_socket(socket: &[u8], state: &str) -> io::Result<()> {
    // A leading @ denotes an abstract socket instead of a file.
    let address = match socket.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(std::ffi::OsStr::from_bytes(socket))?,
    };
    UnixDatagram::unbound()?
        .send_to_addr(state.as_bytes(), &address)
        .map(|_| ())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notifies_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("isobar-test-{}", std::process::id());
        let path_listener = UnixDatagram::bind(&path).unwrap();
        let abstract_listener =
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap();

        for (socket, listener) in [
            (path.as_os_str().as_bytes().to_vec(), path_listener),
            (format!("@{name}").into_bytes(), abstract_listener),
        ] {
            send_state_to_systemd_socket(&socket, "READY=1").unwrap();
            let mut buffer = [0; 16];
            let length = listener.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }

        assert!(send_state_to_systemd_socket(b"/nowhere/notify", "READY=1").is_err());
    }
}
