//! Jira: one issue per group, identified by a label. It is created when alerts fire, updated with
//! new texts, and moved through the configured transitions when all alerts resolve or fire again.

use std::collections::BTreeMap;

use golang::Value;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, json_object_without_empty_values,
    truncate_chars,
};
use crate::config::Jira;

/// The sequence of Jira requests for one notification. Each response determines the next request.
#[derive(Clone, Debug, PartialEq)]
pub struct JiraExchange {
    step: Step,
    api_url: String,
    is_firing: bool,
    search: Request,
    create: Request,
    /// The request that updates the issue. Its URL is set once the issue's key is known.
    update: Request,
    /// The names of the transitions that reopen and that resolve an issue. An empty name means no
    /// transition.
    transitions: (String, String),
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Search,
    SearchSent,
    /// The request that updates the Jira issue was sent. Holds the issue's key and the name of the
    /// transition to apply next.
    UpdateSent(String, String),
    TransitionsRequested(String, String),
    Finished,
}

pub(super) fn build_jira_request_sequence(
    jira: &Jira,
    context: &MessageContext<'_>,
) -> Result<JiraExchange, String> {
    let render = |key: &str, text: &str| {
        context
            .renderer
            .render_text(text)
            .map_err(|error| format!("{key} template: {error}"))
    };
    let render_field = |key: &str| render(key, jira.texts.get(key));
    let api_url = jira.url.trim_end_matches('/').to_owned();
    let project = render_field("project")?;
    let label = format!("ALERT{{{}}}", context.group_key_hash);
    let is_firing = context.data.notification_status() == "firing";

    let mut jql = String::new();
    let reopen = render_field("reopen_transition")?;
    let wont_fix = render_field("wont_fix_resolution")?;
    if !wont_fix.is_empty() {
        jql.push_str(&format!(
            "(resolution is EMPTY or resolution != {}) and ",
            golang::quote_go_string(&wont_fix)
        ));
    }
    if is_firing && !reopen.is_empty() && jira.reopen_minutes > 0 {
        let minutes = jira.reopen_minutes;
        jql.push_str(&format!(
            "(resolutiondate is EMPTY OR resolutiondate >= -{minutes}m) and "
        ));
    } else {
        jql.push_str("statusCategory != Done and ");
    }
    let project_quoted = golang::quote_go_string(&project);
    let label_quoted = golang::quote_go_string(&label);
    jql.push_str(&format!(
        "project={project_quoted} and labels={label_quoted} order by status ASC,resolutiondate DESC"
    ));

    let search = json_object_without_empty_values([
        ("jql", jql.into()),
        ("maxResults", Value::Int(2)),
        ("fields", Value::new_untyped_list(vec!["status".into()])),
    ]);
    let search_url = match jira.is_cloud {
        true => format!(
            "{}/search/jql",
            api_url.replace("/rest/api/2", "/rest/api/3")
        ),
        false => format!("{api_url}/search"),
    };

    let mut fields = BTreeMap::new();
    for (name, value) in &jira.custom_fields {
        fields.insert(
            name.clone(),
            context
                .renderer
                .render_nested_templates(&value.0)
                .map_err(|error| format!("fields: {name}: {error}"))?,
        );
    }

    let mut labels = vec![label];
    for label in &jira.labels {
        labels.push(render("labels", label)?);
    }
    labels.sort();
    let name_object = |name: String| {
        if name.is_empty() {
            Value::Nil
        } else {
            json_object_without_empty_values([("name", name.into())])
        }
    };

    let description = truncate_chars(&render("description", &jira.description.template)?, 32_767);
    let description = match api_url.ends_with("/3") && !description.trim().is_empty() {
        false => description.into(),
        // API v3 expects the description as a JSON document.
        true => match golang::yaml::parse_yaml_document(&description).map(|node| node.to_value()) {
            Ok(document @ Value::Map(_)) => document,
            _ => return Err("description template: invalid JSON for API v3".into()),
        },
    };

    let text_fields = [
        (
            "summary",
            truncate_chars(&render("summary", &jira.summary.template)?, 255).into(),
            jira.summary.enable_update,
        ),
        ("description", description, jira.description.enable_update),
    ];
    let standard_fields = [
        (
            "project",
            json_object_without_empty_values([("key", project.into())]),
        ),
        ("issuetype", name_object(render_field("issue_type")?)),
        ("priority", name_object(render_field("priority")?)),
        (
            "labels",
            Value::new_untyped_list(labels.into_iter().map(Value::from).collect()),
        ),
    ];

    let issue = |is_update: bool| {
        let text_fields = text_fields
            .iter()
            .filter(|(.., update)| !is_update || *update);
        let issue_fields = standard_fields
            .iter()
            .cloned()
            .chain(text_fields.map(|(name, value, _)| (*name, value.clone())));
        let mut issue_fields = json_object_without_empty_values(issue_fields)
            .as_map_entries()
            .cloned()
            .unwrap_or_default();
        issue_fields.extend(fields.clone());
        json_object_without_empty_values([("fields", Value::new_untyped_map(issue_fields))])
    };

    Ok(JiraExchange {
        step: Step::Search,
        is_firing,
        search: context.json_post_request(search_url, &search)?,
        create: context.json_post_request(format!("{api_url}/issue"), &issue(false))?,
        update: Request {
            method: "PUT",
            ..context.json_post_request(api_url.as_str(), &issue(true))?
        },
        transitions: (reopen, render_field("resolve_transition")?),
        api_url,
    })
}

