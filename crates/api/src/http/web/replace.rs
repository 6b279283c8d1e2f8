//! Applies a reloaded web configuration, unless it would admit a client that the previous one rejected.
//!
//! An editor that truncates the file before writing, or a full disk that cuts it short, must not remove the passwords. An
//! intended change of that kind needs a restart.

use std::sync::{Arc, OnceLock};

use model::seam::Clock;
use prometheus_client::metrics::gauge::Gauge;

use super::{ClientAuth, Web, WebSettings, WebSource};
use crate::banner::Notifications;

/// Shown at the top of pages while the last load of the web configuration had failed.
const RELOAD_FAILED: &str = "Web configuration reload has failed.";

/// Where the outcome of loads is shown. Nowhere until the HTTP interface is built.
#[derive(Default)]
pub(super) struct ReloadReporter(OnceLock<Shown>);

struct Shown {
    successful: Gauge,
    notifications: Arc<Notifications>,
    clock: Arc<dyn Clock>,
}

impl ReloadReporter {
    /// From here on they are shown there.
    fn to(&self, successful: Gauge, notifications: Arc<Notifications>, clock: Arc<dyn Clock>) {
        successful.set(1);
        // The first interface is the one that is asked.
        let _ = self.0.set(Shown { successful, notifications, clock });
    }

    fn set(&self, successful: bool) {
        let Some(shown) = self.0.get() else { return };
        shown.successful.set(successful.into());
        shown.notifications.set(RELOAD_FAILED, !successful, shown.clock.now_ms());
    }
}

impl Web {
    /// From here on the outcome of loads is shown there; what was shown first stays.
    pub(crate) fn report_to(
        &self,
        successful: Gauge,
        notifications: Arc<Notifications>,
        clock: Arc<dyn Clock>,
    ) {
        self.reports.to(successful, notifications, clock);
    }
}

/// Puts what was loaded into force; says whether it differs from what was. Fails, and changes nothing, when it could not be
/// loaded, switches TLS on or off, or lets in whom the configuration before kept out. The outcome shows as the metric
/// `isobar_web_config_last_reload_successful`, and at the top of pages while it is a failure.
pub fn replace(source: &WebSource, loaded: Result<Web, String>) -> Result<bool, String> {
    let before = source.load_full();
    let outcome = loaded.and_then(|loaded| {
        if loaded.settings == before.settings {
            return Ok(false);
        }
        if loaded.tls.is_some() != before.tls.is_some() {
            return Err("enabling or disabling TLS requires a restart".to_owned());
        }
        if let Some(loss) = loss(&before.settings, &loaded.settings) {
            return Err(format!(
                "{loss}; a reload rejects this change, because a partly written or truncated file looks the same. If it is \
                 intended, restart the node"
            ));
        }
        source.store(Arc::new(Web { reports: Arc::clone(&before.reports), ..loaded }));
        Ok(true)
    });
    before.reports.set(outcome.is_ok());
    outcome
}

/// What of the protection that `before` gave `after` lacks, if anything: whom it lets in.
fn loss(before: &WebSettings, after: &WebSettings) -> Option<String> {
    if !before.users.is_empty() && !after.requires_credentials() {
        let count = before.users.len();
        return Some(format!(
            "basic_auth_users is missing (it had {count}): requests would need no password"
        ));
    }
    if before.requires_credentials() && !after.requires_credentials() {
        return Some("isobar.bearer_tokens is missing: requests would need no token".to_owned());
    }
    if let Some(user) =
        before.user_roles.keys().find(|user| after.has_user(user) && !after.user_roles.contains_key(*user))
    {
        return Some(format!("isobar.user_roles lacks {user:?}, who would have every role"));
    }
    let untied = before
        .user_tenants
        .keys()
        .find(|user| after.has_user(user) && !after.user_tenants.contains_key(*user));
    if let Some(user) = untied {
        return Some(format!("isobar.user_tenants lacks {user:?}, who could use every tenant"));
    }
    let (before, after) = (before.tls.as_ref()?, after.tls.as_ref()?);
    if strength(after.client_auth) < strength(before.client_auth) {
        let (was, is) = (before.client_auth, after.client_auth);
        return Some(format!(
            "client_auth_type is {is:?} instead of {was:?}: clients could connect without a verified certificate"
        ));
    }
    if before.client_allowed_sans.is_some() && after.client_allowed_sans.is_none() {
        return Some(
            "client_allowed_sans is missing: any certificate signed by client_ca would be accepted".into(),
        );
    }
    None
}

/// How much is asked of clients: nothing that counts, a certificate, a good one.
fn strength(auth: ClientAuth) -> u8 {
    match auth {
        ClientAuth::NoClientCert | ClientAuth::RequestClientCert | ClientAuth::VerifyClientCertIfGiven => 0,
        ClientAuth::RequireAnyClientCert => 1,
        ClientAuth::RequireAndVerifyClientCert => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::web::TlsServerSettings;

    fn settings(users: &[&str], tied: &[&str], tls: Option<TlsServerSettings>) -> WebSettings {
        WebSettings {
            users: users.iter().map(|user| ((*user).to_owned(), "hash".to_owned())).collect(),
            user_tenants: tied.iter().map(|user| ((*user).to_owned(), Vec::new())).collect(),
            tls,
            ..WebSettings::default()
        }
    }

    #[test]
    fn what_lets_somebody_in_is_a_loss_and_other_changes_are_none() {
        let tls = |client_auth, sans: Option<&str>| {
            let client_allowed_sans = sans.map(|name| vec![name.to_owned()]);
            Some(TlsServerSettings { client_auth, client_allowed_sans, ..TlsServerSettings::default() })
        };
        use ClientAuth::{NoClientCert, RequireAndVerifyClientCert as Verify, RequireAnyClientCert as Any};
        let full = settings(&["a", "b"], &["b"], tls(Verify, Some("x")));
        for (after, words) in [
            (settings(&[], &[], tls(Verify, Some("x"))), Some("basic_auth_users is missing (it had 2)")),
            (settings(&["a", "b"], &[], tls(Verify, Some("x"))), Some("isobar.user_tenants lacks \"b\"")),
            (settings(&["b"], &["b"], tls(Any, Some("x"))), Some("RequireAnyClientCert instead of")),
            (settings(&["b"], &["b"], tls(NoClientCert, Some("x"))), Some("NoClientCert instead of")),
            (settings(&["b"], &["b"], tls(Verify, None)), Some("client_allowed_sans is missing")),
            (settings(&["a"], &[], tls(Verify, Some("y"))), None),
            (settings(&["a", "b", "c"], &["a", "b"], tls(Verify, Some("x"))), None),
        ] {
            let found = loss(&full, &after);
            assert_eq!(found.is_some(), words.is_some(), "{found:?}");
            assert!(found.unwrap_or_default().contains(words.unwrap_or("")), "{words:?}");
        }
        let nobody = WebSettings::default();
        assert_eq!(loss(&nobody, &full), None);
        assert_eq!(loss(&nobody, &nobody), None);
    }
}
