//! The router, and the middleware that checks every request, renders errors and adds security
//! headers.

use crate::app::{App, Mode, PAGE_VERSION_HEADER};
use crate::error::{Result, WebError};
use crate::forms::PostedForm;
use crate::html::layout;
use crate::sessions::SessionSecret;
use crate::{api, assets, pages, sign_in, site};
use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::{ALLOW, CONTENT_RANGE, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use std::sync::Arc;
use std::time::Duration;
use yard_common::limits::JOB_FILE_BYTES_MAX;
use yard_present::text;

/// The time limit for receiving a request and beginning its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// Percent-encoding can triple the size of a job file, and the request has other fields too.
const BODY_BYTES_MAX: usize = 4 * JOB_FILE_BYTES_MAX;
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self'; connect-src 'self'; form-action 'self'; base-uri 'self'; \
    frame-ancestors 'none'";
/// Each of these headers is added to a response that does not already have it.
const DEFAULT_HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

pub(crate) fn router(app: Arc<App>) -> Router {
    let routes = pages::routes()
        .merge(api::routes())
        .merge(sign_in::routes())
        .route("/assets/{version}/{name}", get(assets::serve))
        .route("/healthz", get("ok\n"))
        .with_state(Arc::clone(&app));
    // The outer router lets `handle_request` remove the path prefix before a route is chosen.
    Router::new()
        .fallback_service(routes)
        .layer(from_fn_with_state(app, handle_request))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The middleware around every route. Renders errors as JSON or as a page, and adds the headers.
async fn handle_request(State(app): State<Arc<App>>, request: Request, next: Next) -> Response {
    let target = request.uri().path_and_query().map_or("/", |target| target.as_str());
    let relative_url = app.site.relative_url(target).to_string();
    let is_poll_from_open_page = request.headers().contains_key(PAGE_VERSION_HEADER);
    let should_send_json =
        ["api/", "auth/device"].iter().any(|prefix| relative_url.starts_with(prefix))
            || is_poll_from_open_page;
    let url_after_sign_in = sign_in::destination(request.method(), &relative_url);
    let session = app.session_cookie(request.headers()).filter(|_| !should_send_json);
    let session = session.and_then(|secret| app.sessions.get_and_touch(secret));
    let mut form = posted_form(&app, &relative_url, &request);
    // An error response is replaced by a rendered one below, which must keep the headers that
    // explain the error.
    let mut kept_headers = Vec::new();
    let result = check_and_route(&app, &relative_url, form.as_mut(), request, next).await.and_then(
        |mut response| {
            for name in [ALLOW, CONTENT_RANGE] {
                kept_headers
                    .extend(response.headers_mut().remove(&name).map(|value| (name, value)));
            }
            take_error(&mut response).map_or(Ok(response), Err)
        },
    );
    let mut response = result.unwrap_or_else(|error| {
        if let Some(response) = form.and_then(|form| form.error_response(&app.site, &error)) {
            return response;
        }
        let mut response = match error.status {
            _ if should_send_json => api::json_response(&error),
            StatusCode::UNAUTHORIZED => {
                sign_in::page(&app, url_after_sign_in, &error.message_with_fix())
            }
            _ => {
                // Messages that were meant for this page must not appear on an unrelated one.
                session.inspect(|session| session.flash_messages.lock().clear());
                layout::error_page(&app.site, &error)
            }
        };
        *response.status_mut() = error.status;
        response
    });
    if response.status() == StatusCode::UNAUTHORIZED {
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
    }
    response.headers_mut().extend(kept_headers);
    for (name, value) in DEFAULT_HEADERS {
        response.headers_mut().entry(name).or_insert(HeaderValue::from_static(value));
    }
    response
}

/// `None` unless a signed-in user is posting a form. Signing in and out has its own rules.
fn posted_form(app: &App, relative_url: &str, request: &Request) -> Option<PostedForm> {
    let is_exempt =
        ["api/", "auth/", "login", "logout"].iter().any(|it| relative_url.starts_with(it));
    if request.method() != Method::POST || is_exempt {
        return None;
    }
    let headers = request.headers();
    let bearer = site::bearer_token(headers).map(SessionSecret::Bearer);
    let session = app.sessions.get_and_touch(bearer.or(app.session_cookie(headers))?)?;
    Some(PostedForm::new(session, relative_url, headers))
}

/// Checks the host, the size and the origin. Then passes the request to its route, without the path
/// prefix and with a timeout. In local mode (`yard ui`), a `?token=` URL signs the user in instead.
async fn check_and_route(
    app: &App,
    relative_url: &str,
    form: Option<&mut PostedForm>,
    mut request: Request,
    next: Next,
) -> Result<Response> {
    let headers = request.headers();
    let host = request
        .uri()
        .authority()
        .map(|authority| authority.as_str())
        .or(site::header(headers, "host"))
        .unwrap_or_default();
    if relative_url != "healthz" && !app.site.accepts_host(host) {
        let fix = "add it to `hosts` in the portal's configuration, or pass --url to `yard ui`";
        return Err(WebError::new(
            StatusCode::MISDIRECTED_REQUEST,
            format!("unknown host name {host:?}"),
            fix,
        ));
    }
    check_content_length(headers)?;
    let is_login_or_logout =
        relative_url.starts_with("login") || relative_url.starts_with("logout");
    let uses_cookie =
        site::bearer_token(headers).is_none() && app.session_cookie(headers).is_some();
    if !request.method().is_safe()
        && (is_login_or_logout || uses_cookie)
        && !app.site.is_same_origin(headers, host)
    {
        let message = "the request did not come from a page of this portal";
        let fix = "programs use a bearer token";
        return Err(WebError::new(StatusCode::FORBIDDEN, message, fix));
    }
    if let (Mode::Local { .. }, Some(token)) = (&app.mode, relative_url.strip_prefix("?token=")) {
        let next_url = "";
        let warnings = Vec::new();
        return sign_in::sign_in_with_token(app, token, next_url, warnings).await;
    }
    *request.uri_mut() =
        format!("/{relative_url}").parse().map_err(|_| WebError::invalid("invalid address", ""))?;
    let message = "the cluster did not answer in time";
    let timeout_error = |_| WebError::new(StatusCode::GATEWAY_TIMEOUT, message, "try again");
    let response = async {
        match form {
            Some(form) => form.submit(request, next).await,
            None => Ok(next.run(request).await),
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, response).await.map_err(timeout_error)?
}

/// Refuses a request that announces too large a body. The server sends `100 Continue` only when the
/// body is first read, so a client that waits for it uploads nothing.
fn check_content_length(headers: &HeaderMap) -> Result<()> {
    let announced_bytes = site::header(headers, "content-length").and_then(|len| len.parse().ok());
    let Some(size_bytes) = announced_bytes.filter(|len| *len > BODY_BYTES_MAX as u64) else {
        return Ok(());
    };
    let message = format!("the request is too large: {}", text::bytes(size_bytes));
    let fix = format!("a job file may have up to {}", text::bytes(JOB_FILE_BYTES_MAX as u64));
    Err(WebError::new(StatusCode::PAYLOAD_TOO_LARGE, message, &fix))
}

/// Removes a handler's error from the response, and returns it. If axum itself rejected the
/// request, creates an error from the status.
fn take_error(response: &mut Response) -> Option<WebError> {
    response.extensions_mut().remove().or_else(|| {
        let message = match response.status() {
            StatusCode::BAD_REQUEST => "invalid address; a job is addressed by its number",
            StatusCode::NOT_FOUND => "there is nothing at this address",
            StatusCode::METHOD_NOT_ALLOWED => "this address does not support the HTTP method",
            StatusCode::PAYLOAD_TOO_LARGE => "the request is too large",
            _ => return None,
        };
        Some(WebError::new(response.status(), message, ""))
    })
}
