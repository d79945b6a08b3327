//! Tokens, with which a machine or a user that has no valid certificate authenticates.
//!
//! The format is `yard-<kind>-<id>.<secret>.<fingerprint>`. The id is public, the cluster stores
//! only the SHA-256 of the secret, and the fingerprint identifies the cluster's CAs. The client
//! verifies the server against the fingerprint before it sends the secret, so a man in the middle
//! learns nothing.

use super::trust::{Fingerprint, sha256};
use data_encoding::HEXLOWER;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::fmt;
use std::str::FromStr;
use yard_common::id::TokenId;
use zeroize::{Zeroize, Zeroizing};

/// The length of a secret: 256 bits cannot be guessed.
const SECRET_BYTES: usize = 32;
/// The length of a token's id.
const ID_BYTES: usize = 16;
/// The length of a secret or a fingerprint in hexadecimal digits.
const HEX_DIGIT_COUNT: usize = 2 * SECRET_BYTES;

/// The purpose of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenKind {
    /// A machine joins a pool.
    Join,
    /// A user logs in.
    Login,
    /// A machine joins as a coordinator.
    Member,
    /// A node whose certificate has expired gets a new one.
    Renew,
    /// A user links their account at the identity provider.
    Sso,
}

impl TokenKind {
    const ALL: [TokenKind; 5] =
        [TokenKind::Join, TokenKind::Login, TokenKind::Member, TokenKind::Renew, TokenKind::Sso];

    fn name(self) -> &'static str {
        match self {
            TokenKind::Join => "join",
            TokenKind::Login => "login",
            TokenKind::Member => "member",
            TokenKind::Renew => "renew",
            TokenKind::Sso => "sso",
        }
    }
}

/// The secret part of a token. It is zeroed on drop, and hidden in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenSecret([u8; SECRET_BYTES]);

impl TokenSecret {
    /// Parses a secret from hexadecimal text, as received over a verified connection.
    #[must_use]
    pub fn from_text(text: &str) -> Option<TokenSecret> {
        decode_hex(text).map(TokenSecret)
    }

    /// The text of the secret, to be sent over a verified connection.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        Zeroizing::new(HEXLOWER.encode(&self.0))
    }

    /// The hash of the secret, which is all that the cluster stores.
    #[must_use]
    pub fn sha256(&self) -> [u8; 32] {
        sha256(&self.0)
    }
}

impl Drop for TokenSecret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for TokenSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(...)")
    }
}

/// A token, as it is given to a user or a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The purpose of the token.
    pub kind: TokenKind,
    /// The public part.
    pub id: TokenId,
    /// The secret part.
    pub secret: TokenSecret,
    /// The fingerprint of the CAs that the server must present.
    pub fingerprint: Fingerprint,
}

impl Token {
    /// Generates a random token.
    ///
    /// # Panics
    /// If the kernel provides no random bytes, without which no secret is safe.
    #[must_use]
    pub fn mint(kind: TokenKind, fingerprint: Fingerprint) -> Token {
        let mut id = [0; ID_BYTES];
        let mut secret = [0; SECRET_BYTES];
        fill_random(&mut id);
        fill_random(&mut secret);
        let token = Token {
            kind,
            id: TokenId::from_u128(u128::from_be_bytes(id)),
            secret: TokenSecret(secret),
            fingerprint,
        };
        secret.zeroize();
        token
    }

    /// Derives a token from the secret `token_key` and from `request_bytes`, which identify a
    /// request. To anyone who lacks `token_key`, the result is indistinguishable from a random
    /// token. A retried request gets the same token, although the cluster does not store the
    /// token's secret.
    #[must_use]
    pub(super) fn derive(
        kind: TokenKind,
        fingerprint: Fingerprint,
        token_key: &hmac::Key,
        request_bytes: &[u8],
    ) -> Token {
        let derive_mac = |label: &[u8]| {
            let mut context = hmac::Context::with_key(token_key);
            // The concatenation is unambiguous, because only `request_bytes`, which comes last, can
            // contain a dot.
            for part in [label, b".", kind.name().as_bytes(), b".", request_bytes] {
                context.update(part);
            }
            context.sign()
        };
        let id_mac = derive_mac(b"id");
        let secret_mac = derive_mac(b"secret");
        let mut id_bytes = [0; ID_BYTES];
        let mut secret_bytes = [0; SECRET_BYTES];
        id_bytes.copy_from_slice(&id_mac.as_ref()[..ID_BYTES]);
        secret_bytes.copy_from_slice(secret_mac.as_ref());
        let token = Token {
            kind,
            id: TokenId::from_u128(u128::from_be_bytes(id_bytes)),
            secret: TokenSecret(secret_bytes),
            fingerprint,
        };
        secret_bytes.zeroize();
        token
    }

    /// The text of the token, including the secret. Give it only to the token's recipient.
    #[must_use]
    pub fn reveal(&self) -> Zeroizing<String> {
        let secret = self.secret.reveal();
        let kind = self.kind.name();
        let id = self.id;
        let fingerprint = self.fingerprint;
        Zeroizing::new(format!("yard-{kind}-{id}.{}.{fingerprint}", secret.as_str()))
    }
}

/// Why a text is not a valid token. The error never quotes the text, which may hold a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The text does not have the prefix of a token.
    #[error(
        "this is not a token; tokens begin with yard-join-, yard-login-, yard-member-, \
         yard-renew- or yard-sso-"
    )]
    NotAToken,
    /// The token does not have three dot-separated parts. The number is how many parts were found,
    /// up to five.
    #[error("the token has {0} dot-separated parts, not 3; check that you copied all of it")]
    Parts(usize),
    /// A part of the token is damaged. The string names the part.
    #[error("the {0} of the token is damaged; check that you copied all of it")]
    Damaged(&'static str),
    /// The token is for another purpose.
    #[error("this token is for {found}, not for {wanted}", found = purpose_of(*.found),
        wanted = purpose_of(*.wanted))]
    OtherKind {
        /// The kind of the token.
        found: TokenKind,
        /// The required kind.
        wanted: TokenKind,
    },
}

