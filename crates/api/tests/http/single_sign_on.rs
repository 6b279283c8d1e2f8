//! Tests of JWTs, the identity headers of a proxy, and the roles and tenants that they map to.

use std::sync::Arc;

use api::web::{
    JwtIssuer, KeySource, MappedTenants, Mapping, Network, Role, TrustedProxy, Web, WebSettings,
    apply_reloaded_config,
};
use api::{ClientAddress, Settings};
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair};
use aws_lc_rs::{hmac, rsa};
use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::Request;
use http_client::HttpConfig;
use model::TenantId;
use parking_lot::Mutex;
use serde_json::{Value, json};
use testkit::mock_http::{self, http_200_response};

use crate::support::{Server, TestResponse, build_test_server_with_settings};

const ISSUER: &str = "https://id.example";
const QUERY: &str = "/api/v1/query?query=1";

fn base64url(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn encode_token(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> Vec<u8>) -> String {
    let [header, claims] = [header, claims].map(|part| base64url(part.to_string()));
    let message = format!("{header}.{claims}");
    format!("{message}.{}", base64url(sign(message.as_bytes())))
}

/// A key for the algorithm ES256, and its ID.
struct SigningKey(EcdsaKeyPair, &'static str);

impl SigningKey {
    fn generate(id: &'static str) -> Self {
        let pair = EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_FIXED_SIGNING);
        Self(pair.unwrap(), id)
    }

    fn public_jwk(&self) -> Value {
        let (x, y) = self.0.public_key().as_ref()[1..].split_at(32);
        json!({"kty": "EC", "crv": "P-256", "kid": self.1, "x": base64url(x), "y": base64url(y)})
    }

    fn sign(&self, message: &[u8]) -> Vec<u8> {
        let signature = self.0.sign(&SystemRandom::new(), message).unwrap();
        signature.as_ref().to_vec()
    }

    fn token(&self, claims: &Value) -> String {
        let header = json!({"alg": "ES256", "kid": self.1});
        encode_token(&header, claims, |message| self.sign(message))
    }
}

fn valid_claims(issuer: &str) -> Value {
    let expires = jsonwebtoken::get_current_timestamp() + 3_600;
    json!({"iss": issuer, "aud": "isobar", "sub": "alice", "exp": expires, "groups": ["sre"]})
}

/// Returns a mapping for the members of `group`; without `tenants`, it covers all.
fn group_mapping(group: &str, roles: &[Role], tenants: &[&str]) -> Mapping {
    let tenants: Vec<_> = tenants.iter().map(|t| TenantId::new(t).unwrap()).collect();
    Mapping {
        conditions: [("groups".to_owned(), vec![group.to_owned()])].into(),
        roles: roles.to_vec(),
        tenants: if tenants.is_empty() {
            MappedTenants::All
        } else {
            MappedTenants::Listed(tenants)
        },
    }
}

fn jwt_settings(issuer: &str, keys: KeySource) -> WebSettings {
    let issuer = JwtIssuer {
        issuer: issuer.to_owned(),
        audiences: vec!["isobar".to_owned()],
        keys,
        http: HttpConfig::default(),
        user_claim: "sub".to_owned(),
        mappings: vec![group_mapping("sre", &[Role::Admin], &[])],
    };
    WebSettings {
        jwt_issuers: vec![issuer],
        ..WebSettings::default()
    }
}

fn proxy_settings(mappings: Vec<Mapping>) -> WebSettings {
    let proxy = TrustedProxy {
        networks: vec![Network::parse("192.0.2.0/28").unwrap()],
        user_header: "X-User".to_owned(),
        groups_header: Some("X-Groups".to_owned()),
        mappings,
    };
    WebSettings {
        trusted_proxy: Some(proxy),
        ..WebSettings::default()
    }
}

fn server_with_web_settings(web: WebSettings) -> Server {
    let settings = Settings {
        tenancy_enabled: true,
        admin_enabled: true,
        ..Settings::default()
    };
    let server = build_test_server_with_settings(settings, Default::default());
    server.web.store(Arc::new(Web::new(web).unwrap()));
    server
}

/// Sends the request `line`, a method and a path, as if it came from the address `peer`.
async fn send_from(
    server: &Server,
    peer: &str,
    line: &str,
    headers: &[(&str, &str)],
) -> TestResponse {
    let (method, path) = line.split_once(' ').unwrap();
    let address = ClientAddress(format!("{peer}:1234").parse().unwrap());
    let mut request = Request::builder()
        .method(method)
        .uri(path)
        .extension(address);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    server
        .send_request(request.body(Body::empty()).unwrap())
        .await
}

async fn get_with_token(server: &Server, path: &str, token: &str) -> TestResponse {
    let headers = [("authorization", &*format!("Bearer {token}"))];
    send_from(server, "192.0.2.1", &format!("GET {path}"), &headers).await
}

#[tokio::test]
async fn only_valid_tokens_of_the_issuer_are_accepted_and_the_others_are_counted() {
    let key = SigningKey::generate("a");
    let secret = json!({"kty": "oct", "kid": "shared", "k": base64url("secret")});
    let keys = json!({"keys": [key.public_jwk(), secret, {"kty": "new"}]}).to_string();
    let server = server_with_web_settings(jwt_settings(ISSUER, KeySource::Text(keys)));
    let claims = valid_claims(ISSUER);
    let now = jsonwebtoken::get_current_timestamp();
    let with_claim = |name: &str, value: Value| {
        let mut claims = claims.clone();
        claims[name] = value;
        key.token(&claims)
    };
    let with_hmac = |id: &str, secret: &[u8]| {
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let sign = |message: &[u8]| hmac::sign(&secret, message).as_ref().to_vec();
        encode_token(&json!({"alg": "HS256", "kid": id}), &claims, sign)
    };
    let with_header = |header: Value| encode_token(&header, &claims, |message| key.sign(message));
    let unsigned = |alg: &str| encode_token(&json!({"alg": alg, "kid": "a"}), &claims, |_| vec![]);

    let valid = key.token(&claims);
    for token in [
        valid.clone(),
        with_claim("aud", json!(["other", "isobar"])),
        with_claim("nbf", json!(now + 30)),
        with_claim("exp", json!(now - 2)),
        with_header(json!({"alg": "ES256"})),
    ] {
        assert_eq!(get_with_token(&server, QUERY, &token).await.status, 200);
    }

    let count = async |reason: &str| {
        let metrics = get_with_token(&server, "/metrics", &valid).await;
        let name = format!("isobar_http_authentication_failures_total{{reason=\"{reason}\"}} ");
        let mut lines = metrics.body_text().lines();
        let value = lines.find_map(|line| line.strip_prefix(&name));
        value.map_or(0, |value| value.parse::<u64>().unwrap())
    };
    for (token, status, reason) in [
        (with_claim("exp", json!(now - 62)), 401, "jwt_expired"),
        (with_claim("exp", Value::Null), 401, "jwt_claims"),
        (
            with_claim("nbf", json!(now + 900)),
            401,
            "jwt_not_yet_valid",
        ),
        (with_claim("nbf", json!("99999999999")), 401, "jwt_claims"),
        (with_claim("aud", json!("other")), 401, "jwt_audience"),
        (with_claim("aud", json!([])), 401, "jwt_audience"),
        (with_claim("aud", Value::Null), 401, "jwt_claims"),
        (with_claim("iss", json!("https://other")), 401, "jwt_issuer"),
        (with_claim("iss", json!([ISSUER])), 401, "jwt_issuer"),
        (with_claim("sub", json!("")), 401, "jwt_claims"),
        (with_claim("groups", json!(["dev"])), 403, "no_mapping"),
        (with_claim("groups", Value::Null), 403, "no_mapping"),
        (unsigned("none"), 401, "jwt_algorithm"),
        (unsigned("ES256"), 401, "jwt_signature"),
        (
            with_hmac("a", key.0.public_key().as_ref()),
            401,
            "jwt_algorithm",
        ),
        (with_hmac("shared", b"secret"), 401, "jwt_algorithm"),
        (
            SigningKey::generate("a").token(&claims),
            401,
            "jwt_signature",
        ),
        (SigningKey::generate("b").token(&claims), 401, "jwt_key"),
        (
            with_header(json!({"alg": "RS256", "kid": "a"})),
            401,
            "jwt_key",
        ),
        (
            with_header(json!({"alg": "ES256", "crit": ["x"]})),
            401,
            "jwt_malformed",
        ),
        ("a.b.c".to_owned(), 401, "jwt_malformed"),
        ("opaque".to_owned(), 401, "token"),
    ] {
        let before = count(reason).await;
        let response = get_with_token(&server, QUERY, &token).await;
        assert_eq!(response.status, status, "{reason}");
        assert_eq!(
            count(reason).await,
            before + 1,
            "{reason}: {}",
            response.body_text()
        );
    }
    assert_eq!(server.get(QUERY).await.status, 401);
}

#[tokio::test]
async fn rsa_and_ed25519_signatures_are_verified() {
    let rsa_key = RsaKeyPair::generate(rsa::KeySize::Rsa2048).unwrap();
    let ed_key = Ed25519KeyPair::generate().unwrap();
    // These bytes of the DER encoding are the modulus, with a leading zero.
    let modulus = &rsa_key.public_key().as_ref()[8..265];
    let keys = json!({"keys": [
        {"kty": "RSA", "n": base64url(modulus), "e": "AQAB"},
        {"kty": "OKP", "crv": "Ed25519", "x": base64url(ed_key.public_key())},
    ]});
    let server = server_with_web_settings(jwt_settings(ISSUER, KeySource::Text(keys.to_string())));

    let sign = |algorithm: &str, message: &[u8]| {
        let padding: &'static dyn signature::RsaEncoding = match algorithm {
            "RS256" => &signature::RSA_PKCS1_SHA256,
            "PS512" => &signature::RSA_PSS_SHA512,
            _ => return ed_key.sign(message).as_ref().to_vec(),
        };
        let mut out = vec![0; 256];
        rsa_key
            .sign(padding, &SystemRandom::new(), message, &mut out)
            .unwrap();
        out
    };
    for algorithm in ["RS256", "PS512", "EdDSA"] {
        let (header, claims) = (json!({"alg": algorithm}), valid_claims(ISSUER));
        let valid = encode_token(&header, &claims, |message| sign(algorithm, message));
        let forged = encode_token(&header, &claims, |_| sign(algorithm, b"another message"));
        assert_eq!(get_with_token(&server, QUERY, &valid).await.status, 200);
        assert_eq!(get_with_token(&server, QUERY, &forged).await.status, 401);
    }
}

