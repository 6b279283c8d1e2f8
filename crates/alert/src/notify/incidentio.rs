//! incident.io: the webhook's JSON, version 1, to an alert source.

use std::collections::BTreeMap;

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request};
use crate::config::IncidentIo;
use crate::data::TemplateData;

/// Bytes of an event.
const MAX_EVENT: usize = 512 << 10;

pub(super) fn build(incidentio: &IncidentIo, ask: &MessageContext<'_>) -> Result<Request, String> {
    let told = ask.told;
    let url = incidentio.url.load().map_err(|error| format!("read url_file: {error}"))?;
    let mut metadata = BTreeMap::new();
    for (name, template) in &incidentio.metadata {
        let text = ask
            .texts
            .text(template)
            .map_err(|error| format!("failed to render metadata templates: {error}"))?;
        metadata.insert(name.clone(), Value::from(text));
    }
    let event = |most: usize| {
        let alerts = &told.alerts[..told.alerts.len().min(most)];
        let mut fields = vec![
            ("", "version", "1".into()),
            ("", "groupKey", ask.group_key.into()),
            ("", "truncatedAlerts", Value::Int((told.alerts.len() - alerts.len()) as i64)),
        ];
        if !metadata.is_empty() {
            fields.push(("", "metadata", Value::any_map(metadata.clone())));
        }
        ask.post(url.as_str(), &TemplateData { alerts, ..told.clone() }.value(fields))
    };
    let mut request = event(if incidentio.max_alerts == 0 { usize::MAX } else { incidentio.max_alerts })?;
    if request.body.len() > MAX_EVENT {
        // It makes one alert of the group in any case.
        request = event(1)?;
    }
    if let Some(token) = &incidentio.token {
        let token = token.load().map_err(|error| format!("alert_source_token_file: {error}"))?;
        request.headers.push(("authorization", Secret::new(format!("Bearer {token}"))));
    }
    Ok(request)
}
