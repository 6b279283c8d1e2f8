//! Tests of the S3 client against mock servers on loopback. The `history` tests check its
//! signatures against a real server.

use std::sync::atomic::{AtomicUsize, Ordering};

use http_client::Secret;
use testkit::mock_http::{MockServer, TestResponse, prometheus_text_format_response};

use super::*;
use crate::destination::{Destination, Encryption};

/// Returns a configuration with static access keys.
fn s3_config_with_access_keys() -> S3Config {
    let mut config = S3Config::default();
    config.account.keys = Some((Secret::new("key"), Secret::new("secret")));
    config
}

fn open_s3_store_on_mock_server(
    server: &MockServer,
    settings: S3Config,
    variables: &[(&str, &str)],
) -> S3Store {
    let config = S3Config {
        bucket: "b".into(),
        endpoint: Some(server.host_and_port()),
        insecure: true,
        ..settings
    };
    let configured = Destination::S3(Box::new(config));

    let environment = |name: &str| match name {
        "AWS_EC2_METADATA_DISABLED" => Some("true".to_owned()),
        _ => variables
            .iter()
            .find(|(variable, _)| *variable == name)
            .map(|(_, value)| (*value).to_owned()),
    };
    match Destination::from_url_config_and_env(None, Some(configured), &environment).unwrap() {
        Destination::S3(config) => S3Store::open(&config).unwrap(),
        other => panic!("{other}"),
    }
}

fn s3_error_response(status: u16, fields: &str) -> TestResponse {
    let mut response = prometheus_text_format_response(format!("<Error>{fields}</Error>"));
    *response.status_mut() = status.try_into().unwrap();
    response
}

#[tokio::test]
async fn s3_uploads_have_the_configured_headers() {
    let server = MockServer::start(|_| prometheus_text_format_response("")).await;
    let settings = S3Config {
        session_token: Some(Secret::new("t")),
        put_user_metadata: [
            ("X-Amz-Acl".into(), "private".into()),
            ("Team".into(), "db".into()),
        ]
        .into(),
        encryption: Some(Encryption::Kms),
        kms_key_id: Some("k".into()),
        kms_context: [("a".into(), "b".into())].into(),
        ..s3_config_with_access_keys()
    };
    open_s3_store_on_mock_server(&server, settings, &[])
        .put("a b", "abc".into())
        .await
        .unwrap();

    let request = server.take_requests().remove(0);
    assert_eq!(request.uri, "/b/a%20b");
    assert!(request.header("authorization").contains("Credential=key/"));
    for (name, value) in [
        ("content-md5", "kAFQmDzST7DWlj99KOF/cg=="),
        ("x-amz-acl", "private"),
        ("x-amz-meta-team", "db"),
        ("x-amz-security-token", "t"),
        ("x-amz-server-side-encryption-context", "eyJhIjoiYiJ9"),
    ] {
        assert_eq!(request.header(name), value);
    }
}

#[tokio::test]
async fn s3_credentials_come_from_the_aws_profile_and_the_endpoint_from_the_config_file() {
    let server = MockServer::start(|_| prometheus_text_format_response("")).await;
    let other = MockServer::start(|_| prometheus_text_format_response("")).await;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(
        &file,
        "[metrics]\naws_access_key_id = PROFILE\naws_secret_access_key = x\n",
    )
    .unwrap();
    let variables = [
        ("AWS_PROFILE", "metrics"),
        ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap()),
        ("AWS_ENDPOINT_URL_S3", &other.url("")),
    ];

    open_s3_store_on_mock_server(&server, S3Config::default(), &variables)
        .delete("a")
        .await
        .unwrap();
    assert!(
        server.take_requests()[0]
            .header("authorization")
            .contains("Credential=PROFILE/")
    );

    let failure = open_s3_store_on_mock_server(&server, S3Config::default(), &variables[..1])
        .delete("a")
        .await
        .unwrap_err()
        .message;
    assert!(failure.contains("profile \"metrics\""), "{failure}");
    assert!(server.take_requests().is_empty() && other.take_requests().is_empty());
}

#[tokio::test]
async fn s3_bucket_region_is_discovered_only_once() {
    for (hint, requests) in [("<Region>eu-west-2</Region>", 3), ("", 4)] {
        let server = MockServer::start(move |request| match request.header("authorization") {
            _ if request.uri.contains("?location") => prometheus_text_format_response(
                "<LocationConstraint>eu-west-2</LocationConstraint>",
            ),
            signature if signature.contains("/eu-west-2/") => prometheus_text_format_response(""),
            _ => s3_error_response(400, hint),
        })
        .await;

        let store = open_s3_store_on_mock_server(&server, s3_config_with_access_keys(), &[]);
        store.delete("a").await.unwrap();
        store.delete("b").await.unwrap();
        assert_eq!(server.take_requests().len(), requests);
    }
}

