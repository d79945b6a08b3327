//! Validates an ID token, as in section 3.1.3.7 of OpenID Connect Core.

use data_encoding::BASE64URL_NOPAD;
use ring::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde_json::Value;

/// How much the clocks of the portal and the provider may differ.
const LEEWAY_S: f64 = 60.0;

pub(super) struct Expected<'a> {
    pub(super) issuer: &'a str,
    pub(super) client_id: &'a str,
    /// The device flow has none.
    pub(super) nonce: Option<&'a str>,
    pub(super) now_s: u64,
}

/// Returns the claims, or what is wrong with the token. `keys` is a JSON Web Key Set.
pub(super) fn verify(
    token: &str,
    keys: &Value,
    expected: &Expected<'_>,
) -> Result<Value, &'static str> {
    let parse = |part| serde_json::from_slice::<Value>(&decode(part)?).ok();
    let parts = token.rsplit_once('.').and_then(|(signed, signature)| {
        let (header, claims) = signed.split_once('.')?;
        Some((signed, parse(header)?, parse(claims)?, decode(signature)?))
    });
    let (signed, header, claims, signature) = parts.ok_or("is malformed or encrypted")?;
    let signs = |key: &Value| {
        let agrees =
            |field| key[field].is_null() || header[field].is_null() || key[field] == header[field];
        agrees("kid")
            && agrees("alg")
            && key["use"] != "enc"
            && check_signature(&header["alg"], key, signed.as_bytes(), &signature).is_some()
    };
    let now_s = expected.now_s as f64;
    let client = expected.client_id;
    let audiences =
        claims["aud"].as_array().map_or(std::slice::from_ref(&claims["aud"]), Vec::as_slice);
    let is_issued_to_us =
        claims["azp"] == client || claims["azp"].is_null() && audiences.len() == 1;
    let checks = [
        (
            keys["keys"].as_array().into_iter().flatten().any(signs),
            "is not signed with a published key of the provider",
        ),
        (header["crit"].is_null(), "uses an unsupported extension"),
        (claims["iss"] == expected.issuer, "comes from another issuer"),
        (is_issued_to_us && audiences.iter().any(|it| it == client), "is for another client"),
        (
            claims["exp"].as_f64().is_some_and(|it| now_s < it + LEEWAY_S),
            "has expired; check the clocks",
        ),
        (
            claims["nbf"].as_f64().is_none_or(|it| it < now_s + LEEWAY_S),
            "is not valid yet; check the clocks",
        ),
        (expected.nonce.is_none_or(|it| claims["nonce"] == it), "belongs to another sign-in"),
        (claims["sub"].as_str().is_some_and(|it| !it.is_empty()), "has no subject"),
    ];
    checks.iter().find(|(holds, _)| !holds).map_or(Ok(claims), |(_, why)| Err(why))
}

/// Accepts only asymmetric algorithms.
fn check_signature(algorithm: &Value, key: &Value, message: &[u8], signature: &[u8]) -> Option<()> {
    let part = |name| decode(key[name].as_str()?);
    let rsa = |scheme| {
        RsaPublicKeyComponents { n: part("n")?, e: part("e")? }
            .verify(scheme, message, signature)
            .ok()
    };
    let curve = |scheme: &'static dyn VerificationAlgorithm, point: Vec<u8>| {
        UnparsedPublicKey::new(scheme, point).verify(message, signature).ok()
    };
    let uncompressed = || Some([vec![4], part("x")?, part("y")?].concat());
    match (algorithm.as_str()?, key["kty"].as_str()?) {
        ("RS256", "RSA") => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
        ("RS384", "RSA") => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
        ("RS512", "RSA") => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
        ("PS256", "RSA") => rsa(&signature::RSA_PSS_2048_8192_SHA256),
        ("ES256", "EC") => curve(&signature::ECDSA_P256_SHA256_FIXED, uncompressed()?),
        ("ES384", "EC") => curve(&signature::ECDSA_P384_SHA384_FIXED, uncompressed()?),
        ("EdDSA" | "Ed25519", "OKP") => curve(&signature::ED25519, part("x")?),
        _ => None,
    }
}

fn decode(text: &str) -> Option<Vec<u8>> {
    BASE64URL_NOPAD.decode(text.trim_end_matches('=').as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::signature::{Ed25519KeyPair, KeyPair};
    use serde_json::json;

    /// Verifies a token with one changed claim. Only the key of seed 1 is published.
    fn check(algorithm: &str, seed: u8, claim: &str, value: Value) -> Result<Value, &'static str> {
        let key = |seed| Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap();
        let encode = |bytes: &[u8]| BASE64URL_NOPAD.encode(bytes);
        let mut claims = json!({"iss": "i", "aud": "c", "exp": 1_001, "nonce": "n", "sub": "s"});
        claims[claim] = value;
        let signed = [json!({"alg": algorithm}), claims]
            .map(|it| encode(it.to_string().as_bytes()))
            .join(".");
        let token = format!("{signed}.{}", encode(key(seed).sign(signed.as_bytes()).as_ref()));
        let keys = json!({"keys": [{"kty": "OKP", "x": encode(key(1).public_key().as_ref())}]});
        verify(
            &token,
            &keys,
            &Expected { issuer: "i", client_id: "c", nonce: Some("n"), now_s: 1_000 },
        )
    }

    #[test]
    fn each_check_refuses_its_token() {
        assert_eq!(check("EdDSA", 1, "aud", json!(["c"])).unwrap()["sub"], "s");
        for (algorithm, seed) in [("EdDSA", 2), ("none", 1), ("HS256", 1)] {
            assert!(check(algorithm, seed, "a", json!(1)).unwrap_err().contains("not signed"));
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
            assert!(check("EdDSA", 1, claim, value).unwrap_err().contains(expected), "{claim}");
        }
    }
}
