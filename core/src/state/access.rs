//! Users, tokens, revocations and secrets.

use crate::command::{Actor, Grant, Role, Scope};
use crate::portal::Sso;
use crate::table::Shared;
use minicbor::{Decode, Encode};
use yard_common::id::{PrincipalId, WorkspaceId};

/// A user, or the identity of a service.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Principal {
    /// Unique name.
    #[n(0)]
    pub name: Box<str>,
    /// The Unix login that the user's ranks run as; resolved on each node.
    #[n(1)]
    pub unix: Option<Box<str>>,
    /// The user's roles.
    #[n(2)]
    pub grants: Vec<Grant>,
    /// Whether the user is disabled, which suspends all roles.
    #[n(3)]
    pub disabled: bool,
    /// Certificates issued before this time are invalid. In milliseconds UTC since 1970, and a
    /// whole second, like the times in certificates. `None` if all certificates are valid.
    #[n(4)]
    pub valid_from_wall_ms: Option<u64>,
    /// The single sign-on settings; `None` if the user cannot use single sign-on.
    #[n(5)]
    pub sso: Option<Sso>,
}

impl Principal {
    /// The issuer and the subject to which the user is linked.
    #[must_use]
    pub fn sso_subject(&self) -> Option<&str> {
        self.sso.as_ref()?.subject.as_deref()
    }

    /// Whether a certificate that was issued at this time is still accepted.
    #[must_use]
    pub fn counts(&self, issued_wall_ms: u64) -> bool {
        self.valid_from_wall_ms.is_none_or(|from_ms| issued_wall_ms >= from_ms)
    }

    /// Whether the user has at least `role` in a workspace or, for `None`, in the whole cluster.
    #[must_use]
    pub fn has(&self, role: Role, workspace: Option<WorkspaceId>) -> bool {
        !self.disabled
            && self.grants.iter().any(|grant| {
                grant.role >= role && (grant.workspace.is_none() || grant.workspace == workspace)
            })
    }
}

/// An unused token.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Token {
    /// SHA-256 of its secret.
    #[n(0)]
    pub secret_sha256: [u8; 32],
    /// The purpose of the token.
    #[n(1)]
    pub scope: Scope,
    /// When the token expires, in `cluster_ms`.
    #[n(2)]
    pub ends_ms: u64,
    /// Who created the token.
    #[n(3)]
    pub by: Actor,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({:?}, ends {}, by {:?})", self.scope, self.ends_ms, self.by)
    }
}

impl Token {
    /// Whether this is the hash of the token's secret.
    #[must_use]
    pub fn matches(&self, secret_sha256: &[u8; 32]) -> bool {
        same_hash(&self.secret_sha256, secret_sha256)
    }
}

/// Compares two hashes in constant time.
pub(super) fn same_hash(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.iter().zip(b).fold(0, |difference, (a, b)| difference | (a ^ b)) == 0
}

/// A revoked certificate.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Revocation {
    /// A human-readable reason.
    #[n(0)]
    pub reason: Box<str>,
    /// When the certificate expires, in milliseconds UTC since 1970.
    #[n(1)]
    pub expires_wall_ms: u64,
    /// Who revoked the certificate.
    #[n(2)]
    pub by: Actor,
}

/// Identifies a secret.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct SecretName {
    /// Its workspace.
    #[n(0)]
    pub workspace: WorkspaceId,
    /// Its name within the workspace.
    #[n(1)]
    pub name: Box<str>,
}

/// An encrypted secret. The key is not in the state.
#[derive(Clone, PartialEq, Eq, Encode, Decode)]
pub struct Secret {
    /// Incremented by each new value. It is part of the associated data, so that an old value
    /// cannot be replayed.
    #[n(0)]
    pub version: u32,
    /// Nonce, ciphertext and tag.
    #[n(1)]
    pub ciphertext: Shared<Vec<u8>>,
    /// Who set it.
    #[n(2)]
    pub by: PrincipalId,
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Secret(version {}, {} bytes sealed)", self.version, self.ciphertext.len())
    }
}
