//! Discovery at hosting providers, whose APIs are alike: a configured token, JSON and paginated
//! lists.

pub mod digitalocean;
pub mod hetzner;
pub mod ionos;
pub mod linode;
pub mod ovhcloud;
pub mod scaleway;
pub mod vultr;

use http_client::api::{Api, ApiError};
use serde_json::Value;

use crate::meta_labels::{MetaLabels, join_with_enclosing_separators, json_array_to_strings};
use crate::pages::take_page_items;

/// Fetches all pages and returns the items of their array `name`. The page number is appended to
/// `url`. `has_next_page` receives a page and its item count.
async fn fetch_paginated_api_items(
    api: &Api,
    url: &str,
    name: &str,
    has_next_page: impl Fn(&Value, usize) -> bool,
) -> Result<Vec<Value>, ApiError> {
    let mut items = Vec::new();
    for number in 1_u32.. {
        let mut page: Value = api.get_json(&format!("{url}{number}")).await?;
        let page_items = take_page_items(&mut page, name)?;
        let count = page_items.len();
        items.extend(page_items);
        if count == 0 || !has_next_page(&page, count) {
            break;
        }
    }
    Ok(items)
}

/// Sets a label to the values of a JSON array, with commas between and around them, unless the
/// array is empty.
pub(crate) fn set_comma_separated_label(labels: &mut MetaLabels, name: &str, list: &Value) {
    let values = json_array_to_strings(list);
    if !values.is_empty() {
        labels.set(name, join_with_enclosing_separators(&values, ","));
    }
}
