//! Signing in and out. Every way of signing in produces a token, which a browser exchanges for a
//! session and the CLI for a certificate.

mod flow_cookies;

use crate::api;
use crate::app::{App, AuthenticatedUser, Mode, MultiUserPortal, SESSION_COOKIE};
use crate::device::{Approval, PollResponse};
use crate::error::{Result, WebError};
use crate::html::{self, layout};
use crate::input::{self, Query, with_query};
use crate::oidc::{OidcClient, ProviderResponse, UNVERIFIED_EMAIL_MESSAGE, sign_in_refused};
use crate::sessions::{SessionSecret, new_secret};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{AppendHeaders, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use flow_cookies::Flow;
use maud::{Markup, html};
use serde::Deserialize;
use std::sync::Arc;
use yard_client::{Client, ClientError, INVALID_ARGUMENT};
use yard_common::limits::SESSION_LIFETIME_RANGE_MS;
use yard_present::output::Tone;
use yard_proto::v1;
use yard_runtime::identity::{Token, TokenError, TokenKind};

const BODY_BYTES_MAX: usize = 16 << 10;
/// How long a cookie outlives its session, so that the sign-in page can report the expiry.
const EXPIRED_COOKIE_LIFETIME_MS: u64 = 7 * crate::queries::DAY_MS;

/// The fields of the sign-in form, and the query parameters of the identity provider's callback.
#[derive(Default, Deserialize)]
#[serde(default)]
struct SignInParameters {
    token: String,
    /// The relative URL to open after the sign-in.
    #[serde(rename = "next")]
    next_url: String,
    /// OAuth's `state`, which ties the callback to the browser that started the flow.
    state: String,
    /// The authorization code.
    code: String,
    error: Option<String>,
    error_description: Option<String>,
}

pub(crate) fn routes() -> Router<Arc<App>> {
    Router::new()
        .route("/login", get(show_form).post(handle_sign_in_form))
        .route("/logout", post(sign_out))
        .route("/auth/start", get(start_sso))
        .route("/auth/callback", get(finish_sso))
        .route("/auth/resume", get(resume))
        .route("/auth/device", post(start_device_flow))
        .route("/auth/device/token", post(poll_device_flow))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The page to open after the sign-in that interrupts a request. For an action, such as
/// `jobs/7/cancel`, it is the page of the action's object.
pub(crate) fn destination<'a>(method: &Method, relative_url: &'a str) -> &'a str {
    if relative_url.starts_with("auth/") {
        ""
    } else if method.is_safe() {
        relative_url
    } else {
        let path = relative_url.split('?').next().unwrap_or_default();
        path.rsplit_once('/').map_or("", |(object_url, _action)| object_url)
    }
}

/// The sign-in page for a browser that has no session. `problem` is shown in a banner.
pub(crate) fn page(app: &App, next_url: &str, problem: &str) -> Response {
    page_with_notice(app, next_url, html::banner(Tone::Plain, problem))
}

/// The sign-in page for a browser that has no session, with `notice` above the form. `portal.js`
/// polls the URL in `data-resume`, so the page continues to `next_url` once another tab has signed
/// in.
pub(crate) fn page_with_notice(app: &App, next_url: &str, notice: Markup) -> Response {
    render_form(app, next_url, html! { (notice) div hidden data-resume=(resume_url(next_url)) {} })
}

fn resume_url(next_url: &str) -> String {
    with_query("auth/resume", &[("next", next_url)])
}

/// Renders a page with `notice` and the sign-in form. A sign-in link has its token in the URL's
/// fragment, and `portal.js` copies it into the form. So the token reaches neither a proxy's log
/// nor a chat program's link preview.
fn render_form(app: &App, next_url: &str, notice: Markup) -> Response {
    let command =
        if matches!(app.mode, Mode::Local { .. }) { "yard ui" } else { "yard portal link" };
    let has_sso = require_sso(app).is_ok();
    let sso_url = with_query("auth/start", &[("next", next_url)]);
    let body = html! {
        (notice)
        @if has_sso { a.button.primary href=(sso_url) { "Sign in with single sign-on" } }
        form.stack method="post" action="login" {
            input type="hidden" name="next" value=(next_url);
            label {
                span { "Link or token from " code { (command) } }
                input #token type="password" name="token" required autocomplete="off";
            }
            button.primary[!has_sso] { "Sign in" }
        }
    };
    layout::page_without_navigation(&app.site, "Sign in to Trainyard", body)
}

