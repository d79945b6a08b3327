//! Maps claims to a user name and roles. The sources are the ID token, and then UserInfo.

use crate::config::OidcConfig;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_proto::v1;

const EMAIL: &str = "email";
const EMAIL_VERIFIED: &str = "email_verified";
/// Standard claims that many providers let their users edit.
const EDITABLE: [&str; 6] =
    ["preferred_username", "name", "nickname", "given_name", "family_name", EMAIL];

pub(crate) const UNVERIFIED: &str = "the identity provider has not confirmed that your email \
    address is verified; if it never sends email_verified and users cannot choose their address, \
    an operator can set oidc.require_verified_email = false";

pub(super) fn are_complete(config: &OidcConfig, sources: &[Value]) -> bool {
    used(config).all(|name| claim(sources, name).is_some()) && !lacks_verification(config, sources)
}

/// The settings with which users may be able to choose their own Unix account or roles.
pub(super) fn editable(config: &OidcConfig) -> impl Iterator<Item = (&'static str, &str)> {
    let unix = config.unix_claim.as_deref().map(|name| ("oidc.unix_claim", name));
    let groups =
        Some(("oidc.groups_claim", &*config.groups_claim)).filter(|(_, name)| *name != EMAIL);
    unix.into_iter().chain(groups).filter(|(_, name)| EDITABLE.contains(name))
}

/// The user that the claims describe. The name is empty if it is an address that is not known to
/// be verified: a linked user needs no name, and no user can be created without one.
pub(super) fn user(config: &OidcConfig, sources: &[Value]) -> Result<v1::SignInRequest, String> {
    let text = |name: &str| {
        let missing = || format!("the identity provider sent no claim {name}; check oidc.scopes");
        let value = claim(sources, name).ok_or_else(missing)?;
        value.as_str().ok_or_else(|| format!("the claim {name} is {value}, but must be a string"))
    };
    if text(&config.name_claim)?.is_empty() {
        return Err(format!("the claim {} is empty", config.name_claim));
    }
    let is_denied = |source: &Value| is_flag(&source[EMAIL_VERIFIED], false);
    if used(config).any(|name| name == EMAIL) && sources.iter().any(is_denied) {
        return Err("your email address is not verified".into());
    }
    let is_unverified = lacks_verification(config, sources);
    if is_unverified
        && (config.groups_claim == EMAIL || config.unix_claim.as_deref() == Some(EMAIL))
    {
        return Err(UNVERIFIED.into());
    }
    let groups = match claim(sources, &config.groups_claim) {
        Some(Value::Array(groups)) => groups.as_slice(),
        Some(group) => std::slice::from_ref(group),
        // Microsoft Entra ID sends a reference instead of a long list.
        None if !sources[0]["_claim_names"][&config.groups_claim].is_null() => {
            return Err(
                "you are in too many groups for a token; an operator can use app roles".into()
            );
        }
        None => &[],
    };
    let own = config.groups.iter().filter(|group| groups.iter().any(|it| *it == group.name));
    let mut roles = BTreeMap::<String, i32>::new();
    for grant in own.flat_map(|group| &group.grants) {
        let role = roles.entry(grant.workspace.clone()).or_default();
        *role = grant.role.max(*role);
    }
    let name = text(&config.name_claim)?;
    if roles.is_empty() {
        let groups = Value::from(groups);
        tracing::info!(user = name, %groups, "none of this user's groups is in oidc.groups");
    }
    Ok(v1::SignInRequest {
        subject: format!("{} {}", text("iss")?, text("sub")?),
        user: if is_unverified { String::new() } else { name.to_ascii_lowercase() },
        unix_login: config.unix_claim.as_deref().map_or(Ok(""), text)?.into(),
        grants: roles.into_iter().map(|(workspace, role)| v1::Grant { workspace, role }).collect(),
        ..Default::default()
    })
}

/// The names of the claims that the configuration uses.
fn used(config: &OidcConfig) -> impl Iterator<Item = &String> {
    [&config.name_claim, &config.groups_claim].into_iter().chain(&config.unix_claim)
}

/// Whether the address is used, and no source says that this very address is verified.
fn lacks_verification(config: &OidcConfig, sources: &[Value]) -> bool {
    let confirms = |source: &Value| {
        source.get(EMAIL) == claim(sources, EMAIL) && is_flag(&source[EMAIL_VERIFIED], true)
    };
    config.require_verified_email
        && used(config).any(|name| name == EMAIL)
        && !sources.iter().any(confirms)
}

/// Some providers send booleans as strings.
fn is_flag(value: &Value, expected: bool) -> bool {
    *value == expected || value.as_str().is_some_and(|text| text.parse() == Ok(expected))
}

/// A claim by its name, or by a path such as `realm_access.roles`.
fn claim<'a>(sources: &'a [Value], name: &str) -> Option<&'a Value> {
    sources.iter().find_map(|it| it.get(name).or_else(|| name.split('.').try_fold(it, Value::get)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use serde_json::json;

    #[test]
    fn the_highest_role_of_the_users_groups_counts() {
        let text = "url = 'https://a'\n[oidc]\nissuer = 'https://i'\nclient_id = 'c'\n\
                    name_claim = 'email'\ngroups_claim = 'realm.roles'\n[oidc.groups]\n\
                    a.roles = ['x:operator']\nb.roles = ['x:user']\nc.roles = ['*:viewer']";
        let config = yard_runtime::config::parse(text, "", Config::build).unwrap().oidc.unwrap();
        let token =
            json!({"iss": "i", "sub": "s", "email": "Ann@example.com", "email_verified": true});
        let found =
            user(&config, &[token.clone(), json!({"realm": {"roles": ["a", "b"]}})]).unwrap();
        assert_eq!((&*found.user, &*found.subject), ("ann@example.com", "i s"));
        assert_eq!(
            found.grants,
            [v1::Grant { workspace: "x".into(), role: v1::Role::Operator.into() }]
        );
    }

    #[test]
    fn an_address_counts_only_if_it_is_verified() {
        let config = |settings: &str| {
            let text = format!(
                "url = 'https://a'\n[oidc]\nissuer = 'https://i'\nclient_id = 'c'\n{settings}"
            );
            yard_runtime::config::parse(&text, "", Config::build).unwrap().oidc.unwrap()
        };
        let token = json!({
            "iss": "i", "sub": "s", "email": "a@x", "preferred_username": "a", "groups": [],
        });
        let name = |settings: &str, info: Value| {
            user(&config(settings), &[token.clone(), info]).map(|request| request.user).ok()
        };
        let by_email = "name_claim = 'email'";
        let trusting = "name_claim = 'email'\nrequire_verified_email = false";
        assert!(!are_complete(&config(by_email), std::slice::from_ref(&token)));
        for (settings, info, expected) in [
            (by_email, json!({"email": "a@x", "email_verified": "true"}), Some("a@x")),
            (by_email, json!({}), Some("")),
            (by_email, json!({"email": "a@x", "email_verified": null}), Some("")),
            (by_email, json!({"email": "b@x", "email_verified": true}), Some("")),
            (by_email, json!({"email_verified": false}), None),
            (trusting, json!({}), Some("a@x")),
            (trusting, json!({"email_verified": "false"}), None),
            ("groups_claim = 'email'", json!({}), None),
            ("unix_claim = 'email'", json!({}), None),
            ("", json!({"email_verified": false}), Some("a")),
        ] {
            assert_eq!(name(settings, info.clone()).as_deref(), expected, "{settings}: {info}");
        }
    }
}
