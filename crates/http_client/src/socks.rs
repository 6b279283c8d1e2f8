//! Connections through a SOCKS 5 proxy (RFC 1928, RFC 1929), which resolves the host name itself.

use std::net::IpAddr;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::proxy::BoxError;
use crate::url::Url;

const VERSION: u8 = 5;

/// Requests a connection to the host of `url` from the proxy at the other end of `io`. `user` is
/// `name:password`.
pub(crate) async fn connect_through_socks(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    url: &Url,
    user: Option<&str>,
) -> Result<(), BoxError> {
    let greeting: &[u8] = if user.is_some() {
        &[VERSION, 2, 0, 2]
    } else {
        &[VERSION, 1, 0]
    };
    io.write_all(greeting).await?;
    let mut chosen_method = [0; 2];
    io.read_exact(&mut chosen_method).await?;
    match (chosen_method, user) {
        ([VERSION, 0], _) => {}
        ([VERSION, 2], Some(user)) => authenticate_with_password(io, user).await?,
        ([VERSION, _], _) => {
            return Err("the SOCKS proxy requires an unsupported authentication method".into());
        }
        _ => return Err("the proxy does not support SOCKS 5".into()),
    }

    let host = url.host();
    let mut request = vec![VERSION, 1, 0];
    match host.parse::<IpAddr>() {
        Ok(IpAddr::V4(ip)) => {
            request.push(1);
            request.extend(ip.octets());
        }
        Ok(IpAddr::V6(ip)) => {
            request.push(4);
            request.extend(ip.octets());
        }
        Err(_) => {
            request.push(3);
            push_length_prefixed_socks_string(&mut request, &host)?;
        }
    }
    request.extend(url.port().to_be_bytes());
    io.write_all(&request).await?;

    let mut reply = [0; 4];
    io.read_exact(&mut reply).await?;
    if reply[1] != 0 {
        return Err(format!(
            "the SOCKS proxy could not connect: {}",
            socks_reply_code_message(reply[1])
        )
        .into());
    }
    let address_len = match reply[3] {
        1 => 4,
        4 => 16,
        _ => usize::from(io.read_u8().await?),
    };
    io.read_exact(&mut vec![0; address_len + 2]).await?;
    Ok(())
}

async fn authenticate_with_password(
    io: &mut (impl AsyncRead + AsyncWrite + Unpin),
    user: &str,
) -> Result<(), BoxError> {
    let (name, password) = user.split_once(':').unwrap_or((user, ""));
    let mut request = vec![1];
    push_length_prefixed_socks_string(&mut request, name)?;
    push_length_prefixed_socks_string(&mut request, password)?;
    io.write_all(&request).await?;
    let mut reply = [0; 2];
    io.read_exact(&mut reply).await?;
    if reply[1] == 0 {
        Ok(())
    } else {
        Err("the SOCKS proxy rejected the user or the password".into())
    }
}

fn push_length_prefixed_socks_string(request: &mut Vec<u8>, text: &str) -> Result<(), BoxError> {
    let len = u8::try_from(text.len()).map_err(|_| "a name is too long for a SOCKS proxy")?;
    request.push(len);
    request.extend(text.as_bytes());
    Ok(())
}

fn socks_reply_code_message(code: u8) -> &'static str {
    match code {
        2 => "not allowed by its rules",
        3 => "network unreachable",
        4 => "host unreachable",
        5 => "connection refused",
        6 => "time to live expired",
        7 => "command not supported",
        8 => "address type not supported",
        _ => "general failure",
    }
}
