//! Renders the labels of a route. As in Alertmanager, a label whose template fails is left out.

use std::collections::BTreeMap;

use crate::template_data::TemplateData;
use crate::templates::NotificationTemplates;

/// Renders the route labels, omitting those whose template fails. Also returns the error if any
/// label was omitted.
pub(crate) fn render_valid_route_labels(
    templates: &NotificationTemplates,
    data: &TemplateData<'_>,
) -> (BTreeMap<String, String>, Option<String>) {
    let error = match templates.render_route_labels(data) {
        Ok(labels) => return (labels, None),
        Err(error) => error,
    };

    let mut valid_templates = data.route_labels.clone();
    valid_templates.retain(|_, template| templates.render_template(template, false, data).is_ok());
    let render = |labels: &BTreeMap<String, String>| {
        templates.render_route_labels(&TemplateData {
            route_labels: labels,
            ..data.clone()
        })
    };
    let labels = render(&valid_templates).or_else(|_| {
        // If the labels render individually but not together, their templates refer to each other
        // in a cycle.
        valid_templates.retain(|_, template| !template.contains("outeLabels"));
        render(&valid_templates)
    });
    (labels.unwrap_or_default(), Some(error))
}
