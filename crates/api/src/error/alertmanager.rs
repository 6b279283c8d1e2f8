//! The error responses of the Alertmanager API.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use model::{Code, Failure};

use super::ApiError;
use crate::encode::push_json_string;

/// The reason why a request to the Alertmanager API is rejected.
#[derive(Debug)]
pub(crate) enum RequestRejection {
    /// An error in the format of the Prometheus API, such as an exceeded limit or an invalid
    /// tenant.
    Api(ApiError),
    /// An HTTP status and an error message, which is sent as a JSON string.
    Message(StatusCode, String),
    /// A schema validation error with its code and message. Codes from 600 up are sent with status
    /// 422.
    Schema(u16, String),
}

impl RequestRejection {
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::Message(StatusCode::BAD_REQUEST, message.into())
    }

    pub(crate) fn missing_field(field: &str) -> Self {
        Self::Schema(602, format!("{field} in body is required"))
    }
}

impl From<ApiError> for RequestRejection {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<Failure> for RequestRejection {
    fn from(failure: Failure) -> Self {
        match failure.code {
            Code::Invalid => Self::bad_request(failure.message),
            _ => Self::Api(failure.into()),
        }
    }
}

impl IntoResponse for RequestRejection {
    fn into_response(self) -> Response {
        let mut out = String::new();
        let status = match self {
            Self::Api(error) => return error.into_response(),
            Self::Message(status, text) => {
                push_json_string(&mut out, &text);
                status
            }
            Self::Schema(code, text) => {
                out = format!(r#"{{"code":{code},"message":"#);
                push_json_string(&mut out, &text);
                out.push('}');
                StatusCode::from_u16(code)
                    .ok()
                    .filter(|_| code < 600)
                    .unwrap_or(StatusCode::UNPROCESSABLE_ENTITY)
            }
        };

        let json = HeaderValue::from_static("application/json");
        (status, [(header::CONTENT_TYPE, json)], out).into_response()
    }
}
