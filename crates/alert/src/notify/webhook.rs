//! Generic webhook notifications: posts Alertmanager's JSON payload (version 4) or a custom
//! payload.

use golang::Value;

use super::{MessageContext, Request};
use crate::config::Webhook;
use crate::template_data::TemplateData;

pub(super) fn build_webhook_request(
    webhook: &Webhook,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let data = context.data;
    let max_alerts = if webhook.max_alerts == 0 {
        usize::MAX
    } else {
        webhook.max_alerts
    };
    let alerts = &data.alerts[..data.alerts.len().min(max_alerts)];
    let body = match &webhook.payload {
        Some(payload) => context
            .renderer
            .render_nested_templates(&payload.0)
            .map_err(|error| format!("failed to render custom payload: {error}"))?,
        None => TemplateData {
            alerts,
            ..data.clone()
        }
        .to_template_value(vec![
            ("", "version", "4".into()),
            ("", "groupKey", context.group_key.into()),
            (
                "",
                "truncatedAlerts",
                Value::Int((data.alerts.len() - alerts.len()) as i64),
            ),
        ]),
    };

    let url = webhook
        .url
        .load()
        .map_err(|error| format!("read url_file: {error}"))?;
    let url = context
        .renderer
        .render_text(&url)
        .map_err(|error| format!("failed to template webhook URL: {error}"))?;
    if url.is_empty() {
        return Err("webhook URL is empty after templating".into());
    }
    context.json_post_request(url, &body)
}
