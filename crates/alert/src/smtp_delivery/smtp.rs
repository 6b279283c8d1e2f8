//! The client side of SMTP (RFC 5321): commands, replies and the transfer of a message.

use std::collections::BTreeMap;

use http_client::TlsClient;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _, BufReader,
};

/// The maximum size of an SMTP reply, in bytes.
const MAX_REPLY_BYTES: u64 = 256 << 10;

/// The reason that an email was not delivered.
#[derive(Debug, PartialEq)]
pub(super) enum SmtpError {
    /// The connection failed and cannot be used any more.
    Io(String),
    /// A temporary SMTP failure, after which a retry may succeed.
    Temporary(String),
    /// The server rejected the message, or the configuration cannot work.
    Permanent(String),
}

impl From<std::io::Error> for SmtpError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error.to_string())
    }
}

/// An SMTP server's reply: its code and lines of text.
#[derive(Debug, PartialEq)]
pub(super) struct Reply {
    pub(super) code: u16,
    pub(super) lines: Vec<String>,
}

impl Reply {
    /// Reads one SMTP reply. Like Go's SMTP client, accepts bare line feeds, and lines without a
    /// code inside a multiline reply.
    async fn read(reader: impl AsyncBufRead + Unpin) -> Result<Self, SmtpError> {
        let mut reader = reader.take(MAX_REPLY_BYTES);
        let mut first_code = None;
        let mut lines = Vec::new();
        loop {
            let mut line = Vec::new();
            reader.read_until(b'\n', &mut line).await?;
            if !line.ends_with(b"\n") {
                return Err(SmtpError::Io(match reader.limit() {
                    0 => format!("the reply exceeds {MAX_REPLY_BYTES} bytes"),
                    _ => "the server closed the connection".into(),
                }));
            }

            let line = String::from_utf8_lossy(line.trim_ascii_end());
            match (parse_reply_line(&line), first_code) {
                (Some((code, is_last, text)), _)
                    if first_code.is_none_or(|first_code| first_code == code) =>
                {
                    first_code = Some(code);
                    lines.push(text.to_owned());
                    if is_last {
                        return Ok(Self { code, lines });
                    }
                }
                (_, Some(_)) => lines.push(line.to_string()),
                (_, None) => return Err(SmtpError::Io(format!("not an SMTP reply: {line}"))),
            }
        }
    }

    /// Returns an error unless the first digit of the reply code is `class`. `step` names the SMTP
    /// command in the error.
    pub(super) fn expect_reply_class(self, class: u16, step: &str) -> Result<Self, SmtpError> {
        let error = || format!("{step}: {} {}", self.code, self.lines.join(" "));
        match self.code / 100 {
            found if found == class => Ok(self),
            5 => Err(SmtpError::Permanent(error())),
            _ => Err(SmtpError::Temporary(error())),
        }
    }
}

/// Parses a reply line into its code, whether it is the last line of the reply, and its text.
fn parse_reply_line(line: &str) -> Option<(u16, bool, &str)> {
    let (code, rest) = line.split_at_checked(3)?;
    let code = code.parse().ok().filter(|code| *code >= 100)?;
    match rest.split_at_checked(1) {
        Some((separator @ (" " | "-"), text)) => Some((code, separator == " ", text)),
        _ => rest.is_empty().then_some((code, true, "")),
    }
}

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// A connection to an SMTP server.
pub(super) struct Session {
    stream: BufReader<Box<dyn Stream>>,
    /// The parameters of each SMTP extension that the server advertises, in upper case.
    extensions: BTreeMap<String, String>,
    pub(super) is_encrypted: bool,
    has_sent_message: bool,
}

impl Session {
    pub(super) fn new(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Self {
        Self {
            stream: BufReader::new(Box::new(stream)),
            extensions: BTreeMap::new(),
            is_encrypted: false,
            has_sent_message: false,
        }
    }

    /// Upgrades the session to TLS. Buffered input and the advertised extensions are discarded,
    /// because they were received unencrypted.
    pub(super) async fn start_tls(self, tls: &TlsClient) -> Result<Self, SmtpError> {
        let stream = tls.connect(self.stream.into_inner()).await;
        let stream = stream.map_err(|error| SmtpError::Io(format!("TLS handshake: {error}")))?;
        Ok(Self {
            is_encrypted: true,
            ..Self::new(stream)
        })
    }

    pub(super) fn advertised_extension_parameters(&self, name: &str) -> Option<&str> {
        self.extensions.get(name).map(String::as_str)
    }

    /// Whether the server may have received a complete message.
    pub(super) fn has_sent_message(&self) -> bool {
        self.has_sent_message
    }

    pub(super) async fn send_command(&mut self, line: &str) -> Result<Reply, SmtpError> {
        if line.contains(['\r', '\n']) {
            return Err(SmtpError::Permanent(
                "smtp: A line must not contain CR or LF".into(),
            ));
        }
        self.send_bytes_and_read_smtp_reply(format!("{line}\r\n").as_bytes())
            .await
    }

    async fn send_bytes_and_read_smtp_reply(&mut self, bytes: &[u8]) -> Result<Reply, SmtpError> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await?;
        Reply::read(&mut self.stream).await
    }

    /// Waits for the server's greeting, then sends `EHLO` or `HELO` with the client's `name`.
    pub(super) async fn exchange_greetings(&mut self, name: &str) -> Result<(), SmtpError> {
        Reply::read(&mut self.stream)
            .await?
            .expect_reply_class(2, "greeting")?;
        self.send_hello(name).await
    }