fn purpose_of(kind: TokenKind) -> &'static str {
    match kind {
        TokenKind::Join => "joining a node",
        TokenKind::Login => "logging in a user",
        TokenKind::Member => "adding a coordinator",
        TokenKind::Renew => "renewing a node's expired certificate",
        TokenKind::Sso => "setting up single sign-on in a browser",
    }
}

impl Token {
    /// Parses a token that must be of the kind `expected_kind`.
    ///
    /// # Errors
    /// If the token is damaged, or of another kind.
    pub fn parse_for(expected_kind: TokenKind, text: &str) -> Result<Token, TokenError> {
        let token: Token = text.parse()?;
        if token.kind != expected_kind {
            return Err(TokenError::OtherKind { found: token.kind, wanted: expected_kind });
        }
        Ok(token)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Token, TokenError> {
        let text = text.trim();
        let strip_kind = |kind: &TokenKind| {
            let rest = text.strip_prefix("yard-")?.strip_prefix(kind.name())?;
            rest.strip_prefix('-').map(|rest| (*kind, rest))
        };
        let kind_and_rest = TokenKind::ALL.iter().find_map(strip_kind);
        let (kind, rest) = kind_and_rest.ok_or(TokenError::NotAToken)?;
        // Split off at most five parts: that detects a token with too many, and keeps the vector
        // small for any input.
        let parts: Vec<&str> = rest.split('.').take(5).collect();
        let [id, secret, fingerprint] = parts[..] else {
            return Err(TokenError::Parts(parts.len()));
        };
        let id = id.parse().map_err(|_| TokenError::Damaged("id"))?;
        let secret = TokenSecret(decode_hex(secret).ok_or(TokenError::Damaged("secret"))?);
        let fingerprint = fingerprint.parse().map_err(|_| TokenError::Damaged("fingerprint"))?;
        Ok(Token { kind, id, secret, fingerprint })
    }
}

/// Fills `bytes` from the kernel's secure random number generator.
pub(super) fn fill_random(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the kernel gives random bytes");
}

/// Decodes 64 lowercase hexadecimal digits.
pub(super) fn decode_hex(text: &str) -> Option<[u8; SECRET_BYTES]> {
    if text.len() != HEX_DIGIT_COUNT {
        return None;
    }
    let bytes = Zeroizing::new(HEXLOWER.decode(text.as_bytes()).ok()?);
    bytes.as_slice().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_token() -> Token {
        Token::mint(TokenKind::Join, Fingerprint::of_bytes(b"some CA"))
    }

    #[test]
    fn a_token_round_trips() {
        let token = random_token();
        let text = token.reveal();
        assert!(text.starts_with("yard-join-"), "{}", text.as_str());
        assert_eq!(text.parse::<Token>().unwrap(), token);
        assert_eq!(format!("  {}\n", text.as_str()).parse::<Token>().unwrap(), token);
        assert_eq!(Token::parse_for(TokenKind::Join, &text).unwrap(), token);
        assert_eq!(TokenSecret::from_text(&token.secret.reveal()).unwrap(), token.secret);
    }

    #[test]
    fn the_error_names_the_damaged_part() {
        let text = random_token().reveal().to_string();
        let parts: Vec<&str> = text.split('.').collect();
        let [id, secret, fingerprint] = parts[..] else { panic!("three parts") };
        for (damaged_text, expected_error) in [
            (String::new(), TokenError::NotAToken),
            ("yard-x-1.2.3".into(), TokenError::NotAToken),
            ("yard-join".into(), TokenError::NotAToken),
            (format!("{id}.{secret}"), TokenError::Parts(2)),
            (format!("{text}.a"), TokenError::Parts(4)),
            (format!("{id}0.{secret}.{fingerprint}"), TokenError::Damaged("id")),
            (format!("{id}.{}.{fingerprint}", &secret[1..]), TokenError::Damaged("secret")),
            (
                format!("{id}.{}.{fingerprint}", secret.replace(|_| true, "é")),
                TokenError::Damaged("secret"),
            ),
            (format!("{id}.{secret}.{}", &fingerprint[..60]), TokenError::Damaged("fingerprint")),
        ] {
            assert_eq!(damaged_text.parse::<Token>(), Err(expected_error), "{damaged_text}");
        }
        let kind_error = Token::parse_for(TokenKind::Login, &text).unwrap_err();
        assert!(kind_error.to_string().contains("for joining a node"), "{kind_error}");
    }

    #[test]
    fn neither_debug_nor_errors_show_a_secret() {
        let token = random_token();
        let secret = token.secret.reveal();
        let debug_text = format!("{token:?} {token:#?}");
        assert!(!debug_text.contains(&secret[..8]), "{debug_text}");
        assert!(debug_text.contains("Secret(...)") && !debug_text.contains("Secret(["));
        let damaged_text = token.reveal().replace("yard-join", "yard-jion");
        let error = damaged_text.parse::<Token>().unwrap_err();
        assert!(!format!("{error} {error:?}").contains(&secret[..8]));
    }

    #[test]
    fn two_tokens_are_never_the_same() {
        assert_ne!(random_token().id, random_token().id);
        assert_ne!(random_token().secret.sha256(), random_token().secret.sha256());
    }
}
