//! Reads the AWS shared files `~/.aws/config` and `~/.aws/credentials`.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use crate::auth::environment::Environment;

/// The properties of one section of an AWS config or credentials file. A nested property is named
/// `parent.key`.
#[derive(Default)]
pub(super) struct Profile(BTreeMap<String, String>);

impl Profile {
    /// Returns the value of a property, or an empty string if it is not set.
    pub(super) fn get(&self, key: &str) -> &str {
        self.0.get(key).map_or("", String::as_str)
    }

    pub(super) fn has_nonempty_property(&self, key: &str) -> bool {
        !self.get(key).is_empty()
    }
}

/// Reads the AWS profiles and the `services NAME` sections, keyed by name. The credentials file
/// takes precedence over the config file.
pub(super) async fn load_profiles(environment: &Environment) -> BTreeMap<String, Profile> {
    let mut profiles: BTreeMap<String, Profile> = BTreeMap::new();
    for (header, properties) in
        parse_ini(&read_shared_file(environment, "AWS_CONFIG_FILE", "config").await)
    {
        let is_plain = header == "default" || header.starts_with("services ");
        // `[profile default]` sorts after `[default]`, and replaces it.
        if let Some(name) = header
            .strip_prefix("profile ")
            .or(is_plain.then_some(&*header))
        {
            profiles.insert(name.to_owned(), Profile(properties));
        }
    }

    for (name, properties) in parse_ini(
        &read_shared_file(environment, "AWS_SHARED_CREDENTIALS_FILE", "credentials").await,
    ) {
        let profile = &mut profiles.entry(name).or_default().0;
        if properties.contains_key("aws_access_key_id") {
            profile.remove("aws_session_token");
        }
        profile.extend(properties);
    }
    profiles
}

/// Reads the AWS config or credentials file. Like the SDK, treats a missing or unreadable file as
/// empty.
async fn read_shared_file(environment: &Environment, variable: &str, name: &str) -> String {
    let path = match (environment.get(variable), environment.get("HOME")) {
        ("", "") => return String::new(),
        ("", home) => Path::new(home).join(".aws").join(name),
        (file, _) => file.into(),
    };
    match tokio::fs::read(&path).await {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) => {
            if error.kind() != ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "ignoring an unreadable AWS configuration file");
            }
            String::new()
        }
    }
}

/// Parses a file in the INI dialect of AWS into its sections. Lines that are neither headers nor
/// properties are skipped.
pub fn parse_ini(text: &str) -> BTreeMap<String, BTreeMap<String, String>> {
    /// The maximum length of an INI key that has nested keys. No AWS service has a longer name, and
    /// every nested key stores a copy of it.
    const MAX_PARENT_LEN: usize = 64;
    let mut sections: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    let mut section = None;
    let mut parent = String::new();

    for line in text.trim_start_matches('\u{feff}').lines() {
        let bare = line.split(['#', ';']).next().unwrap_or_default().trim();
        if let Some(header) = bare
            .strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
        {
            let header = header.split_whitespace().collect::<Vec<_>>().join(" ");
            section = Some(sections.entry(header).or_default());
            parent.clear();
            continue;
        }

        let (Some(section), true) = (&mut section, bare.contains(['=', ':'])) else {
            continue;
        };
        // In a value, a comment starts only after white space.
        let end = [" #", " ;", "\t#", "\t;"]
            .into_iter()
            .filter_map(|mark| line.find(mark))
            .min();
        let Some((key, value)) = line[..end.unwrap_or(line.len())].split_once(['=', ':']) else {
            continue;
        };
        let key = key.trim().to_lowercase();
        let value = value.trim();
        let unquoted = ['"', '\'']
            .into_iter()
            .find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
        let value = unquoted.unwrap_or(value).to_owned();

        if line.starts_with([' ', '\t']) && !parent.is_empty() {
            section.insert(format!("{parent}.{key}"), value);
        } else {
            parent = if value.is_empty() && key.len() <= MAX_PARENT_LEN {
                key.clone()
            } else {
                String::new()
            };
            section.insert(key, value);
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ini_files_are_parsed_like_in_the_aws_sdk() {
        let text = "global = 1\r\n [ profile \t a ] ; note\r\nRegion: eu-1 # note\r\n  indented = 'x'\n# a = b\nnoise\n\
                    secret=a#b;c=\nsts =\n  endpoint_url = http://h:1\n[profile a]\nquoted = \"y\"\n";
        let sections = parse_ini(text);
        let shown: Vec<String> = sections["profile a"]
            .iter()
            .map(|(k, v)| format!("{k}={v}"))
            .collect();
        assert_eq!(
            shown,
            [
                "indented=x",
                "quoted=y",
                "region=eu-1",
                "secret=a#b;c=",
                "sts=",
                "sts.endpoint_url=http://h:1"
            ]
        );
        assert_eq!(sections.len(), 1);
    }
}
