//! The list of all kinds of records, which keeps a new one from being stored without a sample in
//! `tests/stored`.

use storage::MetaWrite;

/// Returns the key of a record among `writes` whose kind is not listed.
pub(crate) fn find_unlisted_key(writes: &[MetaWrite]) -> Option<String> {
    let is_listed = |key: &str| {
        include_str!("record_kinds.txt").lines().any(|kind| {
            let mut segments = key.split('/');
            (kind.split('/')).all(|it| segments.next().is_some_and(|own| it == "*" || it == own))
        })
    };
    writes.iter().find_map(|write| match write {
        MetaWrite::Put { key, .. } => {
            let key = String::from_utf8_lossy(key);
            (!is_listed(&key)).then(|| key.into_owned())
        }
        MetaWrite::Delete { .. } => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_segments_of_a_listed_kind_match() {
        for (key, is_listed) in [
            ("map", true),
            ("member/01", true),
            ("duty/data/cold/01/files/2/3", true),
            ("maps", false),
            ("duty/data/cold/01", false),
            ("duty/data/rules/new/1", false),
        ] {
            let (bytes, value) = (key.into(), Vec::new());
            let unlisted = find_unlisted_key(&[MetaWrite::Put { key: bytes, value }]);
            assert_eq!(unlisted.is_none(), is_listed, "{key}");
        }
    }
}
