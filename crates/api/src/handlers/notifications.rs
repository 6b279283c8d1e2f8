//! The banners of the web UI: a list, and a stream of its changes (server-sent events).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt as _;
use http::{StatusCode, header};
use model::time;
use tokio::sync::broadcast::error::RecvError;

use crate::banner::Notification;
use crate::encode::{push_json_array, push_json_string};
use crate::http::body::{Uncompressed, success_response};
use crate::state::SharedState;

fn push_web_ui_banner_json(out: &mut String, notification: &Notification) {
    out.push_str(r#"{"text":"#);
    push_json_string(out, &notification.text);
    out.push_str(r#","date":"#);
    push_json_string(out, &time::format_rfc3339(notification.since_ms));
    out.push_str(if notification.active {
        r#","active":true}"#
    } else {
        r#","active":false}"#
    });
}

pub(crate) async fn list_notifications(State(state): SharedState) -> Response {
    success_response(|out| {
        push_json_array(out, state.notifications.list_active_banners(), |out, n| {
            push_web_ui_banner_json(out, &n)
        })
    })
}

fn encode_server_sent_event(notification: &Notification) -> Bytes {
    let mut out = String::from("data: ");
    push_web_ui_banner_json(&mut out, notification);
    out.push_str("\n\n");
    out.into()
}

pub(crate) async fn stream_notifications(State(state): SharedState) -> Response {
    let Some((active, receiver, subscriber)) = state.notifications.subscribe_to_changes() else {
        return StatusCode::NO_CONTENT.into_response();
    };

    // Start with an SSE comment, so that the response headers are sent immediately.
    let first = futures::stream::iter(
        std::iter::once(Bytes::from_static(b": notifications\n\n")).chain(
            active
                .iter()
                .map(encode_server_sent_event)
                .collect::<Vec<_>>(),
        ),
    );

    let notifications = Arc::clone(&state.notifications);
    let rest = futures::stream::unfold(
        (receiver, subscriber, notifications),
        async |(mut receiver, subscriber, notifications)| {
            let chunk = match receiver.recv().await {
                Ok(notification) => encode_server_sent_event(&notification),
                Err(RecvError::Lagged(_)) => notifications
                    .list_active_banners()
                    .iter()
                    .map(encode_server_sent_event)
                    .fold(Vec::new(), |mut out, e| {
                        out.extend_from_slice(&e);
                        out
                    })
                    .into(),
                Err(RecvError::Closed) => return None,
            };
            Some((chunk, (receiver, subscriber, notifications)))
        },
    );

    let body = Body::from_stream(first.chain(rest).map(Ok::<_, !>));
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-cache"),
    ];
    let mut response = (headers, body).into_response();
    response.extensions_mut().insert(Uncompressed);
    response
}
