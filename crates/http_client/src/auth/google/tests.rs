//! Tests of each kind of Google credentials against a loopback mock.

use super::*;
use crate::auth::mock::{Mock, parse_urlencoded_form_body, test_private_key_pem, verify_jwt};

async fn fetch_google_token_and_quota_project(
    mock: &Mock,
    file: Option<&Value>,
    variables: &str,
) -> Result<String, String> {
    let credentials_file = file.map(|file| {
        mock.write_file("key.json", &file.to_string());
        mock.expand_placeholders("$DIR/key.json").into()
    });
    let google = GoogleIam {
        credentials_file,
        scope: "write",
        environment: read_google_sdk_environment(&mock.mock_env_var_lookup(variables)),
    };
    let token = google.access_token(&mock.api_client()).await;
    token
        .map(|(token, project)| format!("{}{project}", token.expose()))
        .map_err(|error| error.to_string())
}

fn google_user_credentials_json(path: &str) -> Value {
    json!({"type": "authorized_user", "client_id": "c", "refresh_token": "r", "token_uri": format!("$URL{path}")})
}

#[tokio::test]
async fn google_default_credentials_are_searched_in_order_of_precedence() {
    let mock = Mock::start().await;
    assert!(
        fetch_google_token_and_quota_project(&mock, None, "")
            .await
            .unwrap()
            .starts_with("/computeMetadata/")
    );
    assert!(
        mock.server.take_requests()[0]
            .uri
            .ends_with("?scopes=write")
    );

    mock.write_file(
        ".config/gcloud/application_default_credentials.json",
        &google_user_credentials_json("/gcloud/token").to_string(),
    );
    assert_eq!(
        fetch_google_token_and_quota_project(&mock, None, "")
            .await
            .unwrap(),
        "/gcloud/token"
    );

    let named = "GOOGLE_APPLICATION_CREDENTIALS=$DIR/named.json";
    assert!(
        fetch_google_token_and_quota_project(&mock, None, named)
            .await
            .unwrap_err()
            .contains("named.json: No such file")
    );
    mock.write_file(
        "named.json",
        &google_user_credentials_json("/named/token").to_string(),
    );
    assert_eq!(
        fetch_google_token_and_quota_project(&mock, None, named)
            .await
            .unwrap(),
        "/named/token"
    );

    let mut configured = google_user_credentials_json("/configured/token");
    configured["quota_project_id"] = " project".into();
    assert_eq!(
        fetch_google_token_and_quota_project(&mock, Some(&configured), named)
            .await
            .unwrap(),
        "/configured/token project"
    );
}

#[tokio::test]
async fn google_service_account_credentials_send_a_signed_jwt_assertion() {
    let mock = Mock::start().await;
    let mut file = json!({
        "type": "service_account", "client_email": "a@b", "private_key": test_private_key_pem(), "private_key_id": "k",
        "token_uri": "$URL/token",
    });

    assert_eq!(
        fetch_google_token_and_quota_project(&mock, Some(&file), "")
            .await
            .unwrap(),
        "/token"
    );
    let (header, claims) =
        verify_jwt(&parse_urlencoded_form_body(&mock.server.take_requests()[0])["assertion"]);
    assert_eq!(header["kid"], "k");
    assert_eq!(
        claims,
        json!({"iss": "a@b", "scope": "write", "aud": mock.server.url("/token"), "iat": 0, "exp": 3600})
    );

    file["universe_domain"] = "example.com".into();
    assert_eq!(
        verify_jwt(
            &fetch_google_token_and_quota_project(&mock, Some(&file), "")
                .await
                .unwrap()
        )
        .1["sub"],
        "a@b"
    );
}

#[tokio::test]
async fn google_external_account_tokens_are_exchanged_and_service_accounts_impersonated() {
    let mock = Mock::start().await;
    mock.write_file("subject", "jwt\n");
    let mut file =
        json!({"type": "external_account", "audience": "pool", "token_url": "$URL/token"});
    let format = json!({"type": "json", "subject_token_field_name": "id_token"});

    for source in [
        json!({"file": "$DIR/subject"}),
        json!({"url": "$URL/subject", "headers": {"X-Key": "jwt"}, "format": format}),
    ] {
        file["credential_source"] = source;
        assert_eq!(
            fetch_google_token_and_quota_project(&mock, Some(&file), "")
                .await
                .unwrap(),
            "/token"
        );
        let form = parse_urlencoded_form_body(&mock.server.take_requests().pop().unwrap());
        assert_eq!(
            ["subject_token", "audience", "scope"].map(|name| &*form[name]),
            ["jwt", "pool", "write"]
        );
    }

    let by_user = json!({"type": "impersonated_service_account", "source_credentials": google_user_credentials_json("/token")});
    for mut file in [file.clone(), by_user] {
        file["service_account_impersonation_url"] = "$URL/impersonate".into();
        assert_eq!(
            fetch_google_token_and_quota_project(&mock, Some(&file), "")
                .await
                .unwrap(),
            "impersonated"
        );
        let request = mock.server.take_requests().pop().unwrap();
        assert_eq!(request.header("authorization"), "Bearer /token");
        assert_eq!(
            serde_json::from_slice::<Value>(&request.body).unwrap()["scope"],
            json!(["write"])
        );
    }

    file["credential_source"] = json!({"environment_id": "aws1", "url": "$URL/subject"});
    assert!(
        fetch_google_token_and_quota_project(&mock, Some(&file), "")
            .await
            .unwrap_err()
            .contains("key.json: only a credential_source with")
    );
    let unknown = fetch_google_token_and_quota_project(&mock, Some(&json!({"type": "other"})), "")
        .await
        .unwrap_err();
    assert!(
        unknown.contains("type \"other\" are not supported"),
        "{unknown}"
    );
}
