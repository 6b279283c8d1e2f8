//! Reads the pages of lists in the JSON APIs of cloud providers.

use http_client::api::ApiError;
use serde_json::Value;

/// Removes the array `name` from a response page and returns its items. A page that is not an
/// object is an error instead of an empty list, which would remove all targets.
pub(crate) fn take_page_items(page: &mut Value, name: &str) -> Result<Vec<Value>, ApiError> {
    let Value::Object(fields) = page else {
        return Err(ApiError::from_message(format!(
            "the response is not a JSON object with the list {name:?}"
        )));
    };
    Ok(match fields.remove(name) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn page_that_is_not_an_object_is_an_error() {
        for mut page in [json!([]), json!("maintenance"), json!(1), json!(null)] {
            assert!(take_page_items(&mut page, "servers").is_err(), "{page}");
        }
        let items = take_page_items(&mut json!({"servers": [1]}), "servers");
        assert_eq!(items.unwrap(), [json!(1)]);
    }
}