#[tokio::test]
async fn truncated_s3_listing_is_continued_or_fails() {
    let server = MockServer::start(|request| {
        let is_last = request.uri.contains("marker=d%2F1") && request.uri.contains("prefix=d");
        prometheus_text_format_response(format!(
            "<R><IsTruncated>{}</IsTruncated><Contents><Key>d/{}</Key><Size>1</Size>\
             <LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents></R>",
            !is_last,
            1 + u8::from(is_last)
        ))
    })
    .await;

    for version in ["v1", "v2"] {
        let settings = S3Config {
            list_objects_v1: version == "v1",
            ..s3_config_with_access_keys()
        };
        let store = open_s3_store_on_mock_server(&server, settings, &[]);
        assert_eq!(
            store
                .list("d")
                .await
                .unwrap()
                .into_keys()
                .collect::<Vec<_>>(),
            ["d/1", "d/2"]
        );
        assert!(
            store
                .list("endless")
                .await
                .unwrap_err()
                .message
                .contains("truncated")
        );
        assert_eq!(
            server.take_requests()[0].uri.contains("list-type=2"),
            version == "v2"
        );
    }
}

#[tokio::test]
async fn s3_request_retries_are_limited_by_max_retries() {
    for (max_retries, succeeds) in [(1, false), (2, true)] {
        let requests = AtomicUsize::new(0);
        let server = MockServer::start(move |_| match requests.fetch_add(1, Ordering::SeqCst) {
            0 | 1 => s3_error_response(503, "<Code>SlowDown</Code>"),
            _ => s3_error_response(404, "<Code>NoSuchKey</Code>"),
        })
        .await;

        let settings = S3Config {
            max_retries: Some(max_retries),
            ..s3_config_with_access_keys()
        };
        let result = open_s3_store_on_mock_server(&server, settings, &[])
            .get("a")
            .await;
        assert_eq!(result == Ok(None), succeeds, "{result:?}");
    }
}

/// The expected values are those of boto3 1.45, apart from the checksum: it sends CRC32.
#[tokio::test]
async fn an_empty_s3_upload_has_the_length_and_hash_that_the_aws_sdk_sends() {
    let server = MockServer::start(|_| prometheus_text_format_response("")).await;
    let store = open_s3_store_on_mock_server(&server, s3_config_with_access_keys(), &[]);
    store.put("a b/ü+~=&", Bytes::new()).await.unwrap();

    let request = server.take_requests().remove(0);
    assert_eq!(request.uri, "/b/a%20b/%C3%BC%2B~%3D%26");
    assert_eq!(request.header("content-length"), "0");
    assert_eq!(
        request.header("x-amz-content-sha256"),
        "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    );
}

#[tokio::test]
async fn an_s3_error_with_status_200_is_retried_unless_it_is_the_content_of_an_object() {
    const ERROR: &str = "<?xml version=\"1.0\"?>\n<Error><Code>InternalError</Code></Error>";
    let server = MockServer::start(|_| prometheus_text_format_response(ERROR)).await;
    let settings = S3Config {
        max_retries: Some(1),
        ..s3_config_with_access_keys()
    };
    let store = open_s3_store_on_mock_server(&server, settings, &[]);

    let errors = [
        store.put("a", Bytes::new()).await.unwrap_err().message,
        store.delete("a").await.unwrap_err().message,
        store.list("").await.unwrap_err().message,
    ];
    assert_eq!(errors, ["status 500 InternalError"; 3]);
    assert_eq!(server.take_requests().len(), 6);
    assert_eq!(store.get("a").await, Ok(Some(ERROR.into())));
}

#[tokio::test]
async fn throttled_sts_requests_are_retried_and_expired_keys_are_renewed() {
    let requests = AtomicUsize::new(0);
    let server = MockServer::start(move |_| match requests.fetch_add(1, Ordering::SeqCst) {
        0 => s3_error_response(400, "<Code>Throttling</Code>"),
        2 => s3_error_response(400, "<Code>ExpiredToken</Code>"),
        position => prometheus_text_format_response(format!(
            "<R><Result><Credentials><AccessKeyId>key{position}</AccessKeyId>\
             <SecretAccessKey>s</SecretAccessKey></Credentials></Result></R>"
        )),
    })
    .await;
    let token = tempfile::NamedTempFile::new().unwrap();
    let variables = [
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE",
            token.path().to_str().unwrap(),
        ),
        ("AWS_ROLE_ARN", "role"),
        ("AWS_ENDPOINT_URL_STS", &server.url("")),
    ];
    let settings = S3Config {
        region: Some("r".into()),
        ..S3Config::default()
    };
    let store = open_s3_store_on_mock_server(&server, settings, &variables);
    store.delete("a").await.unwrap();

    let requests = server.take_requests();
    let methods = Vec::from_iter(requests.iter().map(|request| &request.method));
    assert_eq!(methods, ["POST", "POST", "DELETE", "POST", "DELETE"]);
    assert!(requests[4].header("authorization").contains("=key3/"));
}

