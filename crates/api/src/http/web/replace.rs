//! Applies a reloaded web configuration, unless it would admit a client that the previous one
//! rejected.
//!
//! An editor that truncates the file before writing, or a full disk that cuts it short, must not
//! remove the passwords. An intended change of that kind needs a restart.

use std::sync::{Arc, OnceLock};

use model::seam::Clock;
use prometheus_client::metrics::gauge::Gauge;

use super::{ClientAuth, Mapping, Web, WebSettings, WebSource};
use crate::banner::Notifications;
use crate::metrics::ApiMetrics;

/// The banner in the web UI after a failed reload of the web configuration.
const RELOAD_FAILED: &str = "Web configuration reload has failed.";

/// Reports the outcome of web configuration reloads as a metric and a UI banner. Does nothing until
/// the HTTP interface is built.
#[derive(Default)]
pub(super) struct ReloadReporter(OnceLock<ReportTargets>);

struct ReportTargets {
    successful: Gauge,
    certificate_expiry: Gauge,
    notifications: Arc<Notifications>,
    clock: Arc<dyn Clock>,
}

impl ReloadReporter {
    fn report_reload_outcome(&self, successful: bool, active: &WebSettings) {
        let Some(targets) = self.0.get() else { return };
        let expiry =
            (active.tls.as_ref()).and_then(|tls| certs::earliest_certificate_expiry(&tls.cert));
        targets.certificate_expiry.set(expiry.unwrap_or(0));
        targets.successful.set(successful.into());
        targets
            .notifications
            .set_banner_active(RELOAD_FAILED, !successful, targets.clock.now_ms());
    }
}

impl Web {
    /// Sets the gauge and the banner list to which reloads are reported. Only the first call
    /// changes them.
    pub(crate) fn set_reload_gauge_and_banners(
        &self,
        metrics: &ApiMetrics,
        notifications: Arc<Notifications>,
        clock: Arc<dyn Clock>,
    ) {
        let targets = ReportTargets {
            successful: metrics.web_config.clone(),
            certificate_expiry: metrics.certificate_expiry.clone(),
            notifications,
            clock,
        };
        metrics.web_config.set(1);
        // If several HTTP interfaces are built, the first one keeps receiving the reload outcomes.
        if self.reload_reporter.0.set(targets).is_ok() {
            self.reload_reporter
                .report_reload_outcome(true, &self.settings);
        }
    }
}

/// Activates a loaded web configuration, and returns whether it differs from the previous one.
/// Fails without a change if loading failed, if it switches TLS on or off, or if it admits clients
/// that were rejected before. The outcome is reported by the metric
/// `isobar_web_config_last_reload_successful`, and a failure also by a banner in the web UI.
pub fn apply_reloaded_config(
    source: &WebSource,
    loaded: Result<Web, String>,
) -> Result<bool, String> {
    let before = source.load_full();
    let outcome = loaded.and_then(|loaded| {
        if loaded.settings == before.settings {
            return Ok(false);
        }
        if loaded.tls.is_some() != before.tls.is_some() {
            return Err("enabling or disabling TLS requires a restart".to_owned());
        }
        if let Some(weakening) = find_weakened_web_access_control(&before.settings, &loaded.settings) {
            return Err(format!(
                "{weakening}; a reload rejects this change, because a partly written or truncated file looks the same. If it is \
                 intended, restart the node"
            ));
        }
        for verifier in &loaded.jwt_verifiers {
            verifier.inherit_fetched_keys(&before.jwt_verifiers);
        }
        source.store(Arc::new(Web { reload_reporter: Arc::clone(&before.reload_reporter), ..loaded }));
        Ok(true)
    });
    before
        .reload_reporter
        .report_reload_outcome(outcome.is_ok(), &source.load().settings);
    outcome
}

/// Describes how `after` admits clients that `before` rejected, or returns `None` if it does not.
fn find_weakened_web_access_control(before: &WebSettings, after: &WebSettings) -> Option<String> {
    if !before.users.is_empty() && !after.requires_credentials() {
        let count = before.users.len();
        return Some(format!(
            "basic_auth_users is missing (it had {count}): requests would need no password"
        ));
    }
    if !before.tokens.is_empty() && !after.requires_credentials() {
        return Some("isobar.bearer_tokens is missing: requests would need no token".to_owned());
    }
    if let Some(weakening) = find_weakened_single_sign_on(before, after) {
        return Some(weakening);
    }

    if let Some(user) = before
        .user_roles
        .keys()
        .find(|user| after.has_user(user) && !after.user_roles.contains_key(*user))
    {
        return Some(format!(
            "isobar.user_roles lacks {user:?}, who would have every role"
        ));
    }
    let unrestricted = before
        .user_tenants
        .iter()
        .filter_map(|(user, tenants)| tenants.as_ref().and(Some(user)))
        .find(|user| after.has_user(user) && !after.user_tenants.contains_key(*user));
    if let Some(user) = unrestricted {
        return Some(format!(
            "isobar.user_tenants lacks {user:?}, who could use every tenant"
        ));
    }

    let before = before.tls.as_ref()?;
    let after = after.tls.as_ref()?;
    if client_auth_strength(after.client_auth) < client_auth_strength(before.client_auth) {
        let was = before.client_auth;
        let is = after.client_auth;
        return Some(format!(
            "client_auth_type is {is:?} instead of {was:?}: clients could connect without a verified certificate"
        ));
    }
    if before.client_allowed_sans.is_some() && after.client_allowed_sans.is_none() {
        return Some(
            "client_allowed_sans is missing: any certificate signed by client_ca would be accepted"
                .into(),
        );
    }
    None
}

