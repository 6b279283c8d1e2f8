//! Tests which files and credentials of the node each kind of object can use.

use std::os::unix::fs::symlink;

use super::*;
use crate::{ConversionSettings, ConvertedObject, Kind, Object, SecretKind, Secrets};

const TOKEN: &str = "/var/run/secrets/kubernetes.io/serviceaccount/token";

fn access_to(path: impl Into<PathBuf>) -> NodeAccess {
    NodeAccess {
        allow_files: true,
        allowed_paths: vec![path.into()],
        scrape_token_file: Some("/scrape/token".into()),
        identity_namespaces: vec!["monitoring".into()],
    }
}

fn convert(
    access: &NodeAccess,
    namespace: &str,
    (kind, spec): (Kind, Value),
) -> Result<String, String> {
    let mut secrets = Secrets::default();
    let data = [("path".to_owned(), "/etc/passwd".to_owned())];
    let reference = (SecretKind::Secret, namespace.into(), "own".into());
    secrets.insert(reference, Ok(data.into()));
    let settings = ConversionSettings {
        node_access: access.clone(),
        ..ConversionSettings::default()
    };
    let object = Object {
        kind,
        namespace: namespace.into(),
        name: "cart".into(),
        spec,
    };
    match object.convert_to_prometheus_or_alertmanager_config(&secrets, &settings)? {
        ConvertedObject::Jobs(text) | ConvertedObject::Alerting(text) => Ok(text),
        other => panic!("{other:?}"),
    }
}

fn monitor(endpoint: &Value) -> (Kind, Value) {
    (Kind::ServiceMonitor, json!({"endpoints": [endpoint]}))
}

fn receiver(key: &str, integration: &Value) -> (Kind, Value) {
    let receiver = json!({"name": "r", key: [integration]});
    let spec = json!({"route": {"receiver": "r"}, "receivers": [receiver]});
    (Kind::AlertmanagerConfig, spec)
}

/// Returns objects of each kind that name `file`, other than as the token of a scrape.
fn objects_that_name(file: &Value) -> Vec<(Kind, Value)> {
    let tls = json!({"tlsConfig": {"keyFile": file}});
    let targets = json!({"staticConfig": {"static": ["a"]}});
    let scrape_config = |spec| (Kind::ScrapeConfig, spec);
    let webhook = |http| receiver("webhookConfigs", &json!({ "httpConfig": http }));
    vec![
        monitor(&tls),
        monitor(&json!({"basicAuth": {"passwordFile": file}})),
        (Kind::PodMonitor, json!({"podMetricsEndpoints": [tls]})),
        (
            Kind::Probe,
            json!({"prober": {"url": "p"}, "targets": targets, "oauth2": tls}),
        ),
        scrape_config(json!({"fileSDConfigs": [{"files": [file]}]})),
        scrape_config(json!({"kubernetesSDConfigs": [{"kubeconfigFile": file}]})),
        scrape_config(json!({"httpSDConfigs": [{"bearerTokenFile": file}]})),
        scrape_config(json!({"httpHeaders": {"labels": {"files": [file]}}})),
        receiver("telegramConfigs", &json!({"botTokenFile": file})),
        receiver("pushoverConfigs", &json!({"userKeyFile": file})),
        receiver("emailConfigs", &tls),
        webhook(json!({"bearerTokenFile": file})),
        webhook(json!({"httpHeaders": {"details": {"files": [file]}}})),
    ]
}