/// The sign-in page for a browser that may already have a session. Such a browser does not continue
/// automatically: its user may want to read the notice, or to sign in as another user.
fn page_depending_on_session(
    app: &App,
    headers: &HeaderMap,
    next_url: &str,
    notice: Markup,
) -> Response {
    let session = app.session_cookie(headers).and_then(|secret| app.sessions.get_and_touch(secret));
    if session.is_none_or(|session| session.expires_wall_ms <= yard_sdk::now_wall_ms()) {
        return page_with_notice(app, next_url, notice);
    }
    let link = html! { a.button href=(resume_url(next_url)) { "Continue with your session" } };
    render_form(app, next_url, html! { (notice) (link) })
}

/// Shows why a sign-in has failed. After a refusal (401) or a server error, the response is a
/// sign-in page that still leads to `next_url`. Any other error is returned as it is.
fn offer_retry(app: &App, headers: &HeaderMap, next_url: &str, error: WebError) -> Response {
    if error.status != StatusCode::UNAUTHORIZED && !error.status.is_server_error() {
        return error.into_response();
    }
    let notice = html::banner(Tone::Plain, &error.message_with_fix());
    (error.status, page_depending_on_session(app, headers, next_url, notice)).into_response()
}

/// Redirects a browser that is signed in, and leaves any other on its current page.
async fn resume(
    user: Result<AuthenticatedUser>,
    Query(parameters): Query<SignInParameters>,
) -> Response {
    match user {
        Ok(user) => user.app.site.redirect(&parameters.next_url),
        Err(_) => StatusCode::NO_CONTENT.into_response(),
    }
}

async fn show_form(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Query(parameters): Query<SignInParameters>,
) -> Response {
    page_depending_on_session(&app, &headers, &parameters.next_url, html! {})
}

async fn handle_sign_in_form(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    body: Bytes,
) -> Result<Response> {
    let SignInParameters { token, next_url, .. } = input::parse_form(&body)?;
    // The user may have pasted a whole link, which ends with the token.
    let token = token.trim().rsplit(['#', '=']).next().unwrap_or_default();
    let result = match Token::parse_for(TokenKind::Sso, token) {
        // An `Sso` token links an account at the identity provider to an existing user.
        Ok(_) => show_account_link_confirmation(&app, &headers, Flow::new(&next_url, token)).await,
        Err(error @ (TokenError::Parts(_) | TokenError::Damaged(_))) => {
            let no_fix = "";
            Err(WebError::unauthenticated(error.to_string(), no_fix))
        }
        // Any other token is for an ordinary sign-in.
        Err(_) => sign_in_with_token(&app, token, &next_url, Vec::new()).await,
    };
    Ok(result.unwrap_or_else(|error| offer_retry(&app, &headers, &next_url, error)))
}

/// Starts a sign-in with a token from `yard user sso`, which links an account at the identity
/// provider to an existing user. The user must click once more, because the content security policy
/// does not let a form redirect to the identity provider.
async fn show_account_link_confirmation(
    app: &App,
    headers: &HeaderMap,
    flow: Flow,
) -> Result<Response> {
    let url = authorization_url(app, &flow).await?;
    let body = html! {
        p {
            "The account with which you sign in next is linked to the Trainyard user for whom this "
            "link was created. Continue only if your administrator sent it to you."
        }
        a.button.primary href=(url) { "Sign in with single sign-on" }
    };
    let page = layout::page_without_navigation(&app.site, "Link your account", body);
    Ok(with_cookies(flow.store(&app.site, headers), page))
}

