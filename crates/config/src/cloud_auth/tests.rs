//! Tests that every authentication key is either used or reported. No test sends a request.

use std::path::Path;

use discovery::{Discovery, Kind};
use http_client::{JWT_BEARER, Secret, Source};

use super::*;
use crate::{LoadedConfig, load_config_from_str};

fn load_config_with_env(text: &str, variables: &[(&str, &str)]) -> Result<LoadedConfig, String> {
    let env = |name: &str| {
        variables
            .iter()
            .find(|(variable, _)| *variable == name)
            .map(|(_, value)| (*value).to_owned())
    };
    load_config_from_str(text, "prometheus.yml", Path::new("/etc/p"), &env)
        .map_err(|error| error.to_string())
}

fn load_config_with_remote_write_keys(keys: &str) -> Result<LoadedConfig, String> {
    load_config_with_env(
        &format!("remote_write: [{{url: 'http://h/', {keys}}}]"),
        &[("HTTPS_PROXY", "http://proxy")],
    )
}

fn load_remote_write_cloud_auth_provider(keys: &str) -> Provider {
    let mut loaded = load_config_with_remote_write_keys(keys).unwrap();
    assert_eq!(
        (loaded.inactive_keys.len(), loaded.unsupported.len()),
        (0, 0),
        "{keys}"
    );
    assert!(
        !format!("{} {:?}", loaded.to_yaml(), loaded.remote_write).contains("canary"),
        "{keys}"
    );
    let Auth::Cloud(auth) = loaded.remote_write.remove(0).http.auth else {
        panic!("{keys}")
    };
    assert!(auth.http.proxy.is_some());
    auth.provider
}

#[test]
fn all_sigv4_keys_are_read() {
    let keys = "sigv4: {region: r, access_key: a, secret_key: canary, profile: p, role_arn: o, external_id: e, \
                use_fips_sts_endpoint: true, service_name: s}";
    let [region, profile, role_arn, external_id] = ["r", "p", "o", "e"].map(String::from);
    let key_pair = Some((Secret::new("a"), Secret::new("canary")));
    let account = Account {
        region,
        keys: key_pair,
        profile,
        role_arn,
        external_id,
        ..Account::default()
    };
    assert_eq!(
        load_remote_write_cloud_auth_provider(keys),
        Provider::Aws(Sigv4 {
            account,
            service: "s".into(),
            fips_sts: Some(true)
        })
    );
    assert!(
        matches!(load_remote_write_cloud_auth_provider("sigv4: {}"), Provider::Aws(sigv4) if sigv4.service == "aps")
    );

    let loaded =
        load_config_with_env("alerting: {alertmanagers: [{sigv4: {role_arn: o}}]}", &[]).unwrap();
    assert!(loaded.inactive_keys.is_empty() && loaded.to_yaml().contains("role_arn: o"));
}

