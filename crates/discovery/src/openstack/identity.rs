//! Authenticates to an OpenStack cloud (identity API v3), which yields a token and the service
//! catalogue.

use std::sync::Arc;
use std::time::Duration;

use http_client::Url;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string, parse_json_response};
use serde_json::{Value, json};

use super::{Identity, OpenStack};

/// How long a token and its catalogue are used. Tokens are valid for an hour by default, but
/// services can move.
const SESSION_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// An authenticated session for an OpenStack project: its token and service catalogue.
pub(super) struct Project {
    pub(super) token: String,
    region: String,
    availability: String,
    catalog: Value,
}

impl Project {
    /// Returns the current session, for which it signs in if necessary.
    pub(super) async fn cached(api: &Api, config: &OpenStack) -> Result<Arc<Self>, ApiError> {
        api.cached_credentials(async {
            let project = Self::authenticate(api, config).await?;
            Ok((Arc::new(project), SESSION_LIFETIME))
        })
        .await
    }

    async fn authenticate(api: &Api, config: &OpenStack) -> Result<Self, ApiError> {
        let identity = &config.identity;
        let server = identity.endpoint.trim_end_matches('/');
        let server = server.trim_end_matches("/v2.0").trim_end_matches("/v3");
        let url = format!("{server}/v3/auth/tokens");
        let page = api
            .send_once(Request::post(
                &url,
                "application/json",
                auth_request_body(identity).to_string(),
            ))
            .await?;

        let token = page
            .headers
            .get("x-subject-token")
            .and_then(|token| token.to_str().ok());
        let token = token
            .ok_or_else(|| ApiError::from_message(format!("{url}: the response has no token")))?
            .to_owned();

        let response: Value = parse_json_response(&url, &page.body)?;
        let catalog = response["token"]["catalog"].clone();
        Ok(Self {
            token,
            region: config.region.clone(),
            availability: config.availability.clone(),
            catalog,
        })
    }

    fn catalog_endpoints(&self) -> impl Iterator<Item = (&Value, &Value)> {
        let services = self.catalog.as_array().into_iter().flatten();
        services.flat_map(|service| {
            service["endpoints"]
                .as_array()
                .into_iter()
                .flatten()
                .map(move |endpoint| (service, endpoint))
        })
    }

    /// Returns the URL of the service of type `kind`, with a trailing slash.
    pub(super) fn service_url(&self, kind: &str) -> Result<String, ApiError> {
        let is_match = |(service, endpoint): &(&Value, &Value)| {
            let regions = [&endpoint["region_id"], &endpoint["region"]];
            service["type"] == kind
                && endpoint["interface"] == *self.availability
                && regions.iter().any(|region| **region == *self.region)
        };
        let url = self
            .catalog_endpoints()
            .find(is_match)
            .map(|(_, endpoint)| json_scalar_to_string(&endpoint["url"]));
        let url = url.ok_or_else(|| {
            let Self {
                region,
                availability,
                ..
            } = self;
            ApiError::from_message(format!(
                "region {region:?} has no {availability} endpoint of the service {kind}"
            ))
        })?;
        Ok(format!("{}/", url.trim_end_matches('/')))
    }

    /// Whether `url` has the same origin as an endpoint in the service catalogue.
    pub(super) fn is_catalog_origin(&self, url: &str) -> bool {
        self.catalog_endpoints()
            .any(|(_, endpoint)| Url::same_origin(&json_scalar_to_string(&endpoint["url"]), url))
    }
}

