//! Microsoft Teams: an adaptive card to the webhook of a workflow, or a message card to an old connector.

use golang::Value;

use super::{MessageContext, Request, object, truncated};
use crate::config::{LegacyTeams, Teams};

/// Bytes of a message that Teams takes, less what surrounds the text.
const MAX_MESSAGE: usize = 27_000;

pub(super) fn build(teams: &Teams, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str| ask.texts.text(teams.texts.get(key)).map_err(|error| format!("{key}: {error}"));
    let (title, mut text) = (truncated(&text("title")?, 1000), text("text")?);
    let color = if ask.told.status() == "firing" { "Attention" } else { "Good" };
    let url = teams.url.load().map_err(|error| format!("read webhook_url_file: {error}"))?;
    loop {
        let heading = object([
            ("type", "TextBlock".into()),
            ("text", title.as_str().into()),
            ("weight", "Bolder".into()),
            ("size", "Medium".into()),
            ("wrap", Value::Bool(true)),
            ("style", "heading".into()),
            ("color", color.into()),
        ]);
        let block = object([
            ("type", "TextBlock".into()),
            ("text", text.as_str().into()),
            ("wrap", Value::Bool(true)),
        ]);
        let card = object([
            ("$schema", "http://adaptivecards.io/schemas/adaptive-card.json".into()),
            ("type", "AdaptiveCard".into()),
            ("version", "1.2".into()),
            ("body", Value::any_list(vec![heading, block])),
            ("msteams", object([("width", "full".into())])),
        ]);
        let attachment =
            object([("contentType", "application/vnd.microsoft.card.adaptive".into()), ("content", card)]);
        let body = object([("type", "message".into()), ("attachments", Value::any_list(vec![attachment]))]);
        let request = ask.post(url.as_str(), &body)?;
        let excess = request.body.len().saturating_sub(MAX_MESSAGE);
        if excess == 0 || text.is_empty() {
            return Ok(request);
        }
        // Escaped characters are longer than they look, so it may take more than one turn; each is shorter.
        let kept = text.chars().count().saturating_sub(excess.div_ceil(6).max(1) + 1);
        text = if kept < 2 { String::new() } else { truncated(&text, kept) };
    }
}

/// A card of the old kind; texts are cut so that it fits.
pub(super) fn build_old(teams: &LegacyTeams, ask: &MessageContext<'_>) -> Result<Request, String> {
    let text = |key: &str, limit: usize| {
        let text = ask.texts.text(teams.texts.get(key)).map_err(|error| format!("{key}: {error}"))?;
        Ok::<String, String>(truncated(&text, limit))
    };
    let color = if ask.told.status() == "firing" { "8C1A1A" } else { "2DC72D" };
    let url = teams.url.load().map_err(|error| format!("read webhook_url_file: {error}"))?;
    let mut most = MAX_MESSAGE;
    loop {
        let card = object([
            ("@context", "http://schema.org/extensions".into()),
            ("@type", "MessageCard".into()),
            ("type", "MessageCard".into()),
            ("title", text("title", 1000)?.into()),
            ("summary", text("summary", 1000)?.into()),
            ("text", text("text", most)?.into()),
            ("themeColor", color.into()),
        ]);
        let request = ask.post(url.as_str(), &card)?;
        if request.body.len() <= MAX_MESSAGE || most < 100 {
            return Ok(request);
        }
        most /= 2;
    }
}