#[tokio::test]
async fn discovered_keys_rotate_and_outlast_an_outage_and_a_reload() {
    let [first, second, third] = ["1", "2", "3"].map(SigningKey::generate);
    let published = Arc::new(Mutex::new(first.public_jwk()));
    let key = Arc::clone(&published);
    let mock = mock_http::MockServer::start(move |request| {
        let issuer = format!("http://{}/realm", request.header("host"));
        let document = match request.uri.as_str() {
            "/realm/.well-known/openid-configuration" => {
                json!({"issuer": issuer, "jwks_uri": format!("{issuer}/keys")})
            }
            _ => json!({"keys": [*key.lock()]}),
        };
        http_200_response("application/json", document.to_string())
    })
    .await;
    let issuer = mock.url("/realm");
    let mut settings = jwt_settings(&issuer, KeySource::Discovery);
    let server = server_with_web_settings(settings.clone());
    let query = async |key: &SigningKey| {
        get_with_token(&server, QUERY, &key.token(&valid_claims(&issuer))).await
    };

    assert_eq!(query(&first).await.status, 200);
    *published.lock() = second.public_jwk();
    assert_eq!(query(&second).await.status, 200);

    mock.take_requests();
    let withdrawn = futures::future::join_all((0..20).map(|_| query(&first))).await;
    assert!(withdrawn.iter().all(|response| response.status == 401));
    assert_eq!(mock.take_requests().len(), 2, "they share one fetch");

    drop(mock);
    settings.jwt_issuers[0].audiences.push("another".to_owned());
    assert_eq!(
        apply_reloaded_config(&server.web, Web::new(settings)),
        Ok(true)
    );
    let unknown = query(&third).await;
    assert_eq!(unknown.status, 503);
    assert_eq!(unknown.header("retry-after"), "1");
    assert_eq!(query(&second).await.status, 200);
}

