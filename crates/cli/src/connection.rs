//! The defaults of `--server`, `--http.config.file` and `--token-file`, which the environment can set.

use std::path::{Path, PathBuf};

/// The variable with the default of `--server`.
const SERVER_VARIABLE: &str = "ISOBAR_SERVER";

/// The variable with the HTTP client configuration file of the default server.
const HTTP_CONFIG_VARIABLE: &str = "ISOBAR_HTTP_CONFIG_FILE";

/// The variable with the operator token's file of the default server.
const TOKEN_FILE_VARIABLE: &str = "ISOBAR_TOKEN_FILE";

#[allow(clippy::disallowed_methods, reason = "this is the command line")]
fn read_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the URL of the server that a command contacts without `--server`.
pub(crate) fn default_server() -> String {
    read_variable(SERVER_VARIABLE).unwrap_or_else(|| "http://localhost:9090".to_owned())
}

/// Returns the HTTP client configuration file for `server`.
pub(crate) fn http_config_file_for(server: &str, from_flag: Option<&Path>) -> Option<PathBuf> {
    credentials_file_for(server, from_flag, HTTP_CONFIG_VARIABLE)
}

/// Returns the header with the operator token for `server`, as `NAME=VALUE`, if it has a token file.
pub(crate) fn token_header(
    server: &str,
    from_flag: Option<&Path>,
) -> Result<Option<String>, String> {
    let Some(file) = credentials_file_for(server, from_flag, TOKEN_FILE_VARIABLE) else {
        return Ok(None);
    };
    let token =
        std::fs::read_to_string(&file).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(Some(format!("X-Isobar-Operator-Token={}", token.trim())))
}

/// Returns the file from the command line, or else the one from the environment. The latter applies
/// only to the default server, so that its credentials are never sent to another one.
fn credentials_file_for(server: &str, from_flag: Option<&Path>, variable: &str) -> Option<PathBuf> {
    if let Some(file) = from_flag {
        return Some(file.to_owned());
    }
    if server.trim_end_matches('/') != default_server().trim_end_matches('/') {
        return None;
    }
    read_variable(variable).map(PathBuf::from)
}
