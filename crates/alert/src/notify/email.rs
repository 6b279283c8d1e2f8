//! Builds email notifications: one message with a text part and an HTML part.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use lettre::address::{Address, Envelope};
use lettre::message::header::{self, HeaderName, HeaderValue};
use lettre::message::{Mailbox, Mailboxes, Message, MultiPart, SinglePart};

use super::MessageContext;
use crate::address::{EmailAddress, parse_email_address_list};
use crate::config::{Email, EmailThreading};

/// An email, ready to be sent.
#[derive(Clone, Debug)]
pub struct Mail {
    pub(crate) message: Message,
    /// The errors of the headers, parts and recipients that were omitted. The email is still sent.
    pub(crate) errors: Vec<String>,
    /// The recipients that the relay has neither got the email for nor rejected permanently.
    pub(crate) recipients: Vec<String>,
    /// Whether the relay has accepted the email for some recipient.
    pub(crate) is_partly_sent: bool,
}

impl Mail {
    /// Returns the email as the bytes that are sent over SMTP.
    pub fn to_wire_format(&self) -> Vec<u8> {
        self.message.formatted()
    }

    /// Leaves out all recipients but `remaining`, because they have the email already. Does nothing
    /// if that is empty.
    pub(crate) fn restrict_to(&mut self, remaining: &[String]) {
        if !remaining.is_empty() {
            self.recipients.retain(|to| remaining.contains(to));
            self.is_partly_sent = true;
        }
    }
}

impl PartialEq for Mail {
    fn eq(&self, other: &Self) -> bool {
        self.to_wire_format() == other.to_wire_format()
    }
}

