//! The faults of the mock that depend on how hyper behaves.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::{Result, bail};

use super::{BackgroundServer, response_cut_before_body};
use crate::HANG_TIMEOUT;

fn send_request(server: &BackgroundServer) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(&server.address)?;
    stream.write_all(b"GET / HTTP/1.1\r\nhost: mock\r\n\r\n")?;
    Ok(stream)
}

#[test]
fn an_error_closes_the_connection_without_a_response() -> Result<()> {
    let server = BackgroundServer::start(|_| bail!("unreachable"))?;
    assert_eq!(send_request(&server)?.read(&mut [0])?, 0);
    Ok(())
}

#[test]
fn a_cut_response_has_only_its_head() -> Result<()> {
    let server = BackgroundServer::start(|_| Ok(response_cut_before_body()))?;
    let text = std::io::read_to_string(send_request(&server)?)?;
    assert!(text.contains("content-length: 2\r\n"), "{text}");
    assert!(text.ends_with("\r\n\r\n"), "{text}");
    Ok(())
}

#[test]
fn a_handler_sees_its_client_disconnect() -> Result<()> {
    let (sender, has_disconnected) = std::sync::mpsc::channel();
    let server = BackgroundServer::start(move |request| {
        sender.send(request.client_disconnects_within(std::time::Duration::ZERO))?;
        sender.send(request.client_disconnects_within(HANG_TIMEOUT))?;
        bail!("the client is gone")
    })?;
    let stream = send_request(&server)?;
    assert!(!has_disconnected.recv()?);
    drop(stream);
    assert!(has_disconnected.recv()?);
    Ok(())
}
