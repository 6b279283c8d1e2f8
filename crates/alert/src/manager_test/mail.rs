//! One recipient that a relay rejects or defers costs the others nothing.

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::*;
use crate::metrics::IntegrationLabel;

/// A relay that replies to each `RCPT` separately, and rejects `DATA` without a recipient (RFC 5321,
/// 3.3). Like Amazon SES, it rejects a whole message for one recipient that is not verified.
#[derive(Default)]
struct Relay {
    is_full: bool,
    /// The local part and the subject of each delivered email.
    mails: Vec<String>,
}

async fn serve_session(stream: TcpStream, relay: &Mutex<Relay>) -> Option<()> {
    let (reader, mut writer) = stream.into_split();
    let mut lines = BufReader::new(reader).lines();
    let (mut reply, mut recipients, mut subject) = ("220 relay\r\n", Vec::new(), None);
    loop {
        writer.write_all(reply.as_bytes()).await.ok()?;
        let line = lines.next_line().await.ok()??;
        let to = (line.strip_prefix("RCPT TO:<")).and_then(|rest| rest.split('@').next());
        reply = match (to, line.as_str(), &mut subject) {
            (Some("left"), ..) => "550 5.1.1 User unknown\r\n",
            (Some("full"), ..) if relay.lock().is_full => "452 4.2.2 Mailbox full\r\n",
            (Some(to), ..) => {
                recipients.push(to.to_owned());
                "250 ok\r\n"
            }
            (_, "DATA", None) if recipients.is_empty() => "554 no valid recipients\r\n",
            (_, "DATA", None) => {
                subject = Some(String::new());
                "354 go on\r\n"
            }
            (_, ".", Some(_)) if recipients.iter().any(|to| to == "unverified") => {
                (recipients, subject) = (Vec::new(), None);
                "554 Message rejected: Email address is not verified.\r\n"
            }
            (_, ".", Some(text)) => {
                let mails = recipients.drain(..).map(|to| format!("{to} {text}"));
                relay.lock().mails.extend(mails);
                subject = None;
                "250 ok\r\n"
            }
            (_, line, Some(text)) => {
                text.extend(line.strip_prefix("Subject: "));
                ""
            }
            _ => "250 ok\r\n",
        };
    }
}

/// Waits until `is_done`. Real sockets do not work in paused time, so this takes real time.
async fn wait_until(mut is_done: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !is_done().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait)
        .await
        .unwrap();
}

#[tokio::test]
async fn each_valid_recipient_gets_each_email_once() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let text = format!(
        "route: {{receiver: a, group_wait: 0s, group_interval: 1s}}
receivers:
- name: a
  email_configs:
  - to: 'left@x, \"Doe, Ann\" <ann@x>, no address, unverified@x, full@x'
    from: isobar@x
    smarthost: '{}'
    require_tls: false
    send_resolved: true
    headers: {{subject: '{{{{ .Status }}}}'}}",
        listener.local_addr().unwrap()
    );
    let relay = Arc::new(Mutex::new(Relay::default()));
    let served = Arc::clone(&relay);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serve_session(stream, &served).await;
        }
    });
    let store = FileStateStore::new(UNWRITABLE.into());
    let (alerting, _) = start_with_config(store, &text, json_response(200, ""), 0).await;

    for status in ["firing", "resolved"] {
        relay.lock().is_full = true;
        let before = alerting.recent_deliveries().await.len();
        let ends_at = i64::from(status == "resolved") * alerting.shared.clock.now_ms();
        let alert = Alert {
            ends_at,
            ..test_alert()
        };
        alerting.put_alerts(vec![alert]).await.unwrap();
        wait_until(async || alerting.recent_deliveries().await.len() > before).await;
        relay.lock().is_full = false;
        wait_until(async || relay.lock().mails.contains(&format!("full {status}"))).await;
        wait_until(async || alerting.recent_deliveries().await.len() > before + 1).await;
    }
    alerting.shutdown().await;

    assert_eq!(
        relay.lock().mails,
        ["ann firing", "full firing", "ann resolved", "full resolved"]
    );
    let first = alerting.recent_deliveries().await.pop().unwrap();
    for part in [
        "left@x: 550",
        "full@x: 452",
        "unverified@x: delivery failure: 554",
        "\"no address\"",
    ] {
        assert!(first.error.contains(part), "{}", first.error);
    }
    // The deferred recipient does not keep the notification in flight until its deadline.
    assert_eq!(first.attempts, 2);
    let label = IntegrationLabel {
        integration: "email".into(),
    };
    assert!(alerting.shared.metrics.failed.get_or_create(&label).get() >= 2);
}
