//! Tests of the credential chain against a loopback mock.

use testkit::mock_http::response_whose_body_never_arrives;

use super::*;
use crate::auth::mock::{Mock, http_response_with_status, parse_urlencoded_form_body};

const KEYS: &str = "AWS_ACCESS_KEY_ID=ENV AWS_SECRET_ACCESS_KEY=s";
const CONFIG: &str = r#"
[profile static]
region = profile-1
[profile role]
role_arn = a
source_profile = static
external_id = x
role_session_name = me
duration_seconds = 7200
[profile chained]
role_arn = b
source_profile = role
[profile own]
role_arn = a
source_profile = own
[profile web]
role_arn = a
web_identity_token_file = $DIR/token
[profile from-web]
role_arn = b
source_profile = web
[profile from-environment]
role_arn = a
credential_source = Environment
[profile from-instance]
role_arn = a
credential_source = Ec2InstanceMetadata
[profile from-container]
role_arn = a
credential_source = EcsContainer
[profile region-only]
region = profile-1
[profile process]
credential_process = echo '{"Version": 1, "AccessKeyId": "PROCESS", "SecretAccessKey": "s"}'
[profile failing]
credential_process = echo canary;exit 3
[profile sso]
sso_session = company
[profile mfa]
role_arn = a
source_profile = static
mfa_serial = m
[profile cycle]
role_arn = a
source_profile = cycle
[profile empty-source]
role_arn = a
source_profile = region-only
[profile no-role]
source_profile = static
[profile two]
role_arn = a
source_profile = static
credential_source = Environment
[profile partial]
aws_access_key_id = A
[unprefixed]
region = profile-1
"#;

async fn start_mock_with_aws_profiles() -> Mock {
    let mock = Mock::start().await;
    mock.write_file(".aws/config", CONFIG);
    let keys = |name: &str| {
        format!(
            "[{name}]\naws_access_key_id={}\naws_secret_access_key=s\n",
            name.to_uppercase()
        )
    };
    mock.write_file(".aws/credentials", &(keys("static") + &keys("own")));
    mock.write_file("token", "jwt\n");
    mock
}

fn mock_aws_account(mock: &Mock, variables: &str) -> Account {
    Account {
        region: "r-1".into(),
        ..Account::new(&mock.mock_env_var_lookup(variables))
    }
}

/// Returns the ID of the access key that the chain finds, or the error message.
async fn resolve_aws_access_key_id(mock: &Mock, account: Account) -> String {
    account
        .discovery_credentials(&mock.api_client(), "ec2")
        .await
        .map_or_else(|error| error.to_string(), |found| found.keys.id)
}

#[tokio::test]
async fn credential_sources_are_tried_in_aws_sdk_order() {
    let mock = start_mock_with_aws_profiles().await;
    let sources = [
        ("", "INSTANCE"),
        (
            "AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/container",
            "CONTAINER",
        ),
        ("AWS_DEFAULT_PROFILE=static", "STATIC"),
        ("AWS_PROFILE=role", "STATIC>a"),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/token AWS_ROLE_ARN=w",
            "jwt>w",
        ),
        ("AWS_ACCESS_KEY=OLD AWS_SECRET_KEY=s", "OLD"),
        (KEYS, "ENV"),
    ];

    let mut variables = String::new();
    for (added, expected) in sources {
        variables = format!("{variables} {added}");
        assert_eq!(
            resolve_aws_access_key_id(&mock, mock_aws_account(&mock, &variables)).await,
            expected
        );
    }

    let profile = Account {
        profile: "static".into(),
        ..mock_aws_account(&mock, &variables)
    };
    assert_eq!(
        resolve_aws_access_key_id(&mock, profile.clone()).await,
        "STATIC"
    );
    let keys = Account {
        keys: Some((Secret::new("CONFIG"), Secret::new("s"))),
        ..profile
    };
    assert_eq!(
        resolve_aws_access_key_id(
            &mock,
            Account {
                role_arn: "c".into(),
                external_id: "e".into(),
                ..keys
            }
        )
        .await,
        "CONFIG>c"
    );
    assert_eq!(
        parse_urlencoded_form_body(&mock.server.take_requests().pop().unwrap())["ExternalId"],
        "e"
    );
}

#[tokio::test]
async fn aws_profiles_assume_their_configured_iam_roles() {
    let mock = start_mock_with_aws_profiles().await;
    let variables = format!("{KEYS} AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/container");
    for (profile, expected) in [
        ("own", "OWN>a"),
        ("web", "jwt>a"),
        ("from-web", "jwt>a>b"),
        ("from-environment", "ENV>a"),
        ("from-instance", "INSTANCE>a"),
        ("from-container", "CONTAINER>a"),
        ("region-only", "CONTAINER"),
        ("process", "PROCESS"),
        ("chained", "STATIC>a>b"),
    ] {
        mock.server.take_requests();
        assert_eq!(
            resolve_aws_access_key_id(
                &mock,
                Account {
                    profile: profile.into(),
                    ..mock_aws_account(&mock, &variables)
                }
            )
            .await,
            expected
        );
    }

    let requests = mock.server.take_requests();
    let first = parse_urlencoded_form_body(&requests[0]);
    assert_eq!(
        ["ExternalId", "RoleSessionName", "DurationSeconds"].map(|name| &*first[name]),
        ["x", "me", "7200"]
    );
    assert_eq!(requests[1].header("x-amz-security-token"), "session-token");
}