#[tokio::test]
async fn legacy_s3_encryption_environment_variables_are_honored() {
    const SSE: &str = "x-amz-server-side-encryption";
    const KMS_KEY: &str = "x-amz-server-side-encryption-aws-kms-key-id";
    const CUSTOMER_KEY: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    const KMS: [(&str, &str); 2] = [
        ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
        ("AWS_SSE_KMS_KEY_ID", "env"),
    ];
    type Pairs<'a> = &'a [(&'a str, &'a str)];

    let unset = S3Config::default;
    let cases: &[(S3Config, Pairs<'_>, Pairs<'_>)] = &[
        (unset(), &KMS, &[(SSE, "aws:kms"), (KMS_KEY, "env")]),
        (
            S3Config {
                encryption: Some(Encryption::Kms),
                ..unset()
            },
            &KMS[1..],
            &[(SSE, "aws:kms"), (KMS_KEY, "env")],
        ),
        (
            S3Config {
                kms_key_id: Some("file".into()),
                ..unset()
            },
            &KMS,
            &[(SSE, "aws:kms"), (KMS_KEY, "file")],
        ),
        (
            S3Config {
                encryption: Some(Encryption::S3),
                ..unset()
            },
            &KMS,
            &[(SSE, "AES256"), (KMS_KEY, "")],
        ),
        (s3_config_with_access_keys(), &KMS, &[(SSE, "")]),
        (
            unset(),
            &[("AWS_SERVER_SIDE_ENCRYPTION", "AES256")],
            &[(SSE, "AES256")],
        ),
        (
            unset(),
            &[
                ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms:dsse"),
                ("AWS_SSE_BUCKET_KEY_ENABLED", "no"),
            ],
            &[
                (SSE, "aws:kms:dsse"),
                ("x-amz-server-side-encryption-bucket-key-enabled", "false"),
            ],
        ),
        (
            unset(),
            &[
                ("AWS_SERVER_SIDE_ENCRYPTION", "sse-c"),
                ("AWS_SSE_CUSTOMER_KEY_BASE64", CUSTOMER_KEY),
            ],
            &[("x-amz-server-side-encryption-customer-key", CUSTOMER_KEY)],
        ),
        (
            unset(),
            &[("AWS_REQUEST_PAYER", "requester")],
            &[("x-amz-request-payer", "requester")],
        ),
        (
            unset(),
            &[("AWS_TOKEN", "env")],
            &[("x-amz-security-token", "env")],
        ),
        (
            S3Config {
                session_token: Some(Secret::new("file")),
                ..unset()
            },
            &[("AWS_TOKEN", "env")],
            &[("x-amz-security-token", "file")],
        ),
        (
            unset(),
            &[("AWS_SKIP_SIGNATURE", "1")],
            &[("authorization", "")],
        ),
        (
            unset(),
            &[("AWS_UNSIGNED_PAYLOAD", "true")],
            &[("x-amz-content-sha256", "UNSIGNED-PAYLOAD")],
        ),
        (
            unset(),
            &[("AWS_DEFAULT_CONTENT_TYPE", "a/b")],
            &[("content-type", "a/b")],
        ),
        (
            unset(),
            &[("AWS_CHECKSUM_ALGORITHM", "CRC64NVME")],
            &[("x-amz-checksum-crc64nvme", "rosUhgp5mIg=")],
        ),
        (
            unset(),
            &[("AWS_CHECKSUM_ALGORITHM", "sha256")],
            &[(
                "x-amz-checksum-sha256",
                "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU=",
            )],
        ),
    ];

    let server = MockServer::start(|_| prometheus_text_format_response("")).await;
    for (settings, variables, expected) in cases {
        let keys = [
            ("AWS_ACCESS_KEY_ID", "key"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ];
        let store = open_s3_store_on_mock_server(
            &server,
            settings.clone(),
            &[&keys[..], variables].concat(),
        );
        store.put("a", "123456789".into()).await.unwrap();

        let request = server.take_requests().remove(0);
        for (name, value) in *expected {
            assert_eq!(
                request.header(name),
                *value,
                "{name} with {settings:?} and {variables:?}"
            );
        }
    }
}

#[test]
fn unknown_s3_encryption_type_is_rejected() {
    let environment = |name: &str| (name == "AWS_SERVER_SIDE_ENCRYPTION").then(|| "kms".to_owned());
    let error =
        Destination::from_url_config_and_env(Some("s3://b"), None, &environment).unwrap_err();
    assert!(
        error.contains("AWS_SERVER_SIDE_ENCRYPTION must be"),
        "{error}"
    );
}
