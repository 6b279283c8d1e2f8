//! WeChat Work: requests an access token, then sends the message.

use golang::Value;
use http_client::Secret;

use super::{
    MessageContext, Request, RetryDecision, ServiceResponse, classify_delivery_by_http_status,
    json_object_without_empty_values, truncate_chars,
};
use crate::config::Wechat;

/// The maximum size of a WeChat message in bytes of UTF-8.
const MAX_MESSAGE_BYTES: usize = 2048;

/// The token request and the message request of one WeChat notification. Each is `None` once it was
/// sent.
#[derive(Clone, Debug, PartialEq)]
pub struct WechatExchange {
    token_request: Option<Request>,
    message_request: Option<Request>,
}

pub(super) fn build_wechat_requests(
    wechat: &Wechat,
    context: &MessageContext<'_>,
) -> Result<WechatExchange, String> {
    let render = |text: &str| {
        context
            .renderer
            .render_text(text)
            .map_err(|error| format!("templating error: {error}"))
    };
    let render_field = |key: &str| render(wechat.texts.get(key)).map(Value::from);
    let mut message = render(wechat.texts.get("message"))?;
    if message.len() > MAX_MESSAGE_BYTES {
        // Truncates the message 3 bytes below the limit, to leave room for the ellipsis.
        message = truncate_chars(
            &message,
            message[..message.floor_char_boundary(MAX_MESSAGE_BYTES - 3)]
                .chars()
                .count(),
        );
    }

    let message_type = if wechat.is_markdown {
        "markdown"
    } else {
        "text"
    };
    let body = json_object_without_empty_values([
        (
            message_type,
            json_object_without_empty_values([("content", message.into())]),
        ),
        ("touser", render_field("to_user")?),
        ("toparty", render_field("to_party")?),
        ("totag", render_field("to_tag")?),
        ("agentid", render_field("agent_id")?),
        ("safe", "0".into()),
        ("msgtype", message_type.into()),
    ]);

    let secret = render(
        &wechat
            .secret
            .load()
            .map_err(|error| format!("api_secret_file: {error}"))?,
    )?;
    let api_url = wechat.url.trim_end_matches('/');
    let corp_id = golang::query_escape(&render(&wechat.corp_id)?);
    let secret = golang::query_escape(&secret);
    let token_request = context.empty_post_request(format!(
        "{api_url}/gettoken?corpid={corp_id}&corpsecret={secret}"
    ));
    Ok(WechatExchange {
        token_request: Some(Request {
            method: "GET",
            ..token_request
        }),
        message_request: Some(
            context.json_post_request(format!("{api_url}/message/send?access_token="), &body)?,
        ),
    })
}

impl WechatExchange {
    pub(super) fn next_wechat_request(
        &mut self,
        response: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        if let Some(token) = self.token_request.take() {
            return Ok(Some(token));
        }

        let Some(message) = self.message_request.take() else {
            return Ok(None);
        };
        let json = response.map(ServiceResponse::body_json).unwrap_or_default();
        let token = json
            .as_map_entries()
            .and_then(|entries| entries.get("access_token"))
            .and_then(Value::as_text);
        let Some(token) = token.filter(|token| !token.is_empty()) else {
            return Err(RetryDecision::Failed(
                "invalid APISecret for the CorpID".into(),
            ));
        };

        let url = format!("{}{}", message.url.expose(), golang::query_escape(token));
        Ok(Some(Request {
            url: Secret::new(url),
            ..message
        }))
    }
}

/// Classifies a WeChat response. WeChat reports errors with status 200 and a non-zero `errcode`.
pub(super) fn classify_wechat_response(response: &ServiceResponse) -> RetryDecision {
    let json = response.body_json();
    let field = |name: &str| json.as_map_entries().and_then(|entries| entries.get(name));
    // A message with some valid recipients succeeds, and these fields list the others.
    let skipped = [
        "invaliduser",
        "invalidparty",
        "invalidtag",
        "unlicenseduser",
    ]
    .map(|name| {
        let list = field(name)?.as_text().filter(|list| !list.is_empty())?;
        Some(format!("{name} {list}"))
    });
    let skipped = Vec::from_iter(skipped.into_iter().flatten());
    match (
        classify_delivery_by_http_status(response, &response.body_text()),
        field("errcode"),
    ) {
        (RetryDecision::Done, Some(Value::Int(code))) if *code != 0 => {
            let error = format!(
                "{code}: {}",
                field("errmsg").and_then(Value::as_text).unwrap_or_default()
            );
            // Retryable codes: the server is busy, the rate limit is exceeded, or the token has
            // just expired.
            if matches!(code, -1 | 45009 | 42001) {
                RetryDecision::Retry(None, error)
            } else {
                RetryDecision::Failed(error)
            }
        }
        (RetryDecision::Done, _) if !skipped.is_empty() => RetryDecision::Unconfirmed(format!(
            "some recipients were rejected: {}",
            skipped.join(", ")
        )),
        (decision, _) => decision,
    }
}
