//! The route table. One call registers an endpoint with its methods, parameters and responses, and
//! routes it. The router, `/api/v1/openapi.yaml` and `docs/reference/api.md` are generated from the
//! table, so none of them can omit an endpoint.

use std::sync::Arc;

use axum::response::{IntoResponse, Response};
use axum::routing::MethodRouter;
use axum::{Router, middleware};
use http::{HeaderValue, header};

use crate::error::{ApiError, ErrorKind};
use crate::http::access::{self, AccessScope};
use crate::http::connection_shares::limit_to_share;
use crate::http::work_bounds::{RouteBounds, WorkBound};
use crate::restrictions::{RestrictionPolicy, enforce_restriction_policy};
use crate::single_tenant::{is_route_checked, reject_second_tenant};
use crate::state::ApiState;

/// The part of a request that carries a parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ParameterLocation {
    /// The parameter is in the query string, or in the form of a POST request.
    Query,
    /// The parameter is a segment of the URL path.
    Path,
}

/// A request parameter of an endpoint.
#[derive(Clone, Copy, Debug)]
pub struct Parameter {
    /// The name of the parameter. One that ends with `[]` may be repeated.
    pub name: &'static str,
    /// The part of the request that carries the parameter.
    pub location: ParameterLocation,
    /// Whether a request without the parameter is rejected.
    pub required: bool,
    /// An example value of the parameter that the endpoint accepts, for documentation and tests.
    pub example: &'static str,
}

/// Declares an optional query parameter.
pub(crate) const fn optional_query_param(name: &'static str, example: &'static str) -> Parameter {
    Parameter {
        name,
        location: ParameterLocation::Query,
        required: false,
        example,
    }
}

/// Declares a required query parameter.
pub(crate) const fn required_query_param(name: &'static str, example: &'static str) -> Parameter {
    Parameter {
        name,
        location: ParameterLocation::Query,
        required: true,
        example,
    }
}

/// Declares a path parameter.
pub(crate) const fn path_param(name: &'static str, example: &'static str) -> Parameter {
    Parameter {
        name,
        location: ParameterLocation::Path,
        required: true,
        example,
    }
}

/// The format of an endpoint's response body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseMedia {
    /// The response is JSON in the Prometheus API envelope (`status`, `data`).
    Json,
    /// The response is plain text.
    Text,
    /// The response is a YAML document.
    Yaml,
    /// The response has one JSON object per line.
    JsonLines,
    /// The response is encoded as Protobuf.
    Protobuf,
    /// The response uses an Isobar-specific binary encoding.
    Bytes,
    /// The response is a stream of server-sent events.
    Events,
    /// The response is an HTML page of the web UI, or a redirect to one.
    Html,
    /// The response has no body, only a status code.
    Empty,
}

impl ResponseMedia {
    /// Returns the media type, or `None` for a response without a body.
    pub fn as_str(self) -> Option<&'static str> {
        Some(match self {
            Self::Json => "application/json",
            Self::Text => "text/plain",
            Self::Yaml => "application/yaml",
            Self::JsonLines => "application/x-ndjson",
            Self::Protobuf => "application/x-protobuf",
            Self::Bytes => "application/octet-stream",
            Self::Events => "text/event-stream",
            Self::Html => "text/html",
            Self::Empty => return None,
        })
    }
}

/// The description of an HTTP endpoint in the route table.
#[derive(Clone, Debug)]
pub struct Endpoint {
    /// The URL path of the endpoint, with path parameters in braces.
    pub path: String,
    /// The allowed methods, out of `GET` (which implies `HEAD`), `POST`, `PUT` and `DELETE`.
    pub methods: &'static [&'static str],
    /// The parameters that the endpoint accepts.
    pub parameters: &'static [Parameter],
    /// The format of the response body.
    pub media: ResponseMedia,
    /// The HTTP status with which the endpoint responds to a valid request when the server has no
    /// data. It is 501 for an unimplemented endpoint.
    pub code: u16,
    /// What bounds the work of its requests.
    pub bound: WorkBound,
    /// What it does with a request that has label restrictions.
    pub restrictions: RestrictionPolicy,
    /// The purpose of the endpoint, in one sentence without a full stop.
    pub summary: &'static str,
}

