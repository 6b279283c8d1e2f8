//! WeChat Work: first a token, then the message.

use golang::Value;
use http_client::Secret;

use super::{MessageContext, Request, RetryDecision, ServiceResponse, by_status, object, truncated};
use crate::config::Wechat;

/// Characters of a message; it takes 2048 bytes of UTF-8.
const MAX_MESSAGE: usize = 2048;

/// The two requests.
#[derive(Clone, Debug, PartialEq)]
pub struct WechatExchange {
    token: Option<Request>,
    message: Option<Request>,
}

pub(super) fn build(wechat: &Wechat, ask: &MessageContext<'_>) -> Result<WechatExchange, String> {
    let render = |text: &str| ask.texts.text(text).map_err(|error| format!("templating error: {error}"));
    let text = |key: &str| render(wechat.texts.get(key)).map(Value::from);
    let mut message = render(wechat.texts.get("message"))?;
    if message.len() > MAX_MESSAGE {
        // Each character is at most 4 bytes.
        message =
            truncated(&message, message[..message.floor_char_boundary(MAX_MESSAGE - 3)].chars().count());
    }
    let kind = if wechat.is_markdown { "markdown" } else { "text" };
    let body = object([
        (kind, object([("content", message.into())])),
        ("touser", text("to_user")?),
        ("toparty", text("to_party")?),
        ("totag", text("to_tag")?),
        ("agentid", text("agent_id")?),
        ("safe", "0".into()),
        ("msgtype", kind.into()),
    ]);
    let secret = render(&wechat.secret.load().map_err(|error| format!("api_secret_file: {error}"))?)?;
    let api = wechat.url.trim_end_matches('/');
    let (corp, secret) = (golang::query_escape(&render(&wechat.corp)?), golang::query_escape(&secret));
    let token = ask.request(format!("{api}/gettoken?corpid={corp}&corpsecret={secret}"));
    Ok(WechatExchange {
        token: Some(Request { method: "GET", ..token }),
        message: Some(ask.post(format!("{api}/message/send?access_token="), &body)?),
    })
}

impl WechatExchange {
    pub(super) fn next(
        &mut self,
        answer: Option<&ServiceResponse>,
    ) -> Result<Option<Request>, RetryDecision> {
        if let Some(token) = self.token.take() {
            return Ok(Some(token));
        }
        let Some(message) = self.message.take() else { return Ok(None) };
        let json = answer.map(ServiceResponse::json).unwrap_or_default();
        let token = json.entries().and_then(|entries| entries.get("access_token")).and_then(Value::as_text);
        let Some(token) = token.filter(|token| !token.is_empty()) else {
            return Err(RetryDecision::Failed("invalid APISecret for the CorpID".into()));
        };
        let url = format!("{}{}", message.url.expose(), golang::query_escape(token));
        Ok(Some(Request { url: Secret::new(url), ..message }))
    }
}

/// Errors have status 200 and a code.
pub(super) fn judge(reply: &ServiceResponse) -> RetryDecision {
    let json = reply.json();
    let field = |name: &str| json.entries().and_then(|entries| entries.get(name));
    match (by_status(reply, &reply.text()), field("errcode")) {
        (RetryDecision::Done, Some(Value::Int(code))) if *code != 0 => {
            let error = format!("{code}: {}", field("errmsg").and_then(Value::as_text).unwrap_or_default());
            // Busy, too often, a token that has just ended.
            if matches!(code, -1 | 45009 | 42001) {
                RetryDecision::Again(None, error)
            } else {
                RetryDecision::Failed(error)
            }
        }
        (verdict, _) => verdict,
    }
}