    /// Sends `EHLO`, or `HELO` to a server that rejects it.
    pub(super) async fn send_hello(&mut self, name: &str) -> Result<(), SmtpError> {
        let reply = match self
            .send_command(&format!("EHLO {name}"))
            .await?
            .expect_reply_class(2, "send EHLO command")
        {
            Ok(reply) => reply,
            Err(rejection) => {
                return match self.send_command(&format!("HELO {name}")).await {
                    Ok(reply) => reply.expect_reply_class(2, "send HELO command").map(drop),
                    // If `HELO` gets no reply, the `EHLO` rejection is reported, because it
                    // explains why the server closed the connection.
                    Err(_) => Err(rejection),
                };
            }
        };

        for line in reply
            .lines
            .iter()
            .skip(1)
            .map(|line| line.to_ascii_uppercase())
        {
            let (name, parameters) = line.split_once(' ').unwrap_or((&line, ""));
            self.extensions
                .insert(name.to_owned(), parameters.to_owned());
        }
        Ok(())
    }

    /// Begins the submission of a message with the command `MAIL`.
    pub(super) async fn begin_message(
        &mut self,
        from: &str,
        to: &[String],
        message: &[u8],
    ) -> Result<(), SmtpError> {
        let mut mail_command = format!("MAIL FROM:<{from}>");
        // `8BITMIME` and `SMTPUTF8` are requested only if needed, because a relay bounces a message
        // whose next hop lacks them.
        let is_ascii = message.is_ascii() && from.is_ascii() && to.iter().all(|to| to.is_ascii());
        for (extension, parameter) in [("8BITMIME", " BODY=8BITMIME"), ("SMTPUTF8", " SMTPUTF8")] {
            if !is_ascii && self.advertised_extension_parameters(extension).is_some() {
                mail_command.push_str(parameter);
            }
        }

        self.send_command(&mail_command)
            .await?
            .expect_reply_class(2, "send MAIL command")
            .map(drop)
    }

    /// Names a recipient of the message with the command `RCPT`.
    pub(super) async fn add_recipient(&mut self, to: &str) -> Result<(), SmtpError> {
        let reply = self.send_command(&format!("RCPT TO:<{to}>")).await?;
        // Old relays reply 552 instead of 452 to too many recipients (RFC 5321, 4.5.3.1.10).
        let may_be_temporary = reply.code == 552;
        match reply.expect_reply_class(2, &format!("send RCPT command for {to}")) {
            Err(SmtpError::Permanent(error)) if may_be_temporary => {
                Err(SmtpError::Temporary(error))
            }
            result => result.map(drop),
        }
    }

    /// Completes the submission with the command `DATA`.
    pub(super) async fn send_data(&mut self, message: &[u8]) -> Result<(), SmtpError> {
        self.send_command("DATA")
            .await?
            .expect_reply_class(3, "send DATA command")?;
        self.has_sent_message = true;
        self.send_bytes_and_read_smtp_reply(&encode_smtp_data(message))
            .await?
            .expect_reply_class(2, "delivery failure")
            .map(drop)
    }
}

/// Encodes `message` for `DATA`: ends each line with CRLF, doubles leading dots and appends the
/// terminating dot.
fn encode_smtp_data(message: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(message.len() + 8);
    for line in message.split_inclusive(|byte| *byte == b'\n') {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        // Some servers treat a bare CR as a line ending, so it is converted to CRLF.
        for line in line
            .strip_suffix(b"\r")
            .unwrap_or(line)
            .split(|byte| *byte == b'\r')
        {
            out.extend(line.first().filter(|byte| **byte == b'.'));
            out.extend_from_slice(line);
            out.extend_from_slice(b"\r\n");
        }
    }
    out.extend_from_slice(b".\r\n");
    out
}

/// The SMTP fuzz target: parses `bytes` as a reply and encodes them as message data. Panics if an
/// invariant is violated.
#[doc(hidden)]
pub fn fuzz_smtp_codec(bytes: &[u8]) {
    use futures::FutureExt as _;
    if let Some(Ok(reply)) = Reply::read(bytes).now_or_never() {
        assert!(
            (100..1000).contains(&reply.code) && !reply.lines.is_empty(),
            "{reply:?}"
        );
    }
    let data = encode_smtp_data(bytes);
    let lines = data.split(|byte| matches!(byte, b'\r' | b'\n'));
    assert_eq!(
        lines.filter(|line| *line == b".").count(),
        1,
        "only the terminator ends the message"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn smtp_replies_are_parsed_leniently() {
        for (text, code, lines) in [
            ("250 ok\r\n", 250, &["ok"][..]),
            ("250\n", 250, &[""]),
            (
                "220-a\r\n no code\r\n554 other\r\n220 b\r\n250 next\r\n",
                220,
                &["a", " no code", "554 other", "b"],
            ),
        ] {
            let reply = Reply::read(text.as_bytes()).await.unwrap();
            assert_eq!(
                (reply.code, reply.lines),
                (code, lines.iter().map(|&line| line.into()).collect())
            );
        }

        for (text, error) in [
            ("250-a\r\n", "the server closed the connection"),
            ("SSH-2.0\r\n", "not an SMTP reply: SSH-2.0"),
            ("250é\r\n", "not an SMTP reply: 250é"),
            (
                &"250-a\r\n".repeat(50_000),
                "the reply exceeds 262144 bytes",
            ),
        ] {
            assert_eq!(
                Reply::read(text.as_bytes()).await,
                Err(SmtpError::Io(error.into()))
            );
        }
    }

    #[test]
    fn dot_stuffing_prevents_early_end_of_message() {
        assert_eq!(
            encode_smtp_data(b".\r\na\n.b\r.\r\n\r\nc"),
            b"..\r\na\r\n..b\r\n..\r\n\r\nc\r\n.\r\n"
        );
    }
}
