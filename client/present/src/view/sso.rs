//! Single sign-on: linked accounts, single-use links, and users who need one.

use super::access::listed;
use super::doctor::{Finding, finding};
use crate::json::{self, to_value};
use crate::output::Item;
use crate::text::harmless;
use yard_proto::v1::{LinkSsoResponse, Sso, User};

/// Describes a user's `sso_subject`.
pub fn account(sso_subject: &str) -> String {
    let (issuer, subject) = sso_subject.split_once(' ').unwrap_or(("", sso_subject));
    format!("subject {} of {}", harmless(subject), harmless(issuer))
}

/// The lines of `yard user show` about single sign-on.
pub fn details(user: &User) -> String {
    let mut text = String::new();
    if !user.sso_subject.is_empty() {
        text += &format!("single sign-on: {}\n", account(&user.sso_subject));
    }
    if user.sso_needs_link {
        text += &format!("single sign-on needs a new link: {}\n", command(&user.name, user.sso()));
    }
    text
}

/// A single-use link. Without a portal, only its token is known.
pub fn link(answer: &LinkSsoResponse) -> Item {
    let token = answer.token.as_ref().map_or("", |token| &token.text);
    let url =
        (!answer.portal_url.is_empty()).then(|| format!("{}login#{token}", answer.portal_url));
    let value = to_value(json::SsoLink {
        url: url.clone(),
        token: token.into(),
        expires_wall_ms: answer.expires_wall_ms,
    });
    let shown = url.unwrap_or_else(|| token.into());
    Item::new("SsoLink", shown.clone(), value, shown + "\n")
}

/// Why a link or a linked account cannot be used at present.
pub fn portal_warning(answer: &LinkSsoResponse) -> Option<String> {
    if answer.portal_issuer.is_empty() {
        let text = "no portal of version 0.11.0 or later with single sign-on is connected; start \
                    one, and open the link or paste its token on the sign-in page";
        return answer.token.as_ref().map(|_| text.into());
    }
    let (issuer, _) = answer.sso_subject.split_once(' ')?;
    (issuer.trim_end_matches('/') != answer.portal_issuer).then(|| {
        format!("this account cannot sign in while the portal's issuer is {}", answer.portal_issuer)
    })
}

/// The users who cannot use single sign-on until an admin links them again.
pub fn findings(users: &[User]) -> Vec<Finding> {
    let with_roles = |sso: Sso| {
        let is_affected = |user: &&User| user.sso_needs_link && !user.disabled && user.sso() == sso;
        let names = listed(users.iter().filter(is_affected).map(|user| &user.name));
        (!names.is_empty()).then(|| {
            let problem = format!(
                "single sign-on does not work for {names}: no account of the portal's issuer is \
                 linked, and a name is not enough"
            );
            let fix = format!(
                "send each user the link from `{}`, or run `yard user sso NAME --off`",
                command("NAME", sso)
            );
            finding(problem, fix)
        })
    };
    [Sso::Local, Sso::Groups].into_iter().filter_map(with_roles).collect()
}

/// The command that links a user again, and keeps the source of their roles.
fn command(name: &str, sso: Sso) -> String {
    format!("yard user sso {name}{}", if sso == Sso::Groups { " --groups" } else { "" })
}