fn find_weakened_single_sign_on(before: &WebSettings, after: &WebSettings) -> Option<String> {
    if !before.jwt_issuers.is_empty() && !after.requires_credentials() {
        return Some("isobar.jwt is missing: requests would need no token".to_owned());
    }
    // Even if other users remain, all users of a proxy that adds its own credentials would get the
    // roles of those.
    if before.trusted_proxy.is_some() && after.trusted_proxy.is_none() {
        return Some(
            "isobar.trusted_proxy is missing: its users would no longer be restricted".to_owned(),
        );
    }

    let skips_verification = |settings: &WebSettings, issuer: &str| {
        let found = settings.jwt_issuers.iter().find(|one| one.issuer == issuer);
        found.map(|one| one.http.tls.insecure_skip_verify)
    };
    for issuer in after.jwt_issuers.iter().map(|one| &one.issuer) {
        if skips_verification(before, issuer) == Some(false)
            && skips_verification(after, issuer) == Some(true)
        {
            return Some(format!(
                "isobar.jwt: {issuer} has insecure_skip_verify: anyone on the network could supply its keys"
            ));
        }
    }

    let is_in = |mapping: &Mapping, settings: &WebSettings| {
        settings.all_mappings().any(|other| other == mapping)
    };
    let removed = before.all_mappings().filter(|old| !is_in(old, after));
    for old in removed {
        let mut added = after.all_mappings().filter(|new| !is_in(new, before));
        if let Some(claim) = added.find_map(|new| find_lost_condition(old, new)) {
            return Some(format!(
                "a mapping has lost its condition on {claim}: more users would get its roles"
            ));
        }
    }
    None
}

/// Returns the claim of a condition that `new` lacks, if it is otherwise the same as `old`.
fn find_lost_condition<'m>(old: &'m Mapping, new: &Mapping) -> Option<&'m String> {
    let is_unchanged = |(claim, values)| old.conditions.get::<String>(claim) == Some(values);
    if old.roles != new.roles
        || old.tenants != new.tenants
        || !new.conditions.iter().all(is_unchanged)
    {
        return None;
    }
    let mut claims = old.conditions.keys();
    claims.find(|claim| !new.conditions.contains_key(*claim))
}

/// Ranks a client certificate policy: 0 requires no certificate, 1 any certificate, 2 a verified
/// one.
fn client_auth_strength(auth: ClientAuth) -> u8 {
    match auth {
        ClientAuth::NoClientCert
        | ClientAuth::RequestClientCert
        | ClientAuth::VerifyClientCertIfGiven => 0,
        ClientAuth::RequireAnyClientCert => 1,
        ClientAuth::RequireAndVerifyClientCert => 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::web::TlsServerSettings;

    fn test_web_settings(
        users: &[&str],
        restricted: &[&str],
        tls: Option<TlsServerSettings>,
    ) -> WebSettings {
        WebSettings {
            users: users
                .iter()
                .map(|user| ((*user).to_owned(), "hash".to_owned()))
                .collect(),
            user_tenants: restricted
                .iter()
                .map(|user| ((*user).to_owned(), Some(Vec::new())))
                .collect(),
            tls,
            ..WebSettings::default()
        }
    }

    #[test]
    fn web_config_change_counts_as_weakening_only_if_it_admits_more_clients() {
        let tls = |client_auth, sans: Option<&str>| {
            let client_allowed_sans = sans.map(|name| vec![name.to_owned()]);
            Some(TlsServerSettings {
                client_auth,
                client_allowed_sans,
                ..TlsServerSettings::default()
            })
        };
        use ClientAuth::{
            NoClientCert, RequireAndVerifyClientCert as Verify, RequireAnyClientCert as Any,
        };
        let full = test_web_settings(&["a", "b"], &["b"], tls(Verify, Some("x")));

        for (after, expected) in [
            (
                test_web_settings(&[], &[], tls(Verify, Some("x"))),
                Some("basic_auth_users is missing (it had 2)"),
            ),
            (
                test_web_settings(&["a", "b"], &[], tls(Verify, Some("x"))),
                Some("isobar.user_tenants lacks \"b\""),
            ),
            (
                test_web_settings(&["b"], &["b"], tls(Any, Some("x"))),
                Some("RequireAnyClientCert instead of"),
            ),
            (
                test_web_settings(&["b"], &["b"], tls(NoClientCert, Some("x"))),
                Some("NoClientCert instead of"),
            ),
            (
                test_web_settings(&["b"], &["b"], tls(Verify, None)),
                Some("client_allowed_sans is missing"),
            ),
            (test_web_settings(&["a"], &[], tls(Verify, Some("y"))), None),
            (
                test_web_settings(&["a", "b", "c"], &["a", "b"], tls(Verify, Some("x"))),
                None,
            ),
        ] {
            let actual = find_weakened_web_access_control(&full, &after);
            assert_eq!(actual.is_some(), expected.is_some(), "{actual:?}");
            assert!(
                actual.unwrap_or_default().contains(expected.unwrap_or("")),
                "{expected:?}"
            );
        }

        let unprotected = WebSettings::default();
        assert_eq!(find_weakened_web_access_control(&unprotected, &full), None);
        assert_eq!(
            find_weakened_web_access_control(&unprotected, &unprotected),
            None
        );
    }
}
