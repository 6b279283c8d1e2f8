//! The environment variables, and the files that they name, that cloud SDKs read.

use std::collections::BTreeMap;
use std::path::Path;

use crate::api::ApiError;
use crate::secret::Secret;

/// Variables of the environment that say how to ask a cloud.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment(BTreeMap<&'static str, Secret>);

impl Environment {
    /// Those of `names` that `look_up` knows.
    pub fn of(names: &[&'static str], look_up: &dyn Fn(&str) -> Option<String>) -> Self {
        let one = |name: &&'static str| {
            let value = look_up(name).filter(|value| !value.is_empty())?;
            Some((*name, Secret::new(value)))
        };
        Self(names.iter().filter_map(one).collect())
    }

    /// The value of a variable; empty when it is not set.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", Secret::expose)
    }
}

/// The text of a file that a cloud's tools wrote or that the environment names.
pub async fn read(path: &Path) -> Result<String, ApiError> {
    let content = tokio::fs::read_to_string(path).await;
    content.map_err(|error| ApiError::other(format!("{}: {error}", path.display())))
}
