//! Tests of mail delivery against a scripted SMTP server.

use std::path::Path;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::*;
use crate::config::{Config, Service};
use crate::notify::tests::{alert, built};

/// Sends a mail to a server that offers `ways` to log in; what it was told, and what came of it.
async fn sent(settings: &str, ways: &str, verdict: &'static str) -> (Vec<String>, (RetryDecision, bool)) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let offers = format!("250-mock\r\n250-AUTH {ways}\r\n250 8BITMIME\r\n");
    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await.unwrap();
        let (read, mut write) = stream.into_split();
        let (mut lines, mut told, mut in_mail) = (BufReader::new(read).lines(), Vec::new(), false);
        write.write_all(b"220 mock\r\n").await.unwrap();
        while let Ok(Some(line)) = lines.next_line().await {
            let answer = match line.split(' ').next().unwrap_or_default() {
                "." => verdict,
                _ if in_mail => "",
                "EHLO" => offers.as_str(),
                "AUTH" if line == "AUTH CRAM-MD5" => {
                    "334 PDE4OTYuNjk3MTcwOTUyQHBvc3RvZmZpY2UucmVzdG9uLm1jaS5uZXQ+\r\n"
                }
                "AUTH" if line == "AUTH LOGIN" => "334 VXNlcm5hbWU6\r\n",
                "dGlt" => "334 UGFzc3dvcmQ6\r\n",
                "DATA" => "354 go on\r\n",
                "QUIT" if verdict.contains("hangs") => "",
                "QUIT" => "221 bye\r\n",
                "MAIL" | "RCPT" => "250 ok\r\n",
                _ => "235 welcome\r\n",
            };
            in_mail = answer.starts_with("354") || in_mail && answer.is_empty();
            if !in_mail || answer.starts_with("354") {
                told.push(line);
            }
            if write.write_all(answer.as_bytes()).await.is_err() {
                break;
            }
        }
        told
    });
    let text = format!(
        "route: {{receiver: a}}\nreceivers: [{{name: a, email_configs: [{{to: ', a@x.org (A), a@x.org,', from: b@x.org, \
         smarthost: 'localhost:{port}', require_tls: false, hello: me, {settings}}}]}}]"
    );
    let config = Config::parse(&text, Path::new("")).unwrap();
    let integration = &config.receivers["a"].integrations[0];
    let Service::Email(email) = &integration.service else { panic!("{integration:?}") };
    let crate::notify::Message::Mail(mail) = built(integration, &[alert("a", i64::MAX)]).unwrap() else {
        panic!("a mail")
    };
    let outcome = send(email, &integration.http, &mail, Duration::from_secs(20)).await;
    (server.await.unwrap(), outcome)
}

#[tokio::test]
async fn the_first_way_to_log_in_for_which_there_is_a_secret_is_taken() {
    let both = "auth_username: tim, auth_secret: tanstaaftanstaaf, auth_password: pw";
    let plain = "auth_username: tim, auth_password: pw, auth_identity: id";
    for (settings, ways, wanted) in [
        (both, "CRAM-MD5 PLAIN", "dGltIGI5MTNhNjAyYzdlZGE3YTQ5NWI0ZTZlNzMzNGQzODkw"),
        (both, "XOAUTH2 LOGIN CRAM-MD5", "cHc="),
        (plain, "CRAM-MD5 PLAIN", "AUTH PLAIN aWQAdGltAHB3"),
    ] {
        let (told, outcome) = sent(settings, ways, "250 ok\r\n").await;
        assert_eq!(outcome, (RetryDecision::Done, false));
        assert!(told.iter().any(|line| line == wanted), "{told:?}");
        assert_eq!(told.last().unwrap(), "QUIT");
    }
    let (told, (verdict, _)) = sent("auth_username: tim, auth_password: pw", "CRAM-MD5", "").await;
    assert!(matches!(&verdict, RetryDecision::Failed(error) if error.contains("CRAM-MD5")), "{verdict:?}");
    assert!(told.iter().all(|line| !line.starts_with("MAIL")), "{told:?}");
}

#[tokio::test]
async fn what_a_server_says_of_a_mail_decides_what_comes_next() {
    let (_, outcome) = sent("", "PLAIN", "451 later\r\n").await;
    assert!(
        matches!(&outcome, (RetryDecision::Again(None, error), false) if error.contains("later")),
        "{outcome:?}"
    );
    let (_, outcome) = sent("", "PLAIN", "550 never\r\n").await;
    assert!(
        matches!(&outcome, (RetryDecision::Failed(error), false) if error.contains("never")),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn headers_do_not_change_the_envelope() {
    for headers in
        ["to: 'Ops <c@x.org>'", "To: 'nobody:;'", "From: c@x.org", "From: Ops", "Cc: c@x.org", "Bcc: c@x.org"]
    {
        let (told, outcome) = sent(&format!("headers: {{{headers}}}"), "PLAIN", "250 ok\r\n").await;
        let envelope: Vec<_> = told.iter().filter(|line| line.contains(":<")).collect();
        assert_eq!(envelope, ["MAIL FROM:<b@x.org>", "RCPT TO:<a@x.org>"], "{headers}");
        assert_eq!(outcome, (RetryDecision::Done, false));
    }
}

#[tokio::test]
async fn an_accepted_mail_is_delivered_though_quit_gets_no_response() {
    let (told, outcome) = sent("", "PLAIN", "250 hangs next\r\n").await;
    assert_eq!((told.last().unwrap().as_str(), outcome), ("QUIT", (RetryDecision::Done, false)));
}