/// The HTTP methods of a read endpoint that takes parameters in the query string or in a form.
pub(crate) const GET_OR_POST: &[&str] = &["GET", "POST"];
/// The HTTP methods of a read endpoint that takes no form parameters.
pub(crate) const GET: &[&str] = &["GET"];
/// The HTTP methods of an endpoint that takes a request body.
pub(crate) const POST: &[&str] = &["POST"];
/// The HTTP methods of an endpoint that changes state.
pub(crate) const POST_OR_PUT: &[&str] = &["POST", "PUT"];

/// The endpoints under one path prefix, and the router that serves them.
pub(crate) struct RouteTable {
    prefix: &'static str,
    scope: AccessScope,
    is_within_share: bool,
    endpoints: Vec<Endpoint>,
    router: Router<Arc<ApiState>>,
}

impl RouteTable {
    /// Creates an empty table for endpoints under `prefix`.
    pub(crate) fn with_path_prefix(prefix: &'static str) -> Self {
        Self {
            prefix,
            scope: AccessScope::Node,
            is_within_share: true,
            endpoints: Vec::new(),
            router: Router::new(),
        }
    }

    /// Sets the access scope of the endpoints added after this call. The default is
    /// [`AccessScope::Node`].
    pub(crate) fn with_access_scope(self, scope: AccessScope) -> Self {
        Self { scope, ..self }
    }

    /// Lets the following routes use the connections that tenants cannot take.
    pub(crate) fn outside_connection_shares(self) -> Self {
        Self {
            is_within_share: false,
            ..self
        }
    }

    /// Adds an endpoint that responds with 200 on success.
    #[allow(clippy::too_many_arguments, reason = "a row of a table")]
    pub(crate) fn add_route(
        self,
        path: &str,
        methods: &'static [&'static str],
        parameters: &'static [Parameter],
        media: ResponseMedia,
        bound: WorkBound,
        summary: &'static str,
        handler: MethodRouter<Arc<ApiState>>,
    ) -> Self {
        self.add_route_with_status(
            200, path, methods, parameters, media, bound, summary, handler,
        )
    }

    /// Adds an endpoint that responds with `code` on success.
    #[allow(clippy::too_many_arguments, reason = "a row of a table")]
    pub(crate) fn add_route_with_status(
        mut self,
        code: u16,
        path: &str,
        methods: &'static [&'static str],
        parameters: &'static [Parameter],
        media: ResponseMedia,
        bound: WorkBound,
        summary: &'static str,
        handler: MethodRouter<Arc<ApiState>>,
    ) -> Self {
        let full_path = format!("{}{path}", self.prefix);
        let restrictions = RestrictionPolicy::of_route(&full_path, self.scope, bound, media);
        self.endpoints.push(Endpoint {
            path: full_path.clone(),
            methods,
            parameters,
            media,
            code,
            bound,
            restrictions,
            summary,
        });

        let allowed = allow_header_value(methods);
        let reject = move || {
            let allowed = allowed.clone();
            async move { method_not_allowed(&allowed) }
        };

        let scope = self.scope;
        let check = middleware::from_fn(move |request, next| {
            access::authorize_request(scope, request, next)
        });
        let bounds = RouteBounds::new(bound, scope);
        let bounds = middleware::from_fn(move |request, next| bounds.clone().serve(request, next));
        let restrict = middleware::from_fn(move |request, next| {
            enforce_restriction_policy(restrictions, request, next)
        });
        let mut handler = handler.layer(bounds).layer(restrict);
        if is_route_checked(&full_path, scope, restrictions) {
            handler = handler.layer(middleware::from_fn(move |request, next| {
                reject_second_tenant(restrictions == RestrictionPolicy::Write, request, next)
            }));
        }
        let mut handler = handler.fallback(reject);
        if self.is_within_share {
            handler = handler.layer(middleware::from_fn(move |request, next| {
                limit_to_share(scope, request, next)
            }));
        }
        self.router = self.router.route(&full_path, handler.layer(check));
        self
    }

    /// Returns the endpoint descriptions and their router.
    pub(crate) fn into_parts(self) -> (Vec<Endpoint>, Router<Arc<ApiState>>) {
        (self.endpoints, self.router)
    }
}

