//! `yard user sso`: links a user to an account of the portal's identity provider.

use crate::args::SsoArgs;
use crate::failure::Failure;
use crate::output::print_message;
use crate::session::Session;
use yard_present::{text, view};
use yard_proto::v1;

/// The value that turns single sign-on off for a user. The other values of [`v1::Sso`] turn it on,
/// and say where the user's roles come from.
const SSO_OFF: v1::Sso = v1::Sso::Unspecified;

/// Runs `yard user sso`.
pub(super) async fn run(session: &Session, args: &SsoArgs) -> Result<(), Failure> {
    let name = &args.user;
    if args.off {
        set_role_source(session, name, SSO_OFF).await?;
        print_message(&format!(
            "{name} is unlinked; to end current sign-ins: yard user revoke {name}"
        ));
        return Ok(());
    }
    let (role_source, roles_note) = if args.groups {
        (v1::Sso::Groups, "each sign-in replaces their roles by those of their groups")
    } else {
        (v1::Sso::Local, "their groups do not change their roles")
    };
    let link_lifetime_ms = args.life.ms();
    let request = v1::LinkSsoRequest {
        user: name.clone(),
        sso: role_source.into(),
        subject: args.subject.clone().unwrap_or_default(),
        issuer: args.issuer.clone().unwrap_or_default(),
        life_ms: link_lifetime_ms,
        ..Default::default()
    };
    let user_before_change = super::users::get_user(session, name).await?;
    let response = session.client.link_sso(request).await?;
    if response.token.is_some() {
        session.print_item(&view::sso::link_item(&response))?;
        print_message(&format!(
            "send this privately to {name}: the account that signs in with it becomes {name}, and \
             {roles_note}\nnote: it works once, until {}",
            text::timestamp(response.expires_wall_ms)
        ));
    } else {
        print_message(&format!(
            "{name} is linked to {}; {roles_note}",
            view::sso::describe_account(&response.sso_subject)
        ));
        if args.subject.is_none() {
            print_message(&format!(
                "note: for a link to another account, first run: yard user sso {name} --off"
            ));
        } else if !user_before_change.sso_subject.is_empty()
            && user_before_change.sso_subject != response.sso_subject
        {
            print_message(&format!(
                "note: this replaces {}; to end its sign-ins: yard user revoke {name}",
                view::sso::describe_account(&user_before_change.sso_subject)
            ));
        }
    }
    if let Some(warning) = view::sso::portal_warning(&response) {
        print_message(&format!("warning: {warning}"));
    }
    Ok(())
}

/// Sets where a user's roles come from at a sign-in. [`SSO_OFF`] turns single sign-on off.
async fn set_role_source(
    session: &Session,
    name: &str,
    role_source: v1::Sso,
) -> Result<(), Failure> {
    let request =
        v1::SetSsoRequest { user: name.into(), sso: role_source.into(), ..Default::default() };
    session.client.set_sso(request).await?;
    Ok(())
}
