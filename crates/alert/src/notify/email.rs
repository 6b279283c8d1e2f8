//! Email: one message with a text part and an HTML part.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use lettre::address::{Address, Envelope};
use lettre::message::header::{self, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Mailboxes, Message, MultiPart, SinglePart};

use super::MessageContext;
use crate::address::{EmailAddress, parse_addresses};
use crate::config::{Email, EmailThreading};

/// An email, ready to be sent.
#[derive(Clone, Debug)]
pub struct Mail {
    pub(crate) message: Message,
    /// The errors of the headers and parts that were left out. Alertmanager too sends an email when these fail.
    pub(crate) errors: Vec<String>,
}

impl Mail {
    /// The message as it goes over the wire.
    pub fn formatted(&self) -> Vec<u8> {
        self.message.formatted()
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
    let mut errors = Vec::new();
    let mut rendered = |what: &str, text: Result<String, String>| {
        text.map_err(|error| errors.push(format!("execute {what} template: {error}"))).ok()
    };
    let mut headers = email.headers.clone();
    headers.entry("Subject".into()).or_insert_with(|| r#"{{ template "email.default.subject" . }}"#.into());
    let mut shown_from = None;
    for (name, template) in headers {
        let quoted = golang::quote(&name);
        let Some(value) = rendered(&format!("{quoted} header"), ask.texts.text(&template)) else { continue };
        let is_from = name == "From";
        let name =
            HeaderName::new_from_ascii(name).map_err(|_| format!("{quoted} is not a valid header name"))?;
        let header = HeaderValue::new(name, value.split_whitespace().collect::<Vec<_>>().join(" "));
        if is_from {
            shown_from = Some(header);
        } else {
            builder = builder.raw_header(header);
        }
    }
    let mut parts = MultiPart::alternative().boundary(&ask.idempotency_key[..32]).build();
    let mut part = |key: &str, text| rendered(key, text).filter(|text| !text.is_empty());
    if let Some(text) = part("text", ask.texts.text(email.texts.get("text"))) {
        parts = parts.singlepart(SinglePart::plain(text));
    }
    // The preferred alternative comes last.
    if let Some(html) = part("html", ask.texts.html(email.texts.get("html"))) {
        parts = parts.singlepart(SinglePart::html(html));
    }
    let mut message = builder.multipart(parts).map_err(|error| error.to_string())?;
    match shown_from {
        Some(header) => message.headers_mut().insert_raw(header),
        None => message.headers_mut().set(header::From::from(Mailboxes::from(from.clone()))),
    }
    Ok(Mail { message, errors })
}

fn mailbox(EmailAddress { name, local, domain }: EmailAddress) -> Mailbox {
    // Checked by our parser, which accepts addresses that the library's does not.
    Mailbox::new(Some(name).filter(|name| !name.is_empty()), Address::new_dangerous(local, domain))
}
