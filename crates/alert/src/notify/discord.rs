//! Discord: a message with one embed.

use golang::Value;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::Discord;

const RED: i64 = 0x99_2d22;
const GREEN: i64 = 0x2e_cc71;

pub(super) fn build(discord: &Discord, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str, limit: usize| {
        let text = ask.texts.text(discord.texts.get(key)).map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncated(&text, limit))
    };
    let embed = object([
        ("title", text("title", 256)?.into()),
        ("description", text("message", 4096)?.into()),
        ("color", Value::Int(if ask.told.status() == "firing" { RED } else { GREEN })),
    ]);
    let body = object([
        ("content", text("content", 2000)?.into()),
        ("embeds", Value::any_list(vec![embed])),
        ("username", truncated(&discord.username, 80).into()),
        ("avatar_url", discord.avatar.as_str().into()),
    ]);
    let url = discord.url.load().map_err(|error| format!("read webhook_url_file: {error}"))?;
    ask.post(url, &body)
}

/// Discord says in the body how long to wait, in seconds with a fraction.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let verdict = by_status(reply, &reply.text());
    if reply.status != 429 {
        return verdict;
    }
    let json = reply.json();
    let after = json.entries().and_then(|entries| entries.get("retry_after")).map(golang::humanize::to_float);
    match (verdict, after) {
        (RetryDecision::Again(_, error), Some(Ok(seconds))) if seconds >= 0.0 => {
            // Saturates.
            RetryDecision::Again(Some((seconds * 1000.0).ceil() as i64), error)
        }
        (verdict, _) => verdict,
    }
}
