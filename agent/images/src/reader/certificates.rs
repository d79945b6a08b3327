//! Advice for a registry whose TLS certificate is rejected.

/// Explains why a certificate was rejected, and the fix. `cause` is the error message of rustls.
/// The cause must be matched as text, because `oci-client` keeps nothing else of the error, and
/// accepts no custom certificate verifier.
pub(super) fn rejection_advice(host: &str, cause: &str) -> String {
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let alt_name_type = if name.parse::<std::net::Ipv4Addr>().is_ok() { "IP" } else { "DNS" };
    let reissue_fix = format!(
        "an operator can reissue it with `openssl req -x509 -addext basicConstraints=CA:FALSE \
         -addext subjectAltName={alt_name_type}:{name} ...`, and put the new certificate into \
         images.ca in agent.toml"
    );
    let cause_mentions = |phrases: &[&str]| phrases.iter().any(|phrase| cause.contains(phrase));
    let (problem, fix) = if cause_mentions(&["CaUsedAsEndEntity"]) {
        (
            "is a CA certificate, which a server may not use even if images.ca lists it",
            &*reissue_fix,
        )
    } else if cause_mentions(&["UnsupportedCertVersion"]) {
        ("is an X.509 version 1 certificate", &*reissue_fix)
    } else if cause_mentions(&["NotValidForName", "not valid for name"]) {
        let fix = "use a name from its subjectAltName in the reference (the CN does not count), or \
                   have the certificate reissued";
        ("is for another host name", fix)
    } else if cause_mentions(&["Expired", "expired", "NotValidYet", "not valid yet"]) {
        ("has expired or is not valid yet", "check the node's clock, or have it renewed")
    } else {
        return format!(
            "the certificate of {host} is not trusted ({cause}); an operator can add its CA, in \
             PEM format, with images.ca in agent.toml"
        );
    };
    format!("the certificate of {host} {problem}; {fix}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::CertificateError;
    use rustls::pki_types::{ServerName, UnixTime};

    #[test]
    fn adding_a_ca_is_suggested_only_for_an_unknown_issuer() {
        let advice_for = |error| {
            rejection_advice(
                "r.example:5000",
                &rustls::Error::InvalidCertificate(error).to_string(),
            )
        };
        assert!(advice_for(CertificateError::UnknownIssuer).contains("add its CA"));
        let time = UnixTime::now();
        let expected = ServerName::try_from("r.example").unwrap();
        let presented = Vec::new();
        for (error, fix) in [
            (CertificateError::ExpiredContext { time, not_after: time }, "clock"),
            (CertificateError::NotValidYetContext { time, not_before: time }, "clock"),
            (CertificateError::NotValidForNameContext { expected, presented }, "subjectAltName"),
        ] {
            let advice = advice_for(error);
            assert!(advice.contains(fix) && !advice.contains("images.ca"), "{advice}");
        }
    }
}
