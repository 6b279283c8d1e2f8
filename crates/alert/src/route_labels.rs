//! Renders the labels of a route. As in Alertmanager, a label whose template fails is left out.

use std::collections::BTreeMap;

use crate::data::TemplateData;
use crate::templates::NotificationTemplates;

/// The rendered labels, and the error if some were left out.
pub(crate) fn render(
    templates: &NotificationTemplates,
    data: &TemplateData<'_>,
) -> (BTreeMap<String, String>, Option<String>) {
    let error = match templates.route_labels(data) {
        Ok(labels) => return (labels, None),
        Err(error) => error,
    };
    let mut working = data.route_labels.clone();
    working.retain(|_, template| templates.render(template, false, data).is_ok());
    let render = |labels: &BTreeMap<String, String>| {
        templates.route_labels(&TemplateData { route_labels: labels, ..data.clone() })
    };
    let labels = render(&working).or_else(|_| {
        // Labels that render one by one but not together refer to each other in a cycle.
        working.retain(|_, template| !template.contains("outeLabels"));
        render(&working)
    });
    (labels.unwrap_or_default(), Some(error))
}