pub(super) fn build_email(email: &Email, context: &MessageContext<'_>) -> Result<Mail, String> {
    let render_field = |key: &str| {
        context
            .renderer
            .render_text(email.texts.get(key))
            .map_err(|error| format!("execute {key} template: {error}"))
    };
    let from = parse_email_address_list(&render_field("from")?)
        .map_err(|error| format!("parse 'from' addresses: {error}"))?;
    let from = Vec::from_iter(from.into_iter().map(email_address_to_mailbox));
    let mut errors = Vec::new();
    let to = parse_valid_recipients(&render_field("to")?, &mut errors)?;
    let [from] = from.as_slice() else {
        return Err(format!(
            "must be exactly one 'from' address (got: {})",
            from.len()
        ));
    };
    // Remove duplicate recipients: a list that is built from the alerts' labels repeats an address
    // for each alert.
    let mut seen = BTreeSet::new();
    let to: Vec<Mailbox> = to
        .into_iter()
        .map(email_address_to_mailbox)
        .filter(|to| seen.insert(to.email.clone()))
        .collect();
    let recipients = to.iter().map(|to| to.email.to_string()).collect();

    let envelope = Envelope::new(
        Some(from.email.clone()),
        to.iter().map(|to| to.email.clone()).collect(),
    );
    let mut builder = Message::builder()
        .envelope(envelope.map_err(|_| "parse 'to' addresses: no address")?)
        // Use a placeholder sender, because lettre's builder requires a `From` that its stricter
        // parser accepts. The real sender is set afterwards.
        .from(Address::new_dangerous("isobar", "localhost").into())
        .header(header::To::from(Mailboxes::from_iter(to)))
        .date(UNIX_EPOCH + Duration::from_millis(context.data.now.unsigned_abs()))
        // The message ID is the same for each attempt, so that servers can detect duplicates.
        .message_id(Some(format!(
            "<{}@{}>",
            context.idempotency_key,
            from.email.domain()
        )));

    if email.threading != EmailThreading::Off {
        let day = golang::Time::from_ms(context.data.now).format("2006-01-02");
        let day = if email.threading == EmailThreading::Daily {
            day
        } else {
            String::new()
        };
        let thread_root = format!("<alert-{}-{day}@isobar>", &context.group_key_hash[..16]);
        builder = builder
            .references(thread_root.clone())
            .in_reply_to(thread_root);
    }

    let mut ok_or_record_error = |part_name: &str, text: Result<String, String>| {
        text.map_err(|error| errors.push(format!("execute {part_name} template: {error}")))
            .ok()
    };

    let mut headers = email.headers.clone();
    headers
        .entry("Subject".into())
        .or_insert_with(|| r#"{{ template "email.default.subject" . }}"#.into());
    let mut from_header = None;
    for (name, template) in headers {
        let quoted = golang::quote_go_string(&name);
        let Some(value) = ok_or_record_error(
            &format!("{quoted} header"),
            context.renderer.render_text(&template),
        ) else {
            continue;
        };
        let is_from = name == "From";
        let name = HeaderName::new_from_ascii(name)
            .map_err(|_| format!("{quoted} is not a valid header name"))?;
        let header = HeaderValue::new(name, value.split_whitespace().collect::<Vec<_>>().join(" "));
        if is_from {
            from_header = Some(header);
        } else {
            builder = builder.raw_header(header);
        }
    }

    let mut parts = MultiPart::alternative()
        .boundary(&context.idempotency_key[..32])
        .build();
    let mut non_empty_part =
        |key: &str, text| ok_or_record_error(key, text).filter(|text| !text.is_empty());
    if let Some(text) = non_empty_part(
        "text",
        context.renderer.render_text(email.texts.get("text")),
    ) {
        parts = parts.singlepart(SinglePart::plain(text));
    }
    // The HTML part comes last, because in `multipart/alternative` the last part is the preferred
    // one.
    if let Some(html) = non_empty_part(
        "html",
        context.renderer.render_html(email.texts.get("html")),
    ) {
        parts = parts.singlepart(SinglePart::html(html));
    }

    let mut message = builder
        .multipart(parts)
        .map_err(|error| error.to_string())?;
    match from_header {
        Some(header) => message.headers_mut().insert_raw(header),
        None => message
            .headers_mut()
            .set(header::From::from(Mailboxes::from(from.clone()))),
    }
    Ok(Mail {
        message,
        errors,
        recipients,
        is_partly_sent: false,
    })
}

/// Parses a list of recipients. Adds an error for each invalid item, and fails only if none is valid.
fn parse_valid_recipients(
    list: &str,
    errors: &mut Vec<String>,
) -> Result<Vec<EmailAddress>, String> {
    let error = match parse_email_address_list(list) {
        Ok(all) => return Ok(all),
        Err(error) => format!("parse 'to' addresses: {error}"),
    };
    // A quote that never closes would swallow the rest of the list.
    let are_quotes_closed = list.matches('"').count().is_multiple_of(2);
    let mut is_quoted = false;
    let items = list.split(|c| {
        is_quoted ^= c == '"' && are_quotes_closed;
        c == ',' && !is_quoted
    });
    let mut valid = Vec::new();
    for item in items.map(str::trim).filter(|item| !item.is_empty()) {
        match parse_email_address_list(item) {
            Ok(addresses) => valid.extend(addresses),
            Err(error) => errors.push(format!("parse 'to' address {item:?}: {error}")),
        }
    }
    if valid.is_empty() {
        Err(error)
    } else {
        Ok(valid)
    }
}

fn email_address_to_mailbox(
    EmailAddress {
        name,
        local,
        domain,
    }: EmailAddress,
) -> Mailbox {
    // The address was validated by `parse_email_address_list`, which accepts addresses that
    // lettre's parser rejects.
    Mailbox::new(
        Some(name).filter(|name| !name.is_empty()),
        Address::new_dangerous(local, domain),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quote_that_never_closes_costs_only_its_own_recipient() {
        let mut errors = Vec::new();
        let valid = parse_valid_recipients("\"Bob <bob@x>, ann@y", &mut errors).unwrap();
        assert_eq!((valid.len(), &*valid[0].local, errors.len()), (1, "ann", 1));
    }
}