#[tokio::test]
async fn unusable_aws_credential_source_never_falls_back_to_the_instance_role() {
    let mock = start_mock_with_aws_profiles().await;
    for (variables, expected) in [
        (
            "AWS_PROFILE=sso",
            "profile \"sso\": sso_session is not supported",
        ),
        ("AWS_PROFILE=mfa", "mfa_serial is not supported"),
        ("AWS_PROFILE=cycle", "source_profile forms a cycle"),
        (
            "AWS_PROFILE=empty-source",
            "\"region-only\": it is a source_profile without credentials",
        ),
        ("AWS_PROFILE=no-role", "source_profile requires role_arn"),
        (
            "AWS_PROFILE=two",
            "only one of source_profile and credential_source",
        ),
        ("AWS_PROFILE=partial", "must be set together"),
        ("AWS_PROFILE=unprefixed", "profile \"unprefixed\" is not in"),
        (
            "AWS_PROFILE=from-environment",
            "credential_source needs AWS_ACCESS_KEY_ID",
        ),
        (
            "AWS_PROFILE=from-container",
            "credential_source needs AWS_CONTAINER",
        ),
        ("AWS_PROFILE=failing", "credential_process: exit status: 3"),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/token",
            "without AWS_ROLE_ARN",
        ),
        (
            "AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/none AWS_ROLE_ARN=w",
            "none: No such file",
        ),
        (
            "AWS_EC2_METADATA_DISABLED=TRUE",
            "disabled by AWS_EC2_METADATA_DISABLED",
        ),
    ] {
        let error = resolve_aws_access_key_id(&mock, mock_aws_account(&mock, variables)).await;
        assert!(
            error.contains(expected) && !error.contains("canary"),
            "{variables}: {error}"
        );
    }
    assert_eq!(mock.server.take_requests().len(), 0);
}

#[tokio::test]
async fn an_unreadable_config_file_is_skipped() {
    let mock = start_mock_with_aws_profiles().await;
    assert_eq!(
        resolve_aws_access_key_id(
            &mock,
            mock_aws_account(&mock, "AWS_CONFIG_FILE=$DIR AWS_PROFILE=static")
        )
        .await,
        "STATIC"
    );
}

#[tokio::test]
async fn imdsv1_is_used_if_no_session_token_is_available() {
    for code in [403, 404, 405, 0] {
        let respond = move || {
            if code == 0 {
                response_whose_body_never_arrives()
            } else {
                http_response_with_status(code, "")
            }
        };
        let mock = Mock::start_with_overrides(move |request| {
            (request.uri == "/latest/api/token").then(respond)
        })
        .await;
        assert_eq!(
            resolve_aws_access_key_id(&mock, mock_aws_account(&mock, "")).await,
            "INSTANCE",
            "{code}"
        );
        if code != 0 {
            let error = resolve_aws_access_key_id(
                &mock,
                mock_aws_account(&mock, "AWS_EC2_METADATA_V1_DISABLED=true"),
            )
            .await;
            assert!(error.contains(&format!("HTTP status {code}")), "{error}");
        }
    }
}

#[tokio::test]
async fn ec2_instance_credentials_are_fetched_when_imdsv2_is_required() {
    let mock = Mock::start_with_overrides(|request| {
        let is_denied =
            request.uri.contains("meta-data") && request.header("x-aws-ec2-metadata-token") != "v2";
        is_denied.then(|| http_response_with_status(401, ""))
    })
    .await;
    assert_eq!(
        resolve_aws_access_key_id(&mock, mock_aws_account(&mock, "")).await,
        "INSTANCE"
    );
}

#[tokio::test]
async fn expired_aws_credentials_are_accepted_only_from_the_instance_metadata_service() {
    let mock = start_mock_with_aws_profiles().await;
    mock.clock.advance(Duration::from_secs(3600));
    assert_eq!(
        resolve_aws_access_key_id(&mock, mock_aws_account(&mock, "")).await,
        "INSTANCE"
    );
    assert!(
        resolve_aws_access_key_id(&mock, mock_aws_account(&mock, "AWS_PROFILE=role"))
            .await
            .contains("expired already")
    );
}

#[tokio::test]
async fn the_container_token_is_sent_and_never_shown() {
    let mock = Mock::start_with_overrides(|request| {
        Some(http_response_with_status(
            403,
            format!("bad token {}", request.header("authorization")),
        ))
    })
    .await;
    mock.write_file("token", "canary-token\n");
    let variables = "AWS_CONTAINER_CREDENTIALS_FULL_URI=$URL/container AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE=$DIR/token";
    let error = resolve_aws_access_key_id(&mock, mock_aws_account(&mock, variables)).await;
    assert!(
        error.contains("403") && !error.contains("canary"),
        "{error}"
    );
    assert_eq!(
        mock.server.take_requests()[0].header("authorization"),
        "canary-token"
    );
    assert!(!metadata::is_loopback_or_aws_container_credentials_host(
        [192, 0, 2, 1].into()
    ));
}

