//! Builds incident.io notifications: the webhook JSON, with version 1, sent to an alert source.

use std::collections::BTreeMap;

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request};
use crate::config::IncidentIo;
use crate::template_data::TemplateData;

/// The maximum size of an incident.io event in bytes.
const MAX_EVENT_BYTES: usize = 512 << 10;

pub(super) fn build_incidentio_request(
    incidentio: &IncidentIo,
    context: &MessageContext<'_>,
) -> Result<Request, String> {
    let data = context.data;
    let url = incidentio
        .url
        .load()
        .map_err(|error| format!("read url_file: {error}"))?;

    let mut metadata = BTreeMap::new();
    for (name, template) in &incidentio.metadata {
        let text = context
            .renderer
            .render_text(template)
            .map_err(|error| format!("failed to render metadata templates: {error}"))?;
        metadata.insert(name.clone(), Value::from(text));
    }

    let build_event = |max_alerts: usize| {
        let alerts = &data.alerts[..data.alerts.len().min(max_alerts)];
        let mut fields = vec![
            ("", "version", "1".into()),
            ("", "groupKey", context.group_key.into()),
            (
                "",
                "truncatedAlerts",
                Value::Int((data.alerts.len() - alerts.len()) as i64),
            ),
        ];
        if !metadata.is_empty() {
            fields.push(("", "metadata", Value::new_untyped_map(metadata.clone())));
        }
        context.json_post_request(
            url.as_str(),
            &TemplateData {
                alerts,
                ..data.clone()
            }
            .to_template_value(fields),
        )
    };

    let mut request = build_event(if incidentio.max_alerts == 0 {
        usize::MAX
    } else {
        incidentio.max_alerts
    })?;
    if request.body.len() > MAX_EVENT_BYTES {
        // If the event is too large, send only the first alert: incident.io turns the whole group
        // into one alert anyway.
        request = build_event(1)?;
    }

    if let Some(token) = &incidentio.token {
        let token = token
            .load()
            .map_err(|error| format!("alert_source_token_file: {error}"))?;
        request
            .headers
            .push(("authorization", Secret::new(format!("Bearer {token}"))));
    }
    Ok(request)
}
