//! Single sign-on. A user of the cluster must first *link* their account at the identity provider,
//! by opening a single-use URL. Messages to users call that URL a "link" too. An account is never
//! linked merely because it has the same name as the user. This module presents linked accounts,
//! those URLs, and the users who need such a URL.

use super::access::abbreviated_list;
use super::doctor::{Finding, finding};
use crate::json::{self, to_value};
use crate::output::Item;
use crate::text::sanitize;
use yard_proto::v1::{LinkSsoResponse, Sso, User};

/// Describes a user's `sso_subject`, which has the form `ISSUER SUBJECT`.
pub fn describe_account(sso_subject: &str) -> String {
    let (issuer, subject) = sso_subject.split_once(' ').unwrap_or(("", sso_subject));
    format!("subject {} of {}", sanitize(subject), sanitize(issuer))
}

/// The lines of `yard user show` about single sign-on.
pub fn user_lines(user: &User) -> String {
    let mut text = String::new();
    if !user.sso_subject.is_empty() {
        text += &format!("single sign-on: {}\n", describe_account(&user.sso_subject));
    }
    if user.sso_needs_link {
        text += &format!(
            "single sign-on needs the account to be linked again: {}\n",
            relink_command(&user.name, user.sso())
        );
    }
    text
}

/// The output of `yard user sso`: the single-use URL that links an account. If no portal is
/// connected, only the URL's token is shown.
pub fn link_item(response: &LinkSsoResponse) -> Item {
    let token = response.token.as_ref().map_or("", |token| &token.text);
    let url =
        (!response.portal_url.is_empty()).then(|| format!("{}login#{token}", response.portal_url));
    let value = to_value(json::SsoLink {
        url: url.clone(),
        token: token.into(),
        expires_wall_ms: response.expires_wall_ms,
    });
    let url_or_token = url.unwrap_or_else(|| token.into());
    Item::new("SsoLink", url_or_token.clone(), value, url_or_token + "\n")
}

/// Why the single-use URL or the linked account cannot be used at present; `None` if it can.
pub fn portal_warning(response: &LinkSsoResponse) -> Option<String> {
    if response.portal_issuer.is_empty() {
        let text = "no portal with single sign-on is connected; start one, and open the link or \
                    paste its token on the sign-in page";
        return response.token.as_ref().map(|_| text.into());
    }
    let (issuer, _) = response.sso_subject.split_once(' ')?;
    (issuer.trim_end_matches('/') != response.portal_issuer).then(|| {
        format!(
            "this account cannot sign in while the portal's issuer is {}",
            response.portal_issuer
        )
    })
}

/// Findings about users who cannot use single sign-on until an admin links their accounts again.
/// Users with local roles and users with roles from groups get separate findings, since the fixes
/// differ.
pub fn findings(users: &[User]) -> Vec<Finding> {
    // A user's `Sso` value says where their roles come from: an admin, or their groups.
    let finding_for = |role_source: Sso| {
        let is_affected =
            |user: &&User| user.sso_needs_link && !user.disabled && user.sso() == role_source;
        let names = abbreviated_list(users.iter().filter(is_affected).map(|user| &user.name));
        (!names.is_empty()).then(|| {
            let problem = format!(
                "single sign-on does not work for {names}: no account of the portal's issuer is \
                 linked, and a matching user name does not link one"
            );
            let fix = format!(
                "send each user the link from `{}`, or run `yard user sso NAME --off`",
                relink_command("NAME", role_source)
            );
            finding(problem, fix)
        })
    };
    [Sso::Local, Sso::Groups].into_iter().filter_map(finding_for).collect()
}

/// The command that links a user's account again, without changing the source of their roles.
fn relink_command(user_name: &str, role_source: Sso) -> String {
    format!(
        "yard user sso {user_name}{}",
        if role_source == Sso::Groups { " --groups" } else { "" }
    )
}
