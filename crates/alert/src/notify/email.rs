//! Email: one message with a text part and an HTML part.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use lettre::address::{Address, Envelope};
use lettre::message::header::{self, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Mailboxes, Message, MultiPart, SinglePart};

use super::MessageContext;
use crate::address::{EmailAddress, parse_addresses};
use crate::config::{Email, EmailThreading};

/// A mail, ready to be sent.
#[derive(Clone, Debug)]
pub struct Mail(pub(crate) Message);

impl Mail {
    /// The message as it goes over the wire.
    pub fn formatted(&self) -> Vec<u8> {
        self.0.formatted()
    }
}

impl PartialEq for Mail {
    fn eq(&self, other: &Self) -> bool {
        self.formatted() == other.formatted()
    }
}

pub(super) fn build(email: &Email, ask: &MessageContext<'_>) -> Result<Mail, String> {
    let text = |key: &str| {
        ask.texts.text(email.texts.get(key)).map_err(|error| format!("execute {key} template: {error}"))
    };
    let addresses = |key: &str| -> Result<Vec<Mailbox>, String> {
        let list =
            parse_addresses(&text(key)?).map_err(|error| format!("parse '{key}' addresses: {error}"))?;
        Ok(list.into_iter().map(mailbox).collect())
    };
    let (from, to) = (addresses("from")?, addresses("to")?);
    let [from] = from.as_slice() else {
        return Err(format!("must be exactly one 'from' address (got: {})", from.len()));
    };
    // A list that is built from the alerts' labels names an address once for each alert.
    let mut seen = BTreeSet::new();
    let to: Vec<Mailbox> = to.into_iter().filter(|to| seen.insert(to.email.clone())).collect();
    let envelope = Envelope::new(Some(from.email.clone()), to.iter().map(|to| to.email.clone()).collect());
    let mut builder = Message::builder()
        .envelope(envelope.map_err(|_| "parse 'to' addresses: no address")?)
        // The builder insists on a `From` that its own, narrower parser accepts: the real one is set afterwards.
        .from(Address::new_dangerous("isobar", "localhost").into())
        .header(header::To::from(Mailboxes::from_iter(to)))
        .date(UNIX_EPOCH + Duration::from_millis(ask.told.now.unsigned_abs()))
        // The same for each try, so that servers can tell that they have had it.
        .message_id(Some(format!("<{}@{}>", ask.idempotency_key, from.email.domain())));
    if email.threading != EmailThreading::Off {
        let day = golang::Time::from_ms(ask.told.now).format("2006-01-02");
        let day = if email.threading == EmailThreading::Daily { day } else { String::new() };
        let root = format!("<alert-{}-{day}@isobar>", &ask.key[..16]);
        builder = builder.references(root.clone()).in_reply_to(root);
    }
    let subject =
        email.headers.get("Subject").map_or(r#"{{ template "email.default.subject" . }}"#, String::as_str);
    let one_line = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let header = |name: &str, template: &str| {
        ask.texts
            .text(template)
            .map(one_line)
            .map_err(|error| format!("execute {} header template: {error}", golang::quote(name)))
    };
    builder = builder.subject(header("Subject", subject)?);
    for (name, template) in
        email.headers.iter().filter(|(name, _)| !matches!(name.as_str(), "Subject" | "From"))
    {
        let value = header(name, template)?;
        let name = HeaderName::new_from_ascii(name.clone())
            .map_err(|_| format!("{} is not a valid header name", golang::quote(name)))?;
        builder = builder.raw_header(HeaderValue::new(name, value));
    }
    let mut parts = MultiPart::alternative().boundary(&ask.idempotency_key[..32]).build();
    let plain = text("text")?;
    if !plain.is_empty() {
        parts = parts.singlepart(SinglePart::plain(plain));
    }
    // What readers prefer comes last.
    let page =
        ask.texts.html(email.texts.get("html")).map_err(|error| format!("execute html template: {error}"))?;
    if !page.is_empty() {
        parts = parts.singlepart(SinglePart::html(page));
    }
    let mut message = builder.multipart(parts).map_err(|error| error.to_string())?;
    match email.headers.get("From") {
        Some(template) => {
            let name = HeaderName::new_from_ascii_str("From");
            message.headers_mut().insert_raw(HeaderValue::new(name, header("From", template)?));
        }
        None => message.headers_mut().set(header::From::from(Mailboxes::from(from.clone()))),
    }
    Ok(Mail(message))
}

fn mailbox(EmailAddress { name, local, domain }: EmailAddress) -> Mailbox {
    // Checked by our parser, which accepts addresses that the library's does not.
    Mailbox::new(Some(name).filter(|name| !name.is_empty()), Address::new_dangerous(local, domain))
}