#[tokio::test]
async fn aws_region_comes_from_the_environment_the_profile_or_instance_metadata() {
    let mock = start_mock_with_aws_profiles().await;
    for (variables, expected) in [
        ("AWS_REGION=a-1 AWS_DEFAULT_REGION=b-1", "a-1"),
        ("AWS_DEFAULT_REGION=b-1 AWS_PROFILE=static", "b-1"),
        ("AWS_PROFILE=static", "profile-1"),
        ("", "imds-1"),
    ] {
        let account = Account::new(&mock.mock_env_var_lookup(variables));
        assert_eq!(
            account
                .discovery_credentials(&mock.api_client(), "ec2")
                .await
                .unwrap()
                .region,
            expected
        );
    }
    let sigv4 = Sigv4 {
        account: Account::new(&mock.mock_env_var_lookup(KEYS)),
        service: "aps".into(),
        fips_sts: None,
    };
    assert!(
        sigv4
            .signing_credentials(&mock.api_client())
            .await
            .unwrap_err()
            .to_string()
            .contains("region not configured")
    );
}

/// Checks the endpoint URLs of AWS services. The URLs are only built; no requests are sent to them.
#[tokio::test]
async fn aws_endpoint_urls_follow_the_region_partition_and_configured_overrides() {
    let mock = Mock::start().await;
    mock.write_file(
        ".aws/config",
        "[profile p]\nservices = s\nendpoint_url = http://p\n[services s]\nsns =\n endpoint_url = http://s/",
    );
    for (variables, service, region, fips, expected) in [
        (
            "",
            "ec2",
            "eu-west-1",
            None,
            "https://ec2.eu-west-1.amazonaws.com",
        ),
        (
            "",
            "sns",
            "cn-north-1",
            None,
            "https://sns.cn-north-1.amazonaws.com.cn",
        ),
        (
            "AWS_ENDPOINT_URL_STS=",
            "sts",
            "us-east-1",
            Some(true),
            "https://sts-fips.us-east-1.amazonaws.com",
        ),
        (
            "AWS_ENDPOINT_URL_STS=",
            "sts",
            "us-gov-west-1",
            Some(true),
            "https://sts.us-gov-west-1.amazonaws.com",
        ),
        (
            "AWS_USE_FIPS_ENDPOINT=true AWS_USE_DUALSTACK_ENDPOINT=true",
            "ec2",
            "r",
            None,
            "https://ec2-fips.r.api.aws",
        ),
        (
            "AWS_USE_FIPS_ENDPOINT=true",
            "ec2",
            "r",
            Some(false),
            "https://ec2.r.amazonaws.com",
        ),
        ("AWS_PROFILE=p", "ec2", "r", None, "http://p"),
        ("AWS_PROFILE=p", "sns", "r", None, "http://s"),
        (
            "AWS_PROFILE=p AWS_ENDPOINT_URL=http://all",
            "sns",
            "r",
            None,
            "http://all",
        ),
        (
            "AWS_ENDPOINT_URL=http://all AWS_ENDPOINT_URL_SNS=http://one",
            "sns",
            "r",
            None,
            "http://one",
        ),
        (
            "AWS_PROFILE=p AWS_IGNORE_CONFIGURED_ENDPOINT_URLS=true",
            "sns",
            "r",
            None,
            "https://sns.r.amazonaws.com",
        ),
    ] {
        let account = mock_aws_account(&mock, variables);
        assert_eq!(
            Settings::load(&account)
                .await
                .unwrap()
                .service_endpoint(service, region, fips),
            expected
        );
    }
}

#[tokio::test]
async fn an_expired_web_identity_token_is_transient_but_expired_keys_are_not() {
    use testkit::mock_http::{MockServer, http_response};

    use crate::retry::Cause;

    let mock = start_mock_with_aws_profiles().await;
    let web = "AWS_WEB_IDENTITY_TOKEN_FILE=$DIR/token AWS_ROLE_ARN=w";
    for (variables, code, expected) in [
        (web, "ExpiredTokenException", Cause::Transient),
        (web, "AccessDenied", Cause::Permanent),
        (
            "AWS_PROFILE=role",
            "ExpiredTokenException",
            Cause::Permanent,
        ),
    ] {
        let body = format!("<Error><Code>{code}</Code></Error>");
        let sts = MockServer::start(move |_| http_response(400, &[], body.clone())).await;
        let others = mock.mock_env_var_lookup(variables);
        let account = Account {
            region: "r-1".into(),
            ..Account::new(&|name| match name {
                "AWS_ENDPOINT_URL_STS" => Some(sts.url("")),
                _ => others(name),
            })
        };
        let found = account
            .discovery_credentials(&mock.api_client(), "ec2")
            .await;
        let error = found.map(drop).unwrap_err();
        assert_eq!(error.cause(), expected, "{error}");
        assert!(error.to_string().contains(code), "{error}");
    }
}