#[tokio::test]
async fn identity_headers_count_only_from_the_address_of_the_proxy() {
    let mappings = vec![group_mapping("sre", &[Role::Read], &[])];
    let server = server_with_web_settings(proxy_settings(mappings));
    let (user, groups) = (("x-user", "alice"), ("x-groups", "dev, sre"));
    for (peer, headers, status) in [
        ("192.0.2.15", &[user, groups][..], 200),
        ("[::ffff:192.0.2.15]", &[user, groups], 200),
        ("192.0.2.16", &[user, groups], 401),
        (
            "192.0.2.16",
            &[user, groups, ("x-forwarded-for", "192.0.2.15")],
            401,
        ),
        ("192.0.2.15", &[("x-user", "root"), user, groups], 401),
        ("192.0.2.15", &[("x-user", ""), groups], 401),
        ("192.0.2.15", &[], 401),
        ("192.0.2.15", &[user], 403),
    ] {
        let response = send_from(&server, peer, &format!("GET {QUERY}"), headers).await;
        assert_eq!(response.status, status, "{peer} {headers:?}");
    }
}

#[tokio::test]
async fn each_role_allows_only_its_own_endpoints() {
    let mappings = Role::ALL.map(|role| group_mapping(role.as_str(), &[role], &[]));
    let server = server_with_web_settings(proxy_settings(mappings.to_vec()));
    for (line, allowed) in [
        ("GET /api/v1/query?query=1", "read"),
        ("GET /prometheus/api/v1/query?query=1", "read"),
        ("POST /mimir/api/v1/push", "write"),
        ("POST /api/v2/alerts", "write alerts"),
        ("GET /api/v2/silences", "read silence"),
        ("POST /api/v2/silences", "silence"),
        ("DELETE /mimir/alertmanager/api/v2/silence/1", "silence"),
        ("POST /api/v2/silences?new_id=1", "silence"),
        ("POST /api/v1/region/silences", "silence"),
        ("GET /config/v1/rules", "read rules"),
        ("POST /prometheus/config/v1/rules/team", "rules"),
        ("DELETE /mimir/prometheus/config/v1/rules/team", "rules"),
        ("POST /api/v1/rules_preview", "read"),
        ("POST /api/v1/rules_end_wait", "rules"),
        ("GET /api/v1/dashboards", "read dashboards"),
        ("POST /api/v1/dashboards", "dashboards"),
        ("DELETE /api/v1/dashboards?uid=a", "dashboards"),
        ("GET /mimir/api/v1/alerts", ""),
        ("POST /mimir/api/v1/alerts", ""),
        ("POST /api/v1/rules_backfill", ""),
        ("POST /api/v1/admin/tsdb/delete_series", ""),
    ] {
        for role in Role::ALL.map(Role::as_str) {
            let headers = [("x-user", "alice"), ("x-groups", role)];
            let status = send_from(&server, "192.0.2.1", line, &headers).await.status;
            let is_allowed = role == "admin" || allowed.contains(role);
            assert_eq!(status != 403, is_allowed, "{role}: {line}: {status}");
            assert_ne!(status, 404, "{line}");
        }
    }
}

