//! Tests of the OAuth 2 grant types. Token caching and errors are tested in `client/tests.rs`.

use super::*;
use crate::auth::mock::{
    Mock, http_response_with_status, parse_urlencoded_form_body, test_private_key_pem, verify_jwt,
};
use crate::common::test_connection_context;
use crate::config::TlsConfig;
use crate::secret::Source;

pub(in crate::auth) fn test_oauth2_settings(mock: &Mock) -> OAuth2 {
    OAuth2 {
        client_id: "me".into(),
        client_secret: Source::Inline(Secret::default()),
        scopes: vec!["a".into(), "b".into()],
        token_url: Secret::new(mock.server.url("/token")),
        endpoint_params: [].into(),
        tls: TlsConfig::default(),
        proxy: None,
        jwt: None,
    }
}

async fn fetch_authorization(settings: &OAuth2) -> String {
    TokenSource::new(settings, &test_connection_context())
        .unwrap()
        .authorization_header(&CredentialCache::default())
        .await
        .unwrap()
}

#[tokio::test]
async fn the_jwt_bearer_grant_sends_a_signed_assertion() {
    let mock = Mock::start().await;
    let jwt = JwtGrant {
        key: Source::Inline(Secret::new(test_private_key_pem())),
        key_id: "k".into(),
        algorithm: "RS512".into(),
        issuer: String::new(),
        audience: "api".into(),
        claims: Secret::new(r#"{"sub": "other", "n": [1]}"#),
    };

    assert_eq!(
        fetch_authorization(&OAuth2 {
            jwt: Some(jwt),
            ..test_oauth2_settings(&mock)
        })
        .await,
        "Bearer /token"
    );
    let request = &mock.server.take_requests()[0];
    let form = parse_urlencoded_form_body(request);
    assert_eq!(
        (
            &*form["grant_type"],
            &*form["scope"],
            request.header("authorization")
        ),
        (JWT_BEARER, "a b", "")
    );

    let (header, claims) = verify_jwt(&form["assertion"]);
    assert_eq!(header, json!({"alg": "RS512", "typ": "JWT", "kid": "k"}));
    let claims = ["iss", "sub", "aud", "scope", "n"].map(|name| &claims[name]);
    assert_eq!(json!(claims), json!(["me", "other", "api", "a b", [1]]));
}

#[tokio::test]
async fn oauth2_supports_a_custom_grant_type_and_a_form_encoded_token_response() {
    let mock = Mock::start_with_overrides(|_| {
        Some(http_response_with_status(
            200,
            "access_token=a%2Fb&token_type=bearer&expires_in=60",
        ))
    })
    .await;
    let endpoint_params = [("grant_type".to_owned(), Secret::new("password"))].into();
    assert_eq!(
        fetch_authorization(&OAuth2 {
            endpoint_params,
            ..test_oauth2_settings(&mock)
        })
        .await,
        "Bearer a/b"
    );
    assert_eq!(
        mock.server.take_requests()[0].body,
        b"scope=a+b&grant_type=password"
    );
}

#[tokio::test]
async fn oauth2_debug_output_omits_jwt_fields_unless_the_jwt_grant_is_used() {
    let shown = format!("{:?}", test_oauth2_settings(&Mock::start().await));
    let start = r#"OAuth2 { client_id: "me", client_secret: Inline(), scopes: ["a", "b"], token_url: <secret>, endpoint_params: {}, tls: "#;
    assert!(
        shown.starts_with(start) && shown.ends_with(" }, proxy: None }"),
        "{shown}"
    );
}
