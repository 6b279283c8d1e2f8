//! Form-encoded bodies (`a=b&c=d`).

/// Their media type.
pub(super) const MEDIA: &str = "application/x-www-form-urlencoded";

/// The pairs whose values are not empty.
pub(super) fn encode<N: AsRef<str>, V: AsRef<str>>(pairs: &[(N, V)]) -> String {
    let given = pairs.iter().filter(|(_, value)| !value.as_ref().is_empty());
    given
        .map(|(name, value)| {
            format!("{}={}", golang::query_escape(name.as_ref()), golang::query_escape(value.as_ref()))
        })
        .collect::<Vec<_>>()
        .join("&")
}