fn allow_header_value(methods: &[&str]) -> String {
    methods
        .iter()
        .flat_map(|method| {
            if *method == "GET" {
                vec!["GET", "HEAD"]
            } else {
                vec![*method]
            }
        })
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns a 405 response that lists the allowed methods.
fn method_not_allowed(allowed: &str) -> Response {
    let error = ApiError::new(
        ErrorKind::WrongMethod,
        format!("this path accepts only {allowed}"),
    );
    let mut response = error.into_response();
    if let Ok(value) = HeaderValue::from_str(allowed) {
        response.headers_mut().insert(header::ALLOW, value);
    }
    response
}

/// Renders the endpoints as an OpenAPI document in YAML. Strings are quoted as JSON, which is valid
/// YAML.
pub(crate) fn render_openapi(endpoints: &[Endpoint], version: &str) -> String {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let mut out = format!(
        "openapi: 3.1.0\ninfo:\n  title: Isobar\n  version: {}\n  description: The Prometheus HTTP API and Isobar's extensions \
         to it.\npaths:\n",
        quoted(version)
    );

    for endpoint in endpoints {
        out.push_str(&format!(
            "  {}:\n",
            quoted(&endpoint.path.replace("{*", "{"))
        ));
        for method in endpoint.methods {
            let id: String = endpoint
                .path
                .chars()
                .map(|c| if c.is_ascii_alphanumeric() { c } else { '_' })
                .collect();
            let method = method.to_ascii_lowercase();
            out.push_str(&format!(
                "    {method}:\n      operationId: {}\n      summary: {}\n      x-bound: {}\n",
                quoted(&format!("{method}{id}")),
                quoted(endpoint.summary),
                endpoint.bound.as_str()
            ));

            if !endpoint.parameters.is_empty() {
                out.push_str("      parameters:\n");
            }
            for parameter in endpoint.parameters {
                let location = if parameter.location == ParameterLocation::Path {
                    "path"
                } else {
                    "query"
                };
                let schema = if parameter.name.ends_with("[]") {
                    "type: array\n            items:\n              type: string"
                } else {
                    "type: string"
                };
                out.push_str(&format!(
                    "        - name: {}\n          in: {location}\n          required: {}\n          example: {}\n          schema:\n            {schema}\n",
                    quoted(parameter.name), parameter.required, quoted(parameter.example)
                ));
            }

            out.push_str(&format!(
                "      responses:\n        \"{}\":\n          description: \"{}\"\n",
                endpoint.code,
                if endpoint.code == 501 {
                    "Not implemented yet"
                } else {
                    "OK"
                }
            ));
            if let Some(media) = endpoint.media.as_str().filter(|_| endpoint.code == 200) {
                out.push_str(&format!("          content:\n            {media}: {{}}\n"));
            }
            out.push_str("        default:\n          description: Error\n");
        }
    }
    out
}

/// Renders the endpoints as the Markdown table of `docs/reference/api.md`.
pub fn render_markdown_table(endpoints: &[Endpoint]) -> String {
    let mut out = String::from(
        "| path | methods | parameters | bound | description |\n|---|---|---|---|---|\n",
    );
    for endpoint in endpoints {
        let parameters: Vec<String> = endpoint
            .parameters
            .iter()
            .filter(|parameter| parameter.location == ParameterLocation::Query)
            .map(|parameter| {
                format!(
                    "`{}`{}",
                    parameter.name,
                    if parameter.required { "" } else { "?" }
                )
            })
            .collect();
        let code = if endpoint.code == 200 {
            String::new()
        } else {
            format!(" ({})", endpoint.code)
        };
        out.push_str(&format!(
            "| `{}` | {} | {} | {} | {}{code} |\n",
            endpoint.path,
            endpoint.methods.join(" "),
            if parameters.is_empty() {
                "–".to_owned()
            } else {
                parameters.join(" ")
            },
            endpoint.bound.as_str(),
            endpoint.summary
        ));
    }
    out
}
