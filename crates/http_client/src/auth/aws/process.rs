//! Runs the `credential_process` of a profile.

use std::io::{self, Read as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::Value;

use super::Keys;
use crate::api::ApiError;
use crate::auth::token::transient_error;

const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_OUTPUT: u64 = 1 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Kills the process on a timeout, or when the request that needed it is cancelled.
struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // `kill` and `wait` fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs `command` and returns the keys that it prints. Errors show neither the command nor its
/// output, which may contain secrets.
pub(super) async fn aws_keys_from_credential_process(command: &str) -> Result<Keys, ApiError> {
    let error = |reason: String| transient_error(format!("credential_process: {reason}"));
    let output = tokio::time::timeout(TIMEOUT, run_aws_credential_process(command)).await;
    let output = output.map_err(|_| error(format!("no result within {TIMEOUT:?}")))?;
    let output: Value =
        serde_json::from_slice(&output.map_err(|e| error(e.to_string()))?).unwrap_or_default();
    if output["Version"] != 1 {
        return Err(error(
            "the output is not a JSON object with Version 1".into(),
        ));
    }
    Keys::from_credentials_response(&output, "SessionToken").map_err(|e| error(e.to_string()))
}

async fn run_aws_credential_process(command: &str) -> io::Result<Vec<u8>> {
    let child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn();
    let mut child = KillOnDrop(child?);
    let stdout = child.0.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;

    let read = tokio::task::spawn_blocking(move || {
        let mut output = Vec::new();
        stdout
            .take(MAX_OUTPUT)
            .read_to_end(&mut output)
            .map(|_| output)
    });
    let output = read.await??;

    loop {
        match child.0.try_wait()? {
            Some(status) if status.success() => return Ok(output),
            Some(status) => return Err(io::Error::other(status.to_string())),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}
