//! Maps claims to a user name and roles.
//!
//! Each function's `sources` are the claims of the ID token, followed by those of the UserInfo
//! endpoint if they were fetched. The first source that has a claim provides its value.

use crate::config::OidcConfig;
use serde_json::Value;
use std::collections::BTreeMap;
use yard_proto::v1;

const EMAIL_CLAIM: &str = "email";
const EMAIL_VERIFIED_CLAIM: &str = "email_verified";
/// Standard claims that many identity providers let their users edit.
const USER_EDITABLE_CLAIMS: [&str; 6] =
    ["preferred_username", "name", "nickname", "given_name", "family_name", EMAIL_CLAIM];

pub(crate) const UNVERIFIED_EMAIL_MESSAGE: &str = "the identity provider has not confirmed that \
    your email address is verified; if it never sends email_verified and users cannot choose their \
    address, an operator can set oidc.require_verified_email = false";

/// Whether the sources have all configured claims, and any required verification of the email
/// address. If not, the UserInfo endpoint may supply the rest.
pub(super) fn has_all_required_claims(config: &OidcConfig, sources: &[Value]) -> bool {
    configured_claims(config).all(|name| find_claim(sources, name).is_some())
        && !lacks_email_verification(config, sources)
}

/// The settings that name a claim which users may be able to edit. Such users could choose their
/// own Unix account or roles. Yields the key of each such setting, with its claim.
pub(super) fn settings_with_editable_claims(
    config: &OidcConfig,
) -> impl Iterator<Item = (&'static str, &str)> {
    let unix_setting = config.unix_account_claim.as_deref().map(|name| ("oidc.unix_claim", name));
    // Do not yield the groups claim if it is `email`, because by default a sign-in then requires a
    // verified address. That is also true of the Unix claim, which is yielded regardless.
    let groups_setting =
        Some(("oidc.groups_claim", &*config.groups_claim)).filter(|(_, name)| *name != EMAIL_CLAIM);
    unix_setting
        .into_iter()
        .chain(groups_setting)
        .filter(|(_, name)| USER_EDITABLE_CLAIMS.contains(name))
}

/// The sign-in request for the user that the claims describe.
///
/// The user name is left empty if it is an email address that is not known to be verified. An
/// account that is already linked to a user can then still sign in, but no new user can be created.
pub(super) fn to_sign_in_request(
    config: &OidcConfig,
    sources: &[Value],
) -> Result<v1::SignInRequest, String> {
    let string_claim = |name: &str| {
        let missing_error =
            || format!("the identity provider sent no claim {name}; check oidc.scopes");
        let value = find_claim(sources, name).ok_or_else(missing_error)?;
        value.as_str().ok_or_else(|| format!("the claim {name} is {value}, but must be a string"))
    };
    if string_claim(&config.name_claim)?.is_empty() {
        return Err(format!("the claim {} is empty", config.name_claim));
    }
    let reports_unverified_email =
        |source: &Value| equals_bool(&source[EMAIL_VERIFIED_CLAIM], false);
    if configured_claims(config).any(|name| name == EMAIL_CLAIM)
        && sources.iter().any(reports_unverified_email)
    {
        return Err("your email address is not verified".into());
    }
    let is_unverified = lacks_email_verification(config, sources);
    if is_unverified
        && (config.groups_claim == EMAIL_CLAIM
            || config.unix_account_claim.as_deref() == Some(EMAIL_CLAIM))
    {
        return Err(UNVERIFIED_EMAIL_MESSAGE.into());
    }
    let claimed_groups = match find_claim(sources, &config.groups_claim) {
        Some(Value::Array(groups)) => groups.as_slice(),
        Some(group) => std::slice::from_ref(group),
        // If the list of groups is long, Microsoft Entra ID puts only a reference in the ID token.
        // `sources[0]` is the ID token.
        None if !sources[0]["_claim_names"][&config.groups_claim].is_null() => {
            return Err(
                "you are in too many groups for a token; an operator can use app roles".into()
            );
        }
        None => &[],
    };
    let matching_groups = config
        .groups
        .iter()
        .filter(|group| claimed_groups.iter().any(|claimed_group| *claimed_group == group.name));
    let mut role_by_workspace = BTreeMap::<String, i32>::new();
    for grant in matching_groups.flat_map(|group| &group.grants) {
        let role = role_by_workspace.entry(grant.workspace.clone()).or_default();
        *role = grant.role.max(*role);
    }
    let name = string_claim(&config.name_claim)?;
    if role_by_workspace.is_empty() {
        let groups = Value::from(claimed_groups);
        tracing::info!(user = name, %groups, "none of this user's groups is in oidc.groups");
    }
    Ok(v1::SignInRequest {
        subject: format!("{} {}", string_claim("iss")?, string_claim("sub")?),
        user: if is_unverified { String::new() } else { name.to_ascii_lowercase() },
        unix_login: config.unix_account_claim.as_deref().map_or(Ok(""), string_claim)?.into(),
        grants: role_by_workspace
            .into_iter()
            .map(|(workspace, role)| v1::Grant { workspace, role })
            .collect(),
        ..Default::default()
    })
}

