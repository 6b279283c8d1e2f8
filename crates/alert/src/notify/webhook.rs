//! The generic webhook: upstream's JSON, version 4, or a custom payload.

use golang::Value;

use super::{MessageContext, Request};
use crate::config::Webhook;
use crate::data::TemplateData;

pub(super) fn build(webhook: &Webhook, ask: &MessageContext<'_>) -> Result<Request, String> {
    let told = ask.told;
    let most = if webhook.max_alerts == 0 { usize::MAX } else { webhook.max_alerts };
    let alerts = &told.alerts[..told.alerts.len().min(most)];
    let body = match &webhook.payload {
        Some(payload) => {
            ask.texts.deep(&payload.0).map_err(|error| format!("failed to render custom payload: {error}"))?
        }
        None => TemplateData { alerts, ..told.clone() }.value(vec![
            ("", "version", "4".into()),
            ("", "groupKey", ask.group_key.into()),
            ("", "truncatedAlerts", Value::Int((told.alerts.len() - alerts.len()) as i64)),
        ]),
    };
    let url = webhook.url.load().map_err(|error| format!("read url_file: {error}"))?;
    let url = ask.texts.text(&url).map_err(|error| format!("failed to template webhook URL: {error}"))?;
    if url.is_empty() {
        return Err("webhook URL is empty after templating".into());
    }
    ask.post(url, &body)
}