#[test]
fn objects_name_only_the_ca_and_files_that_stay_inside_the_allowed_paths() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    // The layout of a mounted Secret.
    std::fs::create_dir_all(path("mount/..2030")).unwrap();
    for file in ["mount/..2030/key", "private"] {
        std::fs::write(path(file), "x").unwrap();
    }
    for (link, target) in [
        ("mount/..data", "..2030"),
        ("mount/key", "..data/key"),
        ("mount/out.yml", "../private"),
        ("mount/up", ".."),
        ("mount/dangling", "../later"),
    ] {
        symlink(target, path(link)).unwrap();
    }
    let access = access_to(path("mount"));

    let ca = format!("{SERVICE_ACCOUNT_DIR}/ca.crt");
    let allowed = [
        json!(path("mount/key")),
        json!(path("mount/later")),
        json!(ca),
    ];
    for object in allowed.iter().flat_map(objects_that_name) {
        convert(&access, "shop", object.clone()).unwrap();
        let error = convert(&NodeAccess::default(), "shop", object).unwrap_err();
        assert!(error.contains("allow_files"), "{error}");
    }

    let outside = "private mount2/key mount/../private mount/out.yml mount/up/private mount/up/later mount/dangling";
    let others = [
        json!(TOKEN),
        json!(format!("{ca}/../token")),
        json!("data/operator.token"),
        json!(1),
        json!({"name": "own", "key": "path"}),
    ];
    let outside = outside.split(' ').map(|it| json!(path(it))).chain(others);
    let socket = json!({"host": format!("unix://{}", path("private").display())});
    let discovery = [
        json!({"fileSDConfigs": [{"files": [path("mount/*.yml")]}]}),
        json!({"dockerSDConfigs": [socket]}),
    ];
    let objects = outside.flat_map(|file| objects_that_name(&file));
    for object in objects.chain(discovery.map(|it| (Kind::ScrapeConfig, it))) {
        let error = convert(&access, "shop", object).unwrap_err();
        assert!(error.contains("allowed_paths"), "{error}");
    }

    let labels = json!({"staticConfigs": [{"labels": {"log_file": "/a"}}]});
    convert(&access, "shop", (Kind::ScrapeConfig, labels)).unwrap();
}

#[test]
fn the_token_of_the_service_account_is_never_sent() {
    let access = access_to("/");
    let without_token = NodeAccess {
        scrape_token_file: None,
        ..access.clone()
    };
    for path in [TOKEN, "/run/secrets//kubernetes.io/./serviceaccount/token"] {
        let object = monitor(&json!({"bearerTokenFile": path}));
        let text = convert(&access, "shop", object.clone()).unwrap();
        assert!(
            text.contains(r#""bearer_token_file":"/scrape/token""#),
            "{text}"
        );
        let error = convert(&without_token, "shop", object).unwrap_err();
        assert!(error.contains("scrape_token_file"), "{error}");
    }
    for object in objects_that_name(&json!(TOKEN)) {
        convert(&access, "monitoring", object).unwrap_err();
    }
}

#[test]
fn only_listed_namespaces_use_the_cloud_identity() {
    let access = access_to("/mount");
    let discovery = |key: &str, config: Value| (Kind::ScrapeConfig, json!({ key: [config] }));
    let keys = json!({"accessKey": "a", "secretKey": "b"});
    for object in [
        discovery("ec2SDConfigs", json!({"region": "a", "roleARN": "b"})),
        discovery("lightSailSDConfigs", json!({"accessKey": "a"})),
        discovery("azureSDConfigs", json!({"authenticationMethod": "SDK"})),
        discovery("gceSDConfigs", json!({"project": "a"})),
        discovery("openstackSDConfigs", json!({"region": "a"})),
        receiver("snsConfigs", &json!({"topicARN": "a"})),
    ] {
        convert(&access, "monitoring", object.clone()).unwrap();
        let error = convert(&access, "shop", object).unwrap_err();
        assert!(error.contains("identity_namespaces"), "{error}");
    }
    for object in [
        discovery("ec2SDConfigs", keys.clone()),
        discovery("azureSDConfigs", json!({"clientSecret": "a"})),
        discovery("openstackSDConfigs", json!({"identityEndpoint": "a"})),
        receiver("snsConfigs", &json!({ "sigv4": keys })),
    ] {
        convert(&access, "shop", object).unwrap();
    }
}