#[tokio::test]
async fn a_role_applies_only_to_the_tenants_of_its_mapping() {
    let server = server_with_web_settings(proxy_settings(vec![
        group_mapping("all", &[Role::Read], &[]),
        group_mapping("team", &[Role::Admin], &["a"]),
    ]));
    let send = async |line: &str, tenant: Option<&str>| {
        let mut headers = vec![("x-user", "alice"), ("x-groups", "all,team")];
        headers.extend(tenant.map(|tenant| ("x-scope-orgid", tenant)));
        send_from(&server, "192.0.2.1", line, &headers).await
    };
    let delete = "POST /api/v1/admin/tsdb/delete_series?match[]=up";
    for (line, tenant, status) in [
        ("GET /api/v1/query?query=1", Some("b"), 200),
        ("GET /metrics", None, 200),
        (delete, Some("a"), 204),
        (delete, Some("b"), 403),
        (delete, None, 403),
        ("GET /api/v1/status/reload", Some("a"), 403),
        ("POST /api/v1/admin/tsdb/snapshot", Some("a"), 403),
    ] {
        assert_eq!(send(line, tenant).await.status, status, "{line} {tenant:?}");
    }
    let user = send("GET /api/v1/status/user", None).await.body_json();
    let roles = json!({
        "read": null, "write": ["a"], "alerts": ["a"], "silence": ["a"], "rules": ["a"], "dashboards": ["a"], "admin": ["a"],
    });
    let tenancy = json!({"default": "anonymous", "named": null});
    let expected = json!({"name": "alice", "roles": roles, "tenancy": tenancy});
    assert_eq!(user["data"], expected);
}

#[tokio::test]
async fn a_reload_does_not_weaken_single_sign_on() {
    let broad = group_mapping("sre", &[Role::Read], &[]);
    let mut narrow = broad.clone();
    narrow.conditions.insert("user".into(), vec!["bob".into()]);
    let proxy = |mapping: &Mapping| proxy_settings(vec![mapping.clone()]);
    let keys = json!({"keys": [SigningKey::generate("a").public_jwk()]});
    let jwt = jwt_settings(ISSUER, KeySource::Text(keys.to_string()));
    let mut unverified = jwt.clone();
    unverified.jwt_issuers[0].http.tls.insecure_skip_verify = true;

    for (before, after, error) in [
        (jwt.clone(), WebSettings::default(), "isobar.jwt is missing"),
        (jwt.clone(), unverified, "insecure_skip_verify"),
        (proxy(&broad), jwt, "isobar.trusted_proxy is missing"),
        (proxy(&narrow), proxy(&broad), "lost its condition on user"),
    ] {
        let server = server_with_web_settings(before);
        let outcome = apply_reloaded_config(&server.web, Web::new(after));
        assert!(outcome.unwrap_err().contains(error), "{error}");
    }
    let server = server_with_web_settings(proxy(&broad));
    assert_eq!(
        apply_reloaded_config(&server.web, Web::new(proxy(&narrow))),
        Ok(true)
    );
}