/// Exchanges a token for a browser session, and redirects to `next_url`. That page shows
/// `warnings`.
pub(crate) async fn sign_in_with_token(
    app: &App,
    token: &str,
    next_url: &str,
    warnings: Vec<String>,
) -> Result<Response> {
    let (session, lifetime_ms) = match &app.mode {
        Mode::Local { .. } => (app.session_for_token(token)?, *SESSION_LIFETIME_RANGE_MS.end()),
        Mode::MultiUser(portal) => {
            let login =
                yard_client::login_at_any(&(portal.service_options)()?.addresses, token).await;
            let message = "this link is incomplete, has expired or was already used";
            let login = login.map_err(|error| match error {
                ClientError::Unreachable(_) | ClientError::TimedOut(_) => error.into(),
                _ => WebError::unauthenticated(message, "create a new one with `yard portal link`"),
            })?;
            tracing::info!(user = login.name, "user signed in");
            let mut session = portal.new_session(login.identity)?;
            let new_session = Arc::get_mut(&mut session).expect("the session is new");
            new_session.expires_wall_ms = new_session
                .expires_wall_ms
                .min(yard_sdk::now_wall_ms() + portal.session_lifetime_ms);
            (session, portal.session_lifetime_ms)
        }
    };
    session.flash_messages.lock().extend(warnings.into_iter().map(|text| (Tone::Plain, text)));
    let secret = new_secret();
    app.sessions.insert(SessionSecret::Cookie(&secret), session);
    let lifetime_ms = lifetime_ms + EXPIRED_COOKIE_LIFETIME_MS;
    let cookie = app.signed_in_site().set_cookie_header(SESSION_COOKIE, &secret, lifetime_ms);
    Ok(([(SET_COOKIE, cookie)], app.signed_in_site().redirect(next_url)).into_response())
}

async fn sign_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    if let Some(secret) = app.session_cookie(&headers) {
        app.sessions.remove_with_tokens(secret);
    }
    let lifetime_ms = 0;
    let expired_cookie = app.site.set_cookie_header(SESSION_COOKIE, "", lifetime_ms);
    // The browser's storage has the user's drafts.
    let clear_drafts = [("clear-site-data", "\"storage\"")];
    ([(SET_COOKIE, expired_cookie)], clear_drafts, app.site.redirect("login")).into_response()
}

fn with_cookies(
    cookies: impl IntoIterator<Item = String>,
    response: impl IntoResponse,
) -> Response {
    let headers = cookies.into_iter().map(|cookie| (SET_COOKIE, cookie));
    (AppendHeaders(headers), response).into_response()
}

async fn start_sso(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Query(parameters): Query<SignInParameters>,
) -> Response {
    let no_account_link_token = "";
    let flow = Flow::new(&parameters.next_url, no_account_link_token);
    match authorization_url(&app, &flow).await {
        Ok(url) => with_cookies(flow.store(&app.site, &headers), Redirect::to(&url)),
        Err(error) => offer_retry(&app, &headers, &parameters.next_url, error),
    }
}

async fn authorization_url(app: &App, flow: &Flow) -> Result<String> {
    let (_, oidc) = require_sso(app)?;
    oidc.authorization_url(&flow.secrets()).await
}

/// Completes a single sign-on when the identity provider redirects the browser back.
async fn finish_sso(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Query(parameters): Query<SignInParameters>,
) -> Response {
    let stored = flow_cookies::find(&app.site, &headers, &parameters.state);
    let flow = stored.as_ref().map(|stored| &stored.flow);
    let next_url = flow.map_or("", |flow| &flow.next_url);
    match redeem_callback(&app, flow, parameters).await {
        Ok(response) => {
            with_cookies(stored.map(|stored| stored.deletion_header(&app.site)), response)
        }
        Err(error) => offer_retry(&app, &headers, next_url, error),
    }
}