#[test]
fn all_azuread_and_google_iam_keys_are_read() {
    let azure =
        |keys: &str| match load_remote_write_cloud_auth_provider(&format!("azuread: {{{keys}}}")) {
            Provider::Azure(azure) => azure,
            other => panic!("{other:?}"),
        };

    let ids = "client_id: c, tenant_id: t";
    let certificate = Certificate {
        files: vec!["a".into(), "b".into()],
        has_password: false,
        send_chain: true,
    };
    for (keys, expected_ids, credential) in [
        (
            "managed_identity: {client_id: ''}".to_owned(),
            "/",
            Credential::ManagedIdentity,
        ),
        ("sdk: {tenant_id: t}".to_owned(), "/t", Credential::Sdk),
        (
            format!("workload_identity: {{{ids}, token_file_path: f}}"),
            "c/t",
            Credential::WorkloadIdentity(Some("f".into())),
        ),
        (
            format!("oauth: {{{ids}, client_secret: canary}}"),
            "c/t",
            Credential::Secret(Secret::new("canary")),
        ),
        (
            format!(
                "certificate: {{{ids}, certificate_path: a, certificate_key_path: b, send_certificate_chain: true}}"
            ),
            "c/t",
            Credential::Certificate(certificate),
        ),
    ] {
        let azure = azure(&keys);
        assert_eq!(
            format!("{}/{}", azure.client_id, azure.tenant_id),
            expected_ids
        );
        assert_eq!(
            (azure.credential, &*azure.scope),
            (credential, AZURE_CLOUDS[0].2)
        );
    }

    let china = azure("sdk: {}, cloud: AzureChina, scope: 'api://x/.default'");
    assert_eq!(
        (&*china.login, &*china.scope),
        (AZURE_CLOUDS[1].1, "api://x/.default")
    );
    let pkcs12 = load_config_with_remote_write_keys(&format!(
        "azuread: {{certificate: {{{ids}, certificate_path: a, certificate_password: p}}}}"
    ));
    assert!(pkcs12.unwrap().unsupported[0].contains("PKCS#12"));

    let google = load_remote_write_cloud_auth_provider("google_iam: {credentials_file: key.json}");
    assert!(
        matches!(google, Provider::Google(google) if google.credentials_file == Some("key.json".into()))
    );
}

#[test]
fn invalid_cloud_auth_is_rejected_as_in_prometheus() {
    for (keys, expected) in [
        (
            "sigv4: {access_key: a}",
            "must provide a AWS SigV4 Access key and Secret Key",
        ),
        (
            "sigv4: {external_id: e}",
            "external_id can only be used with role_arn",
        ),
        ("sigv4: {}, google_iam: {}", "at most one of"),
        ("sigv4: {}, bearer_token: t", "at most one of"),
        ("azuread: {}", "must provide an Azure Managed Identity"),
        (
            "azuread: {sdk: {}, managed_identity: {}}",
            "multiple authentication methods",
        ),
        (
            "azuread: {oauth: {client_id: c, tenant_id: t}}",
            "must provide an Azure OAuth client_secret",
        ),
        (
            "azuread: {sdk: {client_id: c}}",
            "field client_id not found",
        ),
        ("azuread: {sdk: {}, cloud: Other}", "must provide a cloud"),
        ("google_iam: {file: f}", "field file not found"),
    ] {
        let error = load_config_with_remote_write_keys(keys)
            .err()
            .unwrap_or_default();
        assert!(error.contains(expected), "{keys}: {error}");
    }
    assert!(
        load_config_with_env(
            "alerting: {alertmanagers: [{sigv4: {}, bearer_token: t}]}",
            &[]
        )
        .is_err()
    );
}

