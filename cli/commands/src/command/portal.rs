//! `yard ui`, and access to the shared portal: links, API tokens and single sign-on.

use crate::args::{GlobalArgs, UiArgs};
use crate::failure::{Failure, exit};
use crate::output::{print_message, print_to_stdout};
use crate::session::Session;
use schemars::JsonSchema;
use serde::Serialize;
use yard_common::limits::SESSION_LIFETIME_RANGE_MS;
use yard_common::spec::time::DurationMs;
use yard_portal::device::{self, Approval};
use yard_portal::local::DevProviders;
use yard_present::json::to_value;
use yard_present::output::Item;
use yard_present::{text, view};
use yard_proto::v1;
use yard_runtime::identity::Credential;
use yard_sdk::context::Environment;

/// The default lifetime of a portal session or an API token: one day.
const SESSION_LIFETIME_MS_DEFAULT: u64 = 86_400_000;

/// The JSON of a single-use link that signs in to the portal.
#[derive(Serialize, JsonSchema)]
struct PortalLink {
    /// The link.
    url: String,
    /// When it expires.
    expires_wall_ms: u64,
}

/// Runs `yard ui`: serves the portal on a local port until the user interrupts.
pub(super) async fn ui(
    session: &Session,
    args: &UiArgs,
    dev_providers: Option<DevProviders>,
) -> Result<u8, Failure> {
    let user = session.client.who_am_i(v1::WhoAmIRequest {}).await?.user.unwrap_or_default();
    let (url, server) =
        yard_portal::local::listen(session, args.port, args.url.clone(), dev_providers).await?;
    print_message(&format!(
        "this address signs you in as {}, so keep it private; Ctrl-C stops",
        user.name
    ));
    print_to_stdout(&format!("{url}\n"))?;
    // The browser opens a temporary file that redirects to `url`. The file exists until this value
    // is dropped.
    let _redirect_page = (!args.no_browser).then(|| super::notebook::open_in_browser(&url));
    let mut interrupts = super::run::listen_for_interrupts()?;
    tokio::select! {
        never = server => match never {},
        _ = interrupts.recv() => Ok(0),
    }
}

/// Runs `yard portal link`: prints a single-use sign-in link for the shared portal.
pub(super) async fn link(session: &Session) -> Result<u8, Failure> {
    let response = create_session_token(session, SESSION_LIFETIME_MS_DEFAULT).await?;
    if response.portal_url.is_empty() {
        let fix = "use `yard ui`, or ask an admin to run `yard service add portal --kind portal`";
        return Err(Failure::new(exit::NOT_FOUND, "this cluster has no shared portal", fix));
    }
    let url = format!("{}login#{}", response.portal_url, response.token.unwrap_or_default().text);
    let json = to_value(PortalLink { url: url.clone(), expires_wall_ms: response.expires_wall_ms });
    session.print_item(&Item::new("PortalLink", url.clone(), json, url + "\n"))?;
    print_message(&format!(
        "note: the link works once, until {}",
        text::timestamp(response.expires_wall_ms)
    ));
    Ok(0)
}

/// Runs `yard portal token`: prints a bearer token for the REST API.
pub(super) async fn token(
    session: &Session,
    global: &GlobalArgs,
    lifetime: Option<DurationMs>,
) -> Result<u8, Failure> {
    let (_, options) = super::local::client_options(global, &Environment::from_process())?;
    // A renewable login gets a separate, short-lived certificate as its API token. For a
    // non-renewable login, such as one from single sign-on, its own credential is the API token.
    let identity = if options.identity.certificate_info().is_renewable() {
        let response = create_session_token(
            session,
            lifetime.map_or(SESSION_LIFETIME_MS_DEFAULT, DurationMs::ms),
        )
        .await?;
        let session_token = response.token.unwrap_or_default();
        let ssh_tunnel = options.identity.ssh_tunnel();
        yard_client::login_through(ssh_tunnel, &options.addresses, &session_token.text)
            .await?
            .identity
    } else if lifetime.is_none() {
        options.identity
    } else {
        let message = "cannot choose a lifetime: the token expires together with your login";
        return Err(Failure::usage(message, "omit --life"));
    };
    let expires_wall_ms = identity.certificate_info().not_after_wall_ms;
    session.print_item(&view::admin::expiring_token_item(
        &Credential { addresses: options.addresses, identity }.reveal(),
        expires_wall_ms,
    ))?;
    print_message(&format!(
        "note: anyone with this token can act as you until {}",
        text::timestamp(expires_wall_ms)
    ));
    Ok(0)
}

/// Creates a token for a portal session. It can be redeemed once, for a certificate with this
/// lifetime.
async fn create_session_token(
    session: &Session,
    lifetime_ms: u64,
) -> Result<v1::SessionToken, Failure> {
    if !SESSION_LIFETIME_RANGE_MS.contains(&lifetime_ms) {
        let message = format!("--life {} is out of range", text::duration(lifetime_ms));
        return Err(Failure::usage(message, "give a lifetime from 1m to 30d"));
    }
    Ok(session
        .client
        .call(v1::CreateSessionTokenRequest { life_ms: lifetime_ms, ..Default::default() })
        .await?)
}

/// Gets a login token through the identity provider of the portal at this address.
pub(super) async fn authorize_with_sso(address: &str) -> Result<Approval, Failure> {
    let fix = "give a portal's URL, or a coordinator's HOST:PORT followed by a token";
    let url = address.parse().map_err(|reason| {
        Failure::usage(format!("cannot log in at {address} without a token: {reason}"), fix)
    })?;
    let print_prompt = |prompt: &device::DeviceAuthorization| {
        let verification_url =
            prompt.verification_uri_complete.as_ref().unwrap_or(&prompt.verification_uri);
        print_message(&format!(
            "open {verification_url}\nand confirm the code {}; waiting",
            prompt.user_code
        ));
    };
    let approval = device::authorize(&url, print_prompt).await?;
    for warning in &approval.warnings {
        print_message(&format!("warning: {}", text::sanitize(warning)));
    }
    Ok(approval)
}
