//! Authenticates to an OpenStack cloud (identity API v3), which yields a token and the service
//! catalogue.

use http_client::Url;
use http_client::api::{Api, ApiError, Request, json_scalar_to_string, parse_json_response};
use serde_json::{Value, json};

use super::Identity;

/// An authenticated session for an OpenStack project: its token and service catalogue.
pub(super) struct Project {
    pub(super) token: String,
    region: String,
    availability: String,
    catalog: Value,
}

impl Project {
    pub(super) async fn authenticate(
        api: &Api,
        identity: &Identity,
        region: &str,
        availability: &str,
    ) -> Result<Self, ApiError> {
        let server = identity.endpoint.trim_end_matches('/');
        let server = server.trim_end_matches("/v2.0").trim_end_matches("/v3");
        let url = format!("{server}/v3/auth/tokens");
        let page = api
            .send(Request::post(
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
            region: region.to_owned(),
            availability: availability.to_owned(),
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

/// Builds the body of an authentication request: the credentials and the project or domain scope.
fn auth_request_body(identity: &Identity) -> Value {
    // Builds a JSON object without the null and empty fields.
    let object = |pairs: &[(&str, Value)]| {
        let present = pairs
            .iter()
            .filter(|(_, value)| !value.is_null() && *value != "");
        Value::Object(
            present
                .map(|(name, value)| ((*name).to_owned(), value.clone()))
                .collect(),
        )
    };

    let domain = match (&*identity.domain_id, &*identity.domain_name) {
        ("", "") => Value::Null,
        ("", name) => json!({"name": name}),
        (id, _) => json!({"id": id}),
    };
    let user_domain = if identity.userid.is_empty() {
        domain.clone()
    } else {
        Value::Null
    };
    let user = [
        ("id", json!(identity.userid)),
        ("name", json!(identity.username)),
        ("domain", user_domain),
    ];

    let secret = identity.application_credential_secret.expose();
    if !secret.is_empty() {
        let by_name = identity.application_credential_id.is_empty();
        let credential = object(&[
            ("id", json!(identity.application_credential_id)),
            ("name", json!(identity.application_credential_name)),
            ("secret", json!(secret)),
            ("user", if by_name { object(&user) } else { Value::Null }),
        ]);
        let methods = ["application_credential"];
        return json!({"auth": {"identity": {"methods": methods, "application_credential": credential}}});
    }

    let [id, name, user_domain] = user;
    let user = object(&[
        id,
        name,
        user_domain,
        ("password", json!(identity.password.expose())),
    ]);
    let project_domain = if identity.project_id.is_empty() {
        domain.clone()
    } else {
        Value::Null
    };
    let project = object(&[
        ("id", json!(identity.project_id)),
        ("name", json!(identity.project_name)),
        ("domain", project_domain),
    ]);

    let mut auth = json!({"identity": {"methods": ["password"], "password": {"user": user}}});
    if !identity.project_id.is_empty() || !identity.project_name.is_empty() {
        auth["scope"] = json!({"project": project});
    } else if !domain.is_null() {
        auth["scope"] = json!({"domain": domain});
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