#[test]
fn oauth2_supports_the_jwt_bearer_grant() {
    let oauth2 = |keys: &str| {
        load_config_with_remote_write_keys(&format!(
            "oauth2: {{client_id: c, token_url: 'http://t/', {keys}}}"
        ))
    };
    let keys = "client_certificate_key_file: k, client_certificate_key_id: i, signature_algorithm: RS384, iss: s, \
                audience: a, claims: {n: [1, x]}";

    let mut loaded = oauth2(&format!("grant_type: '{JWT_BEARER}', {keys}")).unwrap();
    assert!(
        loaded.inactive_keys.is_empty(),
        "{:?}",
        loaded.inactive_keys
    );
    let Auth::OAuth2(settings) = loaded.remote_write.remove(0).http.auth else {
        panic!("oauth2")
    };
    let jwt = settings.jwt.unwrap();
    assert_eq!(
        [&*jwt.key_id, &jwt.algorithm, &jwt.issuer, &jwt.audience],
        ["i", "RS384", "s", "a"]
    );
    assert_eq!(
        (jwt.key, jwt.claims.expose()),
        (Source::File("/etc/p/k".into()), r#"{"n":[1,"x"]}"#)
    );

    assert_eq!(
        oauth2(keys).unwrap().inactive_keys.len(),
        6,
        "the JWT keys are inactive without the grant type"
    );
    assert!(
        oauth2(&format!(
            "grant_type: '{JWT_BEARER}', signature_algorithm: HS256"
        ))
        .is_err()
    );
}

#[test]
fn unused_service_discovery_credentials_are_reported_as_having_no_effect() {
    for (keys, expected) in [
        ("ec2_sd_configs: [{access_key: a}]", "access_key"),
        ("ec2_sd_configs: [{external_id: e}]", "external_id"),
        ("lightsail_sd_configs: [{bearer_token: t}]", "bearer_token"),
        (
            "azure_sd_configs: [{subscription_id: s, authentication_method: SDK, client_secret: x}]",
            "client_secret",
        ),
    ] {
        let loaded =
            load_config_with_env(&format!("scrape_configs: [{{job_name: j, {keys}}}]"), &[])
                .unwrap();
        assert!(
            matches!(&loaded.inactive_keys[..], [key] if key.ends_with(expected)),
            "{:?}",
            loaded.inactive_keys
        );
    }
}

#[test]
fn consul_settings_fall_back_to_environment_variables() {
    let consul = |keys: &str, variables: &[(&str, &str)]| {
        let text = format!(
            "scrape_configs: [{{job_name: j, consul_sd_configs: [{{allow_stale: false, {keys}}}]}}]"
        );
        let loaded = load_config_with_env(&text, variables).unwrap();
        let Discovery::Refreshed(refreshed) = &loaded.scrape.jobs[0].discovery[0] else {
            panic!("{keys}")
        };
        let Kind::Consul(consul) = &refreshed.kind else {
            panic!("{keys}")
        };
        (
            refreshed.http.headers.get("X-Consul-Token").cloned(),
            format!("{} {:?}", consul.server, consul.options),
        )
    };

    let inline = |token: &str| Some(vec![Source::Inline(Secret::new(token))]);
    let all_variables = [
        ("CONSUL_HTTP_TOKEN", "env"),
        ("CONSUL_HTTP_TOKEN_FILE", "/token"),
        ("CONSUL_NAMESPACE", "n"),
        ("CONSUL_PARTITION", "p"),
        ("CONSUL_HTTP_SSL", "1"),
        ("CONSUL_HTTP_ADDR", "unused:1"),
    ];

    assert_eq!(consul("", &[]).0, None);
    assert_eq!(consul("", &all_variables[..1]).0, inline("env"));
    let from_file = Some(vec![Source::File("/token".into())]);
    assert_eq!(
        consul("", &all_variables),
        (
            from_file,
            r#"http://localhost:8500 [("ns", "n"), ("partition", "p")]"#.into()
        )
    );

    let configured = consul(
        "token: own, namespace: a, partition: b, scheme: ''",
        &all_variables,
    );
    assert_eq!(
        configured,
        (
            inline("own"),
            r#"https://localhost:8500 [("ns", "a"), ("partition", "b")]"#.into()
        )
    );
}

#[test]
fn sns_signing_uses_the_receivers_http_client() {
    let text = "{route: {receiver: r}, receivers: [{name: r, sns_configs: [{topic_arn: t, sigv4: {role_arn: o}, \
                http_config: {proxy_url: 'http://proxy'}}, {topic_arn: t}]}]}";
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let (config, _) =
        crate::alertmanager::load_alertmanager_config(Some(file.path()), &[]).unwrap();
    assert!(config.inactive_settings.is_empty());

    let summary = |(_, http): (String, _)| {
        let Auth::Cloud(auth) = crate::alertmanager::parse_http_config(http).unwrap().auth else {
            panic!("unsigned")
        };
        let Provider::Aws(sigv4) = auth.provider else {
            panic!("not AWS")
        };
        format!(
            "{} {} {}",
            sigv4.service,
            sigv4.account.role_arn,
            auth.http.proxy.is_some()
        )
    };
    assert_eq!(
        crate::alertmanager::http_configs(&config)
            .map(summary)
            .collect::<Vec<_>>(),
        ["sns o true", "sns  false"]
    );
}
