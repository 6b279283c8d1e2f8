//! The environment variables, and the files that they name, that cloud SDKs read.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use crate::api::ApiError;
use crate::secret::Secret;

/// A function that returns the value of an environment variable.
pub type EnvLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The values of some environment variables, read when the configuration was loaded.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Environment {
    listed: BTreeMap<&'static str, Secret>,
    unlisted: BTreeMap<&'static str, Secret>,
}

impl Environment {
    /// Reads the environment variables named in `listed` and `unlisted`. Only the `listed` ones
    /// appear in the `Debug` output. Nodes of different versions compare that output, so it must
    /// not change, and new variables belong in `unlisted`.
    pub(super) fn read(
        listed: &[&'static str],
        unlisted: &[&'static str],
        look_up: EnvLookup<'_>,
    ) -> Self {
        let read_variable = |name: &&'static str| {
            let value = look_up(name).filter(|value| !value.is_empty())?;
            Some((*name, Secret::new(value)))
        };
        let read_all = |names: &[&'static str]| names.iter().filter_map(read_variable).collect();
        Self {
            listed: read_all(listed),
            unlisted: read_all(unlisted),
        }
    }

    /// Returns the value of a variable, or an empty string if it is not set.
    pub fn get(&self, name: &str) -> &str {
        self.listed
            .get(name)
            .or_else(|| self.unlisted.get(name))
            .map_or("", Secret::expose)
    }
}

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Environment").field(&self.listed).finish()
    }
}

/// Returns the first value that is not empty.
pub(super) fn first_non_empty_string<const N: usize>(values: [&str; N]) -> &str {
    values
        .into_iter()
        .find(|value| !value.is_empty())
        .unwrap_or_default()
}

/// Reads a file with credentials as text. The error names the file.
pub async fn read_credentials_file(path: &Path) -> Result<String, ApiError> {
    let content = tokio::fs::read(path).await;
    let content =
        content.map_err(|error| ApiError::from_message(format!("{}: {error}", path.display())))?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_names_only_listed_variables() {
        let environment = Environment::read(&["A"], &["B"], &|name| Some(name.to_lowercase()));
        assert_eq!(
            (
                environment.get("A"),
                environment.get("B"),
                environment.get("C")
            ),
            ("a", "b", "")
        );
        assert_eq!(
            format!("{environment:?}"),
            r#"Environment({"A": <secret>})"#
        );
    }
}
