//! The operator token: a random file in the data directory. Whoever can read it can also read and
//! delete the node's data, so it allows cluster operations, backups and snapshots without
//! `--web.enable-admin-api`.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::{constant_time, rand};
use axum::extract::FromRequestParts;
use http::request::Parts;

use super::access::Caller;
use super::web::Role;
use crate::error::{ApiError, ErrorKind};
use crate::state::ApiState;

const HEADER: &str = "x-isobar-operator-token";
/// The beginnings of the paths on which the token counts.
const PATHS: [&str; 3] = [
    "/api/v1/cluster/",
    "/api/v1/admin/tsdb/backup/",
    "/api/v1/admin/tsdb/snapshot",
];
const RANDOM_BYTES: usize = 32;

/// The operator token of this node.
#[derive(Clone)]
pub struct OperatorToken(String);

impl std::fmt::Debug for OperatorToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("OperatorToken")
    }
}

impl OperatorToken {
    /// Reads the token at `path`, or writes a new one if that file is missing or incomplete.
    pub fn read_or_create(path: &Path) -> io::Result<Self> {
        match std::fs::read_to_string(path) {
            Ok(text) if text.trim().len() == 2 * RANDOM_BYTES => {
                return Ok(Self(text.trim().to_owned()));
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let mut bytes = [0; RANDOM_BYTES];
        rand::fill(&mut bytes).map_err(|_| io::Error::other("failed to get random numbers"))?;
        let token = bytes.map(|byte| format!("{byte:02x}")).concat();
        let mut options = std::fs::File::options();
        let mut file = options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        writeln!(file, "{token}")?;
        Ok(Self(token))
    }
}

/// Whether `request` is for an operation that the token allows, and has this node's token.
pub(super) fn has_operator_token(request: &Parts) -> bool {
    let state = request.extensions.get::<Arc<ApiState>>();
    let expected = state.and_then(|state| state.settings.operator_token.as_ref());
    PATHS.iter().any(|it| request.uri.path().starts_with(it))
        && expected
            .zip(request.headers.get(HEADER))
            .is_some_and(|(expected, sent)| {
                constant_time::verify_slices_are_equal(expected.0.as_bytes(), sent.as_bytes())
                    .is_ok()
            })
}

/// The permission to change or back up the cluster, through the admin API or the operator token.
pub(crate) struct ClusterAccess {
    is_admin: bool,
}

impl ClusterAccess {
    /// Fails unless the request may also delete data.
    pub(crate) fn require_admin_api(&self) -> Result<(), ApiError> {
        match self.is_admin {
            true => Ok(()),
            false => Err(ApiError::new(
                ErrorKind::Forbidden,
                "this can delete data, so it needs --web.enable-admin-api and the role admin"
                    .to_owned(),
            )),
        }
    }
}

impl FromRequestParts<Arc<ApiState>> for ClusterAccess {
    type Rejection = ApiError;

    async fn from_request_parts(
        request: &mut Parts,
        state: &Arc<ApiState>,
    ) -> Result<Self, ApiError> {
        let has_role = request.extensions.get::<Caller>().is_none_or(|caller| {
            (caller.restrict_to_roles(&[Role::Admin])).is_ok_and(|it| it.tenants.is_none())
        });
        let is_admin = state.settings.admin_enabled && has_role;
        if is_admin || has_operator_token(request) {
            Ok(Self { is_admin })
        } else if request.headers.contains_key(HEADER) {
            let message = "the operator token is not that of this node".to_owned();
            Err(ApiError::new(ErrorKind::Forbidden, message))
        } else {
            Err(ApiError::feature_disabled("admin APIs disabled"))
        }
    }
}