/// Builds the body of an authentication request: the credentials and the project, if there is one.
/// Without a scope, Keystone uses the user's default project.
fn auth_request_body(identity: &Identity) -> Value {
    // Keystone prefers a name to an ID and then requires its domain, so an ID is sent alone.
    let reference = |id: &str, name: &str, owner: Option<(&str, Value)>| match (id, name, owner) {
        ("", "", _) => None,
        ("", name, Some((key, owner))) => Some(json!({"name": name, key: owner})),
        ("", name, None) => Some(json!({"name": name})),
        (id, ..) => Some(json!({"id": id})),
    };
    let domain = reference(&identity.domain_id, &identity.domain_name, None);
    let domain = domain.map(|domain| ("domain", domain));
    let user = reference(&identity.userid, &identity.username, domain.clone());

    let secret = identity.application_credential_secret.expose();
    if !secret.is_empty() {
        let mut credential = reference(
            &identity.application_credential_id,
            &identity.application_credential_name,
            user.map(|user| ("user", user)),
        )
        .unwrap_or_default();
        credential["secret"] = json!(secret);
        let methods = ["application_credential"];
        return json!({"auth": {"identity": {"methods": methods, "application_credential": credential}}});
    }

    let mut user = user.unwrap_or_default();
    user["password"] = json!(identity.password.expose());
    let mut auth = json!({"identity": {"methods": ["password"], "password": {"user": user}}});
    if let Some(project) = reference(&identity.project_id, &identity.project_name, domain) {
        auth["scope"] = json!({"project": project});
    }
    json!({"auth": auth})
}

#[cfg(test)]
mod tests {
    use http_client::Secret;

    use super::*;

    #[test]
    fn a_link_with_an_explicit_default_port_matches_the_catalog_origin() {
        let catalog = json!([{"endpoints": [{"url": "https://nova.example/v2.1"}]}]);
        let project = Project {
            token: String::new(),
            region: String::new(),
            availability: String::new(),
            catalog,
        };
        assert!(project.is_catalog_origin("https://nova.example:443/v2.1/servers?marker=1"));
        assert!(
            !project.is_catalog_origin("https://nova.example:8774/v2.1/servers")
                && !project.is_catalog_origin("http://nova.example/")
        );
    }

    /// Keystone's `_lookup_project` rejects a name without a domain even beside an ID, and most
    /// users have no role on their domain.
    #[test]
    fn ids_are_sent_alone_and_no_project_means_no_scope() {
        let mut identity = Identity {
            username: "u".into(),
            userid: "u1".into(),
            password: Secret::new("p"),
            domain_name: "Default".into(),
            ..Identity::default()
        };
        let mut want = json!({"auth": {"identity": {"methods": ["password"],
            "password": {"user": {"id": "u1", "password": "p"}}}}});
        assert_eq!(auth_request_body(&identity), want);

        identity.project_id = "p1".into();
        identity.project_name = "shop".into();
        want["auth"]["scope"] = json!({"project": {"id": "p1"}});
        assert_eq!(auth_request_body(&identity), want);

        identity.application_credential_name = "c".into();
        identity.application_credential_secret = Secret::new("s");
        let want = json!({"auth": {"identity": {"methods": ["application_credential"],
            "application_credential": {"name": "c", "secret": "s", "user": {"id": "u1"}}}}});
        assert_eq!(auth_request_body(&identity), want);
    }

    #[test]
    fn empty_fields_are_omitted_from_the_auth_request() {
        let by_password = Identity {
            username: "u".into(),
            password: Secret::new("p"),
            project_name: "x".into(),
            domain_name: "Default".into(),
            ..Identity::default()
        };
        let want = json!({"auth": {
            "identity": {"methods": ["password"],
                "password": {"user": {"name": "u", "domain": {"name": "Default"}, "password": "p"}}},
            "scope": {"project": {"name": "x", "domain": {"name": "Default"}}}
        }});
        assert_eq!(auth_request_body(&by_password), want);

        let by_credential = Identity {
            application_credential_id: "c".into(),
            application_credential_secret: Secret::new("s"),
            ..Identity::default()
        };
        let want = json!({"auth": {"identity": {"methods": ["application_credential"],
            "application_credential": {"id": "c", "secret": "s"}}}});
        assert_eq!(auth_request_body(&by_credential), want);
    }
}
