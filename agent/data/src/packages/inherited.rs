//! The variables that package installers inherit from the agent: its proxy and its certificates.

use super::index::Variables;
use minicbor::{Decode, Encode};
use std::fmt;
use std::path::Path;

const PROXY_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "no_proxy"];
const CERTIFICATE_FILE: &str = "SSL_CERT_FILE";
/// The variables that select the certificates of uv, of pip and conda, and of pip alone.
const CERTIFICATE_VARIABLES: [&str; 4] =
    [CERTIFICATE_FILE, "SSL_CERT_DIR", "REQUESTS_CA_BUNDLE", "PIP_CERT"];

/// The agent's variables that apply to installers.
#[derive(Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct InheritedVariables(#[n(0)] Variables);

impl fmt::Debug for InheritedVariables {
    /// Omits the values, because the URL of a proxy may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

impl InheritedVariables {
    /// Reads the variables with `read_variable`. A name may be in upper or lower case.
    pub fn read(read_variable: impl Fn(&str) -> Option<String>) -> InheritedVariables {
        let read = |name: &str| {
            let value = read_variable(&name.to_uppercase()).or_else(|| read_variable(name))?;
            Some((name.to_string(), value))
        };
        let names = PROXY_VARIABLES.into_iter().chain([CERTIFICATE_FILE]);
        InheritedVariables(names.filter_map(read).collect())
    }

    /// Adds the variables to those of a job, unless it has its own.
    pub(super) fn add_defaults(&self, variables: &mut Variables) {
        for name in PROXY_VARIABLES {
            let spellings = [name.to_string(), name.to_uppercase()];
            let is_unset = !spellings.iter().any(|spelling| variables.contains_key(spelling));
            if let Some(value) = self.0.get(name).filter(|_| is_unset) {
                variables.extend(spellings.map(|spelling| (spelling, value.clone())));
            }
        }
        let is_unset = !CERTIFICATE_VARIABLES.iter().any(|name| variables.contains_key(*name));
        // The job's image may lack the file.
        let path = self.0.get(CERTIFICATE_FILE).filter(|path| is_unset && Path::new(path).exists());
        if let Some(path) = path {
            let names = [CERTIFICATE_FILE, "REQUESTS_CA_BUNDLE"];
            variables.extend(names.map(|name| (name.to_string(), path.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_overrides_the_variables_of_the_agent() {
        let inherited = InheritedVariables::read(|name| match name {
            "HTTPS_PROXY" => Some("http://ann:sesame@proxy".into()),
            "SSL_CERT_FILE" => Some("/".into()),
            _ => None,
        });
        assert!(!format!("{inherited:?}").contains("sesame"));
        let names_after = |job_names: &[&str]| {
            let pairs = job_names.iter().map(|name| (name.to_string(), String::new()));
            let mut variables: Variables = pairs.collect();
            inherited.add_defaults(&mut variables);
            variables.into_keys().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(names_after(&[]), "HTTPS_PROXY REQUESTS_CA_BUNDLE SSL_CERT_FILE https_proxy");
        assert_eq!(names_after(&["https_proxy", "PIP_CERT"]), "PIP_CERT https_proxy");
    }
}
