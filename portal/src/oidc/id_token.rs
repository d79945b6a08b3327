//! Validates an ID token, as in section 3.1.3.7 of OpenID Connect Core.

use data_encoding::BASE64URL_NOPAD;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

/// How much the clocks of the portal and the identity provider may differ.
const CLOCK_SKEW_MAX_S: f64 = 60.0;

/// The values that a token's claims are checked against.
pub(super) struct ExpectedClaims<'a> {
    pub(super) issuer: &'a str,
    pub(super) client_id: &'a str,
    /// `None` in the device flow, which has no nonce.
    pub(super) nonce: Option<&'a str>,
    pub(super) now_wall_s: u64,
}

/// Verifies a token, and returns its claims. `keys` is the identity provider's JSON Web Key Set. An
/// error completes a sentence that starts with "the ID token", as "has expired" does.
pub(super) fn verify(
    token: &str,
    keys: &Value,
    expected: &ExpectedClaims<'_>,
) -> Result<Value, &'static str> {
    let parse_json = |part| serde_json::from_slice::<Value>(&decode_base64url(part)?).ok();
    let parts = token.rsplit_once('.').and_then(|(signing_input, signature)| {
        let (header, claims) = signing_input.split_once('.')?;
        Some((
            signing_input,
            parse_json(header)?,
            parse_json(claims)?,
            decode_base64url(signature)?,
        ))
    });
    let (signing_input, header, claims, signature) = parts.ok_or("is malformed or encrypted")?;
    let verifies_signature = |key: &Value| {
        let matches_header =
            |field| key[field].is_null() || header[field].is_null() || key[field] == header[field];
        matches_header("kid")
            && matches_header("alg")
            && key["use"] != "enc"
            && check_signature(&header["alg"], key, signing_input.as_bytes(), &signature).is_some()
    };
    let now_wall_s = expected.now_wall_s as f64;
    let client_id = expected.client_id;
    let audiences =
        claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let is_authorized_party =
        claims["azp"] == client_id || claims["azp"].is_null() && audiences.len() == 1;
    let checks = [
        (
            keys["keys"].as_array().into_iter().flatten().any(verifies_signature),
            "is not signed with a published key of the provider",
        ),
        (header["crit"].is_null(), "uses an unsupported extension"),
        (claims["iss"] == expected.issuer, "comes from another issuer"),
        (
            is_authorized_party && audiences.iter().any(|audience| audience == client_id),
            "is for another client",
        ),
        (
            claims["exp"]
                .as_f64()
                .is_some_and(|expires_wall_s| now_wall_s < expires_wall_s + CLOCK_SKEW_MAX_S),
            "has expired; check the clocks",
        ),
        (
            claims["nbf"]
                .as_f64()
                .is_none_or(|not_before_wall_s| not_before_wall_s < now_wall_s + CLOCK_SKEW_MAX_S),
            "is not valid yet; check the clocks",
        ),
        (expected.nonce.is_none_or(|nonce| claims["nonce"] == nonce), "belongs to another sign-in"),
        (claims["sub"].as_str().is_some_and(|subject| !subject.is_empty()), "has no subject"),
    ];
    checks
        .iter()
        .find(|(has_passed, _)| !has_passed)
        .map_or(Ok(claims), |(_, problem)| Err(problem))
}

/// Returns `Some` if the signature is valid. Accepts only asymmetric algorithms.
fn check_signature(algorithm: &Value, key: &Value, message: &[u8], signature: &[u8]) -> Option<()> {
    let key_parameter = |name| decode_base64url(key[name].as_str()?);
    let verify_rsa = |scheme| {
        RsaPublicKeyComponents { n: key_parameter("n")?, e: key_parameter("e")? }
            .verify(scheme, message, signature)
            .ok()
    };
    let verify_elliptic_curve = |scheme: &'static dyn VerificationAlgorithm, point: Vec<u8>| {
        UnparsedPublicKey::new(scheme, point).verify(message, signature).ok()
    };
    // In SEC 1, the byte 4 marks an uncompressed point.
    let uncompressed_point = || Some([vec![4], key_parameter("x")?, key_parameter("y")?].concat());
    match (algorithm.as_str()?, key["kty"].as_str()?) {
        ("RS256", "RSA") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", "RSA") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", "RSA") => verify_rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", "RSA") => verify_rsa(&signature::RSA_PSS_2048_8192_SHA256),
        ("ES256", "EC") => {
            verify_elliptic_curve(&signature::ECDSA_P256_SHA256_FIXED, uncompressed_point()?)
        }
        ("ES384", "EC") => {
            verify_elliptic_curve(&signature::ECDSA_P384_SHA384_FIXED, uncompressed_point()?)
        }
        ("EdDSA" | "Ed25519", "OKP") => {
            verify_elliptic_curve(&signature::ED25519, key_parameter("x")?)
        }
        _ => None,
    }
}

fn decode_base64url(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.trim_end_matches('=').as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    /// The seed of the only key that the identity provider publishes.
    const PUBLISHED_SEED: u8 = 1;
    const UNPUBLISHED_SEED: u8 = 2;

    /// Verifies a token that is signed with the key of `seed`, and in which `claim` has `value`.
    fn verify_modified_token(
        algorithm: &str,
        seed: u8,
        claim: &str,
        value: Value,
    ) -> Result<Value, &'static str> {
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let encode = |bytes: &[u8]| BASE64URL_NOPAD.encode(bytes);
        let mut claims = json!({"iss": "i", "aud": "c", "exp": 1_001, "nonce": "n", "sub": "s"});
        claims[claim] = value;
        let signing_input = [json!({"alg": algorithm}), claims]
            .map(|part| encode(part.to_string().as_bytes()))
            .join(".");
        let token = format!(
            "{signing_input}.{}",
            encode(key(seed).sign(signing_input.as_bytes()).as_ref())
        );
        let public_key = encode(key(PUBLISHED_SEED).public_key().as_ref());
        let keys = json!({"keys": [{"kty": "OKP", "x": public_key}]});
        verify(
            &token,
            &keys,
            &ExpectedClaims { issuer: "i", client_id: "c", nonce: Some("n"), now_wall_s: 1_000 },
        )
    }

    #[test]
    fn token_with_a_bad_signature_or_claim_is_refused() {
        assert_eq!(
            verify_modified_token("EdDSA", PUBLISHED_SEED, "aud", json!(["c"])).unwrap()["sub"],
            "s"
        );
        for (algorithm, seed) in
            [("EdDSA", UNPUBLISHED_SEED), ("none", PUBLISHED_SEED), ("HS256", PUBLISHED_SEED)]
        {
            assert!(
                verify_modified_token(algorithm, seed, "unrelated_claim", json!(1))
                    .unwrap_err()
                    .contains("not signed")
            );
        }
        let cases = [
            ("iss", json!("x"), "issuer"),
            ("aud", json!("x"), "client"),
            ("aud", json!(["c", "x"]), "client"),
            ("azp", json!("x"), "client"),
            ("exp", json!(940), "expired"),
            ("exp", Value::Null, "expired"),
            ("nbf", json!(1_060), "not valid yet"),
            ("nonce", Value::Null, "another sign-in"),
            ("sub", json!(""), "subject"),
        ];
        for (claim, value, expected) in cases {
            let problem = verify_modified_token("EdDSA", PUBLISHED_SEED, claim, value).unwrap_err();
            assert!(problem.contains(expected), "{claim}");
        }
    }
}