/// The names of the claims that the configuration uses.
fn configured_claims(config: &OidcConfig) -> impl Iterator<Item = &String> {
    [&config.name_claim, &config.groups_claim].into_iter().chain(&config.unix_account_claim)
}

/// Whether the configuration uses the email address and requires its verification, but no source
/// reports that this same address is verified.
fn lacks_email_verification(config: &OidcConfig, sources: &[Value]) -> bool {
    let confirms_email = |source: &Value| {
        source.get(EMAIL_CLAIM) == find_claim(sources, EMAIL_CLAIM)
            && equals_bool(&source[EMAIL_VERIFIED_CLAIM], true)
    };
    config.require_verified_email
        && configured_claims(config).any(|name| name == EMAIL_CLAIM)
        && !sources.iter().any(confirms_email)
}

/// Whether a claim has this boolean value. Some identity providers send booleans as strings.
fn equals_bool(value: &Value, expected: bool) -> bool {
    *value == expected || value.as_str().is_some_and(|text| text.parse() == Ok(expected))
}

/// A claim by its name, or by a dotted path such as Keycloak's `realm_access.roles`.
fn find_claim<'a>(sources: &'a [Value], name: &str) -> Option<&'a Value> {
    sources.iter().find_map(|source| {
        source.get(name).or_else(|| name.split('.').try_fold(source, Value::get))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use serde_json::json;

    #[test]
    fn user_gets_the_highest_role_of_their_groups() {
        let text = "url = 'https://a'\n[oidc]\nissuer = 'https://i'\nclient_id = 'c'\n\
                    name_claim = 'email'\ngroups_claim = 'realm.roles'\n[oidc.groups]\n\
                    a.roles = ['x:operator']\nb.roles = ['x:user']\nc.roles = ['*:viewer']";
        let config = yard_runtime::config::parse(text, "", Config::parse).unwrap().oidc.unwrap();
        let token =
            json!({"iss": "i", "sub": "s", "email": "Ann@example.com", "email_verified": true});
        let request =
            to_sign_in_request(&config, &[token.clone(), json!({"realm": {"roles": ["a", "b"]}})])
                .unwrap();
        assert_eq!((&*request.user, &*request.subject), ("ann@example.com", "i s"));
        assert_eq!(
            request.grants,
            [v1::Grant { workspace: "x".into(), role: v1::Role::Operator.into() }]
        );
    }

    #[test]
    fn email_claim_is_used_only_if_verified() {
        let config = |settings: &str| {
            let text = format!(
                "url = 'https://a'\n[oidc]\nissuer = 'https://i'\nclient_id = 'c'\n{settings}"
            );
            yard_runtime::config::parse(&text, "", Config::parse).unwrap().oidc.unwrap()
        };
        let token = json!({
            "iss": "i", "sub": "s", "email": "a@x", "preferred_username": "a", "groups": [],
        });
        let user_name = |settings: &str, user_info: Value| {
            to_sign_in_request(&config(settings), &[token.clone(), user_info])
                .map(|request| request.user)
                .ok()
        };
        let by_email = "name_claim = 'email'";
        let by_unverified_email = "name_claim = 'email'\nrequire_verified_email = false";
        assert!(!has_all_required_claims(&config(by_email), std::slice::from_ref(&token)));
        // An expected name of `None` means that the sign-in is refused.
        for (settings, user_info, expected_name) in [
            (by_email, json!({"email": "a@x", "email_verified": "true"}), Some("a@x")),
            (by_email, json!({}), Some("")),
            (by_email, json!({"email": "a@x", "email_verified": null}), Some("")),
            (by_email, json!({"email": "b@x", "email_verified": true}), Some("")),
            (by_email, json!({"email_verified": false}), None),
            (by_unverified_email, json!({}), Some("a@x")),
            (by_unverified_email, json!({"email_verified": "false"}), None),
            ("groups_claim = 'email'", json!({}), None),
            ("unix_claim = 'email'", json!({}), None),
            ("", json!({"email_verified": false}), Some("a")),
        ] {
            assert_eq!(
                user_name(settings, user_info.clone()).as_deref(),
                expected_name,
                "{settings}: {user_info}"
            );
        }
    }
}
