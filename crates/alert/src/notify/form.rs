//! Encodes request bodies as URL-encoded forms (`a=b&c=d`).

/// The media type of form-encoded bodies.
pub(super) const CONTENT_TYPE: &str = "application/x-www-form-urlencoded";

/// Form-encodes the pairs whose values are not empty.
pub(super) fn encode_form_body<N: AsRef<str>, V: AsRef<str>>(pairs: &[(N, V)]) -> String {
    let non_empty = pairs.iter().filter(|(_, value)| !value.as_ref().is_empty());
    non_empty
        .map(|(name, value)| {
            format!(
                "{}={}",
                golang::query_escape(name.as_ref()),
                golang::query_escape(value.as_ref())
            )
        })
        .collect::<Vec<_>>()
        .join("&")
}
