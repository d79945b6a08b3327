//! Signing in and out. Every way of signing in produces a token, which a browser exchanges for a
//! session and the CLI for a certificate.

use crate::api;
use crate::app::{App, Mode, MultiUserPortal, SESSION_COOKIE};
use crate::device::{Approval, PollResponse};
use crate::error::{Result, WebError};
use crate::html::{self, layout};
use crate::input::{self, Query, with_query};
use crate::oidc::{
    FlowSecrets, OidcClient, ProviderResponse, UNVERIFIED_EMAIL_MESSAGE, sign_in_refused,
};
use crate::sessions::{SessionSecret, lock, new_secret, sha256};
use axum::Router;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::SET_COOKIE;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use maud::html;
use serde::Deserialize;
use std::sync::Arc;
use yard_client::{Client, ClientError, INVALID_ARGUMENT};
use yard_common::limits::SESSION_LIFETIME_RANGE_MS;
use yard_present::output::Tone;
use yard_proto::v1;
use yard_runtime::identity::{Token, TokenError, TokenKind};

/// The cookie that identifies a single sign-on flow while the user is at the identity provider.
const FLOW_COOKIE: &str = "sign-in";
const FLOW_LIFETIME_MS: u64 = 900_000;
const BODY_BYTES_MAX: usize = 16 << 10;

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
        .route("/auth/device", post(start_device_flow))
        .route("/auth/device/token", post(poll_device_flow))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
}

/// The sign-in page. A sign-in link has its token in the URL's fragment, and `portal.js` copies it
/// into the form. So the token reaches neither a proxy's log nor a chat program's link preview.
pub(crate) fn page(app: &App, next_url: &str, problem: &str) -> Response {
    let command =
        if matches!(app.mode, Mode::Local { .. }) { "yard ui" } else { "yard portal link" };
    let has_sso = require_sso(app).is_ok();
    let sso_url = with_query("auth/start", &[("next", next_url)]);
    let body = html! {
        @if !problem.is_empty() { (html::banner(Tone::Plain, problem)) }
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

async fn show_form(
    State(app): State<Arc<App>>,
    Query(parameters): Query<SignInParameters>,
) -> Response {
    page(&app, &parameters.next_url, "")
}

async fn handle_sign_in_form(State(app): State<Arc<App>>, body: Bytes) -> Result<Response> {
    let SignInParameters { token, next_url, .. } = input::parse_form(&body)?;
    // The user may have pasted a whole link, which ends with the token.
    let token = token.trim().rsplit(['#', '=']).next().unwrap_or_default();
    match Token::parse_for(TokenKind::Sso, token) {
        Ok(_) => show_account_link_confirmation(&app, token).await,
        Err(error @ (TokenError::Parts(_) | TokenError::Damaged(_))) => {
            Err(WebError::unauthenticated(error.to_string(), ""))
        }
        Err(_) => sign_in_with_token(&app, token, &next_url, Vec::new()).await,
    }
}

/// Starts a sign-in with a token from `yard user sso`, which links an account at the identity
/// provider to an existing user. The user must click once more, because the content security policy
/// does not let a form redirect to the identity provider.
async fn show_account_link_confirmation(app: &App, token: &str) -> Result<Response> {
    let (cookie, url) = begin_flow(app, "", token).await?;
    let body = html! {
        p {
            "The account with which you sign in next is linked to the Trainyard user for whom this "
            "link was created. Continue only if your administrator sent it to you."
        }
        a.button.primary href=(url) { "Sign in with single sign-on" }
    };
    let page = layout::page_without_navigation(&app.site, "Link your account", body);
    Ok(([(SET_COOKIE, cookie)], page).into_response())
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
    lock(&session.flash_messages).extend(warnings.into_iter().map(|text| (Tone::Plain, text)));
    let secret = new_secret();
    app.sessions.insert(SessionSecret::Cookie(&secret), session);
    let cookie = app.signed_in_site().set_cookie_header(SESSION_COOKIE, &secret, lifetime_ms);
    Ok(([(SET_COOKIE, cookie)], app.signed_in_site().redirect(next_url)).into_response())
}

async fn sign_out(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    if let Some(secret) = app.session_cookie(&headers) {
        app.sessions.remove(secret);
    }
    let expired_cookie = app.site.set_cookie_header(SESSION_COOKIE, "", 0);
    ([(SET_COOKIE, expired_cookie)], app.site.redirect("login")).into_response()
}

async fn start_sso(
    State(app): State<Arc<App>>,
    Query(parameters): Query<SignInParameters>,
) -> Result<Response> {
    let (cookie, url) = begin_flow(&app, &parameters.next_url, "").await?;
    Ok(([(SET_COOKIE, cookie)], Redirect::to(&url)).into_response())
}

/// Starts a single sign-on. Returns the `Set-Cookie` value and the identity provider's
/// authorization URL. The cookie's value is the *seed* from which the flow's secrets are derived.
/// It has three parts: a random value, `next_url`, and `link_token`, which is a token from `yard
/// user sso`. The last two may be empty.
async fn begin_flow(app: &App, next_url: &str, link_token: &str) -> Result<(String, String)> {
    let seed =
        format!("{}.{}.{link_token}", new_secret(), BASE64URL_NOPAD.encode(next_url.as_bytes()));
    let (_, oidc) = require_sso(app)?;
    let url = oidc.authorization_url(&FlowSecrets::new(&seed)).await?;
    Ok((app.site.set_cookie_header(FLOW_COOKIE, &seed, FLOW_LIFETIME_MS), url))
}

/// Completes a single sign-on when the identity provider redirects the browser back.
async fn finish_sso(
    State(app): State<Arc<App>>,
    headers: HeaderMap,
    Query(parameters): Query<SignInParameters>,
) -> Result<Response> {
    let (portal, oidc) = require_sso(&app)?;
    let seed = app
        .site
        .cookie_value(&headers, FLOW_COOKIE)
        .filter(|seed| sha256(FlowSecrets::new(seed).state) == sha256(&parameters.state));
    let seed = seed.ok_or_else(|| {
        sign_in_refused("the sign-in took too long, or began elsewhere; try again".into())
    })?;
    if let Some(error) = parameters.error {
        return ProviderResponse::Refused {
            error,
            error_description: parameters.error_description,
        }
        .into_result();
    }
    let request = oidc.redeem_code(&FlowSecrets::new(seed), &parameters.code).await?;
    // Skip the seed's random first part; see `begin_flow`.
    let mut parts = seed.splitn(3, '.').skip(1);
    let next_url = BASE64URL_NOPAD.decode(parts.next().unwrap_or_default().as_bytes());
    let link_token =
        parts.next().filter(|text| !text.is_empty()).map(|text| v1::Secret { text: text.into() });
    let request = v1::SignInRequest { link_token, ..request };
    let Approval { token, warnings, .. } =
        issue_token(portal, request, portal.session_lifetime_ms).await?;
    sign_in_with_token(
        &app,
        &token,
        &String::from_utf8_lossy(&next_url.unwrap_or_default()),
        warnings,
    )
    .await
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
            let request = oidc.identify_user(response.into_result()?, None).await?;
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