impl JiraExchange {
    fn build_jira_api_request(
        &self,
        path: &str,
        method: &'static str,
        body: &Value,
    ) -> Result<Request, RetryDecision> {
        let body = if method == "GET" {
            String::new()
        } else {
            golang::encode_go_value_as_json(body).map_err(RetryDecision::Failed)?
        };
        let url = http_client::Secret::new(format!("{}/{path}", self.api_url));
        Ok(Request {
            method,
            url,
            body,
            ..self.create.clone()
        })
    }

    pub(super) fn next_jira_request(
        &mut self,
        response: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        let json = response.map(ServiceResponse::body_json).unwrap_or_default();
        let field = |value: &Value, path: &[&str]| -> Option<Value> {
            path.iter().try_fold(value.clone(), |value, name| {
                value.as_map_entries()?.get(*name).cloned()
            })
        };
        let text = |value: &Value, path: &[&str]| -> String {
            field(value, path)
                .as_ref()
                .and_then(Value::as_text)
                .unwrap_or_default()
                .to_owned()
        };
        let find_item = |name: &str, predicate: &dyn Fn(&Value) -> bool| -> Option<Value> {
            field(&json, &[name])?
                .as_list_items()?
                .iter()
                .find(|item| predicate(item))
                .cloned()
        };

        match std::mem::replace(&mut self.step, Step::Finished) {
            Step::Search => {
                self.step = Step::SearchSent;
                Ok(Some(self.search.clone()))
            }
            // Treating an unparsable response as "no issue found" would create a duplicate issue.
            Step::SearchSent if json.as_map_entries().is_none() => Err(RetryDecision::Retry(
                None,
                "the response to the search for the issue is not JSON".into(),
            )),
            Step::SearchSent => {
                let Some(issue) = find_item("issues", &|_| true) else {
                    // No issue is created for a group that has already resolved.
                    return Ok(self.is_firing.then(|| self.create.clone()));
                };

                let key = text(&issue, &["key"]);
                let status = text(&issue, &["fields", "status", "statusCategory", "key"]);
                let transition = match (self.is_firing, status == "done") {
                    (true, true) => self.transitions.0.clone(),
                    (false, false) => self.transitions.1.clone(),
                    _ => String::new(),
                };

                let url = http_client::Secret::new(format!("{}/issue/{key}", self.api_url));
                self.step = if transition.is_empty() {
                    Step::Finished
                } else {
                    Step::UpdateSent(key, transition)
                };
                Ok(Some(Request {
                    url,
                    ..self.update.clone()
                }))
            }
            Step::UpdateSent(key, transition) => {
                let request = self.build_jira_api_request(
                    &format!("issue/{key}/transitions"),
                    "GET",
                    &Value::Nil,
                )?;
                self.step = Step::TransitionsRequested(key, transition);
                Ok(Some(request))
            }
            Step::TransitionsRequested(key, transition) => {
                let found = find_item("transitions", &|item| text(item, &["name"]) == transition);
                let Some(found) = found else {
                    return Err(RetryDecision::Failed(format!(
                        "can't find transition {transition} for issue {key}"
                    )));
                };
                let body = json_object_without_empty_values([(
                    "transition",
                    json_object_without_empty_values([("id", text(&found, &["id"]).into())]),
                )]);
                self.build_jira_api_request(&format!("issue/{key}/transitions"), "POST", &body)
                    .map(Some)
            }
            Step::Finished => Ok(None),
        }
    }
}
