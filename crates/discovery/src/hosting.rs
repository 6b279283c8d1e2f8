//! Discovery at hosting providers, whose APIs are alike: a configured token, JSON and paginated lists.

pub mod digitalocean;
pub mod hetzner;
pub mod ionos;
pub mod linode;
pub mod ovhcloud;
pub mod scaleway;
pub mod vultr;

use http_client::api::{Api, ApiError};
use serde_json::Value;

use crate::meta_labels::{MetaLabels, separated, texts};

/// Takes the items called `name` out of an answer.
fn take(page: &mut Value, name: &str) -> Vec<Value> {
    match page[name].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    }
}

/// The items called `name` of all pages. `url` ends where the number of a page goes, and `more` says whether another follows.
async fn pages(
    api: &Api,
    url: &str,
    name: &str,
    more: impl Fn(&Value, usize) -> bool,
) -> Result<Vec<Value>, ApiError> {
    let mut items = Vec::new();
    for number in 1_u32.. {
        let mut page: Value = api.get(&format!("{url}{number}")).await?;
        let new = take(&mut page, name);
        let count = new.len();
        items.extend(new);
        if count == 0 || !more(&page, count) {
            break;
        }
    }
    Ok(items)
}

/// Sets a label to the texts of a list, unless there are none.
pub(crate) fn set_list(labels: &mut MetaLabels, name: &str, list: &Value) {
    let texts = texts(list);
    if !texts.is_empty() {
        labels.set(name, separated(&texts, ","));
    }
}
