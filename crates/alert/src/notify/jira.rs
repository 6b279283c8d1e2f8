//! Jira: one issue per group, identified by a label. It is created when alerts fire, updated with new texts, and moved
//! through the configured transitions when all alerts resolve or fire again.

use std::collections::BTreeMap;

use golang::Value;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, object, truncated};
use crate::config::Jira;

/// The requests, by the answers.
#[derive(Clone, Debug, PartialEq)]
pub struct JiraExchange {
    at: Step,
    api: String,
    fires: bool,
    search: Request,
    create: Request,
    /// Its URL still lacks the issue's key.
    update: Request,
    /// The names of the transitions for an issue that is opened again, and for one that is closed; empty = none.
    transitions: (String, String),
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Search,
    Found,
    /// The issue's key, and the transition that it is to go through.
    Updated(String, String),
    Transitions(String, String),
    Over,
}

pub(super) fn build(jira: &Jira, ask: &MessageContext<'_>) -> Result<JiraExchange, String> {
    let render =
        |key: &str, text: &str| ask.texts.text(text).map_err(|error| format!("{key} template: {error}"));
    let text = |key: &str| render(key, jira.texts.get(key));
    let api = jira.url.trim_end_matches('/').to_owned();
    let (project, label) = (text("project")?, format!("ALERT{{{}}}", ask.key));
    let fires = ask.told.status() == "firing";

    let mut jql = String::new();
    let reopen = text("reopen_transition")?;
    let wont_fix = text("wont_fix_resolution")?;
    if !wont_fix.is_empty() {
        jql.push_str(&format!("(resolution is EMPTY or resolution != {}) and ", golang::quote(&wont_fix)));
    }
    if fires && !reopen.is_empty() && jira.reopen_minutes > 0 {
        let minutes = jira.reopen_minutes;
        jql.push_str(&format!("(resolutiondate is EMPTY OR resolutiondate >= -{minutes}m) and "));
    } else {
        jql.push_str("statusCategory != Done and ");
    }
    let (quoted, label_quoted) = (golang::quote(&project), golang::quote(&label));
    jql.push_str(&format!(
        "project={quoted} and labels={label_quoted} order by status ASC,resolutiondate DESC"
    ));
    let search = object([
        ("jql", jql.into()),
        ("maxResults", Value::Int(2)),
        ("fields", Value::any_list(vec!["status".into()])),
    ]);
    let search_url = match jira.is_cloud {
        true => format!("{}/search/jql", api.replace("/rest/api/2", "/rest/api/3")),
        false => format!("{api}/search"),
    };

    let mut fields = BTreeMap::new();
    for (name, value) in &jira.custom {
        fields.insert(
            name.clone(),
            ask.texts.deep(&value.0).map_err(|error| format!("fields: {name}: {error}"))?,
        );
    }
    let mut labels = vec![label];
    for label in &jira.labels {
        labels.push(render("labels", label)?);
    }
    labels.sort();
    let named = |name: String| if name.is_empty() { Value::Nil } else { object([("name", name.into())]) };
    let description = truncated(&render("description", &jira.description.template)?, 32_767);
    let description = match api.ends_with("/3") && !description.trim().is_empty() {
        false => description.into(),
        // The newer API takes documents.
        true => match golang::yaml::parse(&description).map(|node| node.to_value()) {
            Ok(document @ Value::Map(_)) => document,
            _ => return Err("description template: invalid JSON for API v3".into()),
        },
    };
    let texts = [
        ("summary", truncated(&render("summary", &jira.summary.template)?, 255).into(), jira.summary.update),
        ("description", description, jira.description.update),
    ];
    let own = [
        ("project", object([("key", project.into())])),
        ("issuetype", named(text("issue_type")?)),
        ("priority", named(text("priority")?)),
        ("labels", Value::any_list(labels.into_iter().map(Value::from).collect())),
    ];
    let issue = |known: bool| {
        let texts = texts.iter().filter(|(.., update)| !known || *update);
        let all = own.iter().cloned().chain(texts.map(|(name, value, _)| (*name, value.clone())));
        let mut all = object(all).entries().cloned().unwrap_or_default();
        all.extend(fields.clone());
        object([("fields", Value::any_map(all))])
    };
    Ok(JiraExchange {
        at: Step::Search,
        fires,
        search: ask.post(search_url, &search)?,
        create: ask.post(format!("{api}/issue"), &issue(false))?,
        update: Request { method: "PUT", ..ask.post(api.as_str(), &issue(true))? },
        transitions: (reopen, text("resolve_transition")?),
        api,
    })
}

impl JiraExchange {
    fn request(&self, path: &str, method: &'static str, body: &Value) -> Result<Request, RetryDecision> {
        let body = if method == "GET" {
            String::new()
        } else {
            golang::to_json(body).map_err(RetryDecision::Failed)?
        };
        let url = http_client::Secret::new(format!("{}/{path}", self.api));
        Ok(Request { method, url, body, ..self.create.clone() })
    }

    pub(super) fn next(
        &mut self,
        answer: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        let json = answer.map(ServiceResponse::json).unwrap_or_default();
        let field = |value: &Value, path: &[&str]| -> Option<Value> {
            path.iter().try_fold(value.clone(), |value, name| value.entries()?.get(*name).cloned())
        };
        let text = |value: &Value, path: &[&str]| -> String {
            field(value, path).as_ref().and_then(Value::as_text).unwrap_or_default().to_owned()
        };
        let first = |name: &str, wanted: &dyn Fn(&Value) -> bool| -> Option<Value> {
            field(&json, &[name])?.items()?.iter().find(|item| wanted(item)).cloned()
        };
        match std::mem::replace(&mut self.at, Step::Over) {
            Step::Search => {
                self.at = Step::Found;
                Ok(Some(self.search.clone()))
            }
            // Taking this for "no issue" would create a second one.
            Step::Found if json.entries().is_none() => {
                Err(RetryDecision::Again(None, "the response to the search for the issue is not JSON".into()))
            }
            Step::Found => {
                let Some(issue) = first("issues", &|_| true) else {
                    // Of what is over before there was an issue there is nothing to say.
                    return Ok(self.fires.then(|| self.create.clone()));
                };
                let (key, status) =
                    (text(&issue, &["key"]), text(&issue, &["fields", "status", "statusCategory", "key"]));
                let transition = match (self.fires, status == "done") {
                    (true, true) => self.transitions.0.clone(),
                    (false, false) => self.transitions.1.clone(),
                    _ => String::new(),
                };
                let url = http_client::Secret::new(format!("{}/issue/{key}", self.api));
                self.at = if transition.is_empty() { Step::Over } else { Step::Updated(key, transition) };
                Ok(Some(Request { url, ..self.update.clone() }))
            }
            Step::Updated(key, transition) => {
                let request = self.request(&format!("issue/{key}/transitions"), "GET", &Value::Nil)?;
                self.at = Step::Transitions(key, transition);
                Ok(Some(request))
            }
            Step::Transitions(key, transition) => {
                let found = first("transitions", &|item| text(item, &["name"]) == transition);
                let Some(found) = found else {
                    return Err(RetryDecision::Failed(format!(
                        "can't find transition {transition} for issue {key}"
                    )));
                };
                let body = object([("transition", object([("id", text(&found, &["id"]).into())]))]);
                self.request(&format!("issue/{key}/transitions"), "POST", &body).map(Some)
            }
            Step::Over => Ok(None),
        }
    }
}