async fn redeem_callback(
    app: &App,
    flow: Option<&Flow>,
    parameters: SignInParameters,
) -> Result<Response> {
    let (portal, oidc) = require_sso(app)?;
    let flow = flow.filter(|flow| !flow.has_expired(yard_sdk::now_wall_ms())).ok_or_else(|| {
        sign_in_refused("the sign-in took too long, or began elsewhere; try again".into())
    })?;
    if let Some(error) = parameters.error {
        return ProviderResponse::Refused {
            error,
            error_description: parameters.error_description,
        }
        .into_result();
    }
    let request = oidc.redeem_code(&flow.secrets(), &parameters.code).await?;
    let account_link_token =
        (!flow.link_token.is_empty()).then(|| v1::Secret { text: flow.link_token.clone() });
    let request = v1::SignInRequest { link_token: account_link_token, ..request };
    let Approval { token, warnings, .. } =
        issue_token(portal, request, portal.session_lifetime_ms).await?;
    sign_in_with_token(app, &token, &flow.next_url, warnings).await
}

async fn start_device_flow(State(app): State<Arc<App>>) -> Result<Response> {
    let (_, oidc) = require_sso(&app)?;
    Ok(api::json_response(&oidc.start_device_flow().await?))
}

async fn poll_device_flow(State(app): State<Arc<App>>, device_code: String) -> Result<Response> {
    let (portal, oidc) = require_sso(&app)?;
    let poll_response = match oidc.poll_device_flow(&device_code).await? {
        ProviderResponse::Refused { error, .. } if error == "authorization_pending" => {
            PollResponse::Pending
        }
        ProviderResponse::Refused { error, .. } if error == "slow_down" => PollResponse::SlowDown,
        response => {
            let nonce = None;
            let request = oidc.identify_user(response.into_result()?, nonce).await?;
            PollResponse::Approved(
                issue_token(portal, request, oidc.config.login_lifetime_ms).await?,
            )
        }
    };
    Ok(api::json_response(&poll_response))
}

/// Asks the cluster to find or create the user, and to issue a token for their certificate.
async fn issue_token(
    portal: &MultiUserPortal,
    request: v1::SignInRequest,
    lifetime_ms: u64,
) -> Result<Approval> {
    let service_options = (portal.service_options)()?;
    let request = v1::SignInRequest { life_ms: lifetime_ms, ..request };
    let result = Client::connect(&service_options)?.sign_in(request.clone()).await;
    let response = result.map_err(|error| sign_in_refused(explain_refusal(&request, &error)))?;
    for problem in &response.warnings {
        tracing::warn!(subject = request.subject, problem, "part of a sign-in had no effect");
    }
    let token = response.token.unwrap_or_default().text;
    Ok(Approval { token, coordinators: service_options.addresses, warnings: response.warnings })
}

/// Explains why the cluster refused a sign-in. The text names the user's account at the identity
/// provider, which an admin needs in order to link it.
fn explain_refusal(request: &v1::SignInRequest, error: &ClientError) -> String {
    let account = yard_present::view::sso::describe_account(&request.subject);
    let is_invalid =
        matches!(error, ClientError::Refused(refusal) if refusal.status == INVALID_ARGUMENT);
    if request.link_token.is_some() {
        format!("cannot use the link from `yard user sso`: {error} (you are {account})")
    } else if request.user.is_empty() && is_invalid {
        format!("{UNVERIFIED_EMAIL_MESSAGE} (you are {account})")
    } else {
        let settings = "the name comes from oidc.name_claim, and the roles from oidc.groups";
        format!("{:?}: {error} (you are {account}; {settings})", request.user)
    }
}

/// The multi-user portal (`yard portal`), and its OIDC client. Fails if this portal has no single
/// sign-on.
fn require_sso(app: &App) -> Result<(&MultiUserPortal, &OidcClient)> {
    if let Mode::MultiUser(portal) = &app.mode
        && let Some(oidc) = &portal.oidc
    {
        return Ok((portal, oidc));
    }
    let fix = "ask an admin for a token from `yard user invite`";
    Err(WebError::new(StatusCode::NOT_FOUND, "this portal has no single sign-on", fix))
}
