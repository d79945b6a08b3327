//! Contexts: the clusters that this machine knows, and the identity for each.
//!
//! They stand in `~/.config/yard/config.toml`. Keys lie beside it in a folder of each context,
//! closed to others.

use crate::error::{Error, ErrorKind};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use yard_client::Options;
use yard_common::limits::VOTERS_MAX;
use yard_common::name::is_name;
use yard_runtime::config::{self, ConfigError};
use yard_runtime::files;
use yard_runtime::identity::{IDENTITY_FILE, Identity, TRUST_FILE};

/// Clusters that one user knows.
const CONTEXTS_MAX: usize = 1_000;

/// What of the environment matters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment {
    /// `HOME`.
    pub home: Option<PathBuf>,
    /// `XDG_CONFIG_HOME`.
    pub config_home: Option<PathBuf>,
    /// `XDG_DATA_HOME`.
    pub data_home: Option<PathBuf>,
    /// `YARD_CONTEXT`.
    pub context: Option<String>,
    /// `YARD_ADDR`.
    pub address: Option<String>,
}

impl Environment {
    /// That of this process.
    pub fn of_process() -> Environment {
        let text = |name| std::env::var(name).ok().filter(|text| !text.is_empty());
        Environment {
            home: text("HOME").map(PathBuf::from),
            config_home: text("XDG_CONFIG_HOME").map(PathBuf::from),
            data_home: text("XDG_DATA_HOME").map(PathBuf::from),
            context: text("YARD_CONTEXT"),
            address: text("YARD_ADDR"),
        }
    }

    /// The folder with everything that `yard` keeps for its user.
    ///
    /// # Errors
    /// If neither `HOME` nor `XDG_CONFIG_HOME` is set.
    pub fn folder(&self) -> Result<PathBuf, Error> {
        let base = self.config_home.clone();
        let base = base.or_else(|| self.home.as_ref().map(|home| home.join(".config")));
        let fix = "set HOME, or XDG_CONFIG_HOME";
        Ok(base
            .ok_or_else(|| Error::invalid("cannot determine the home directory", fix))?
            .join("yard"))
    }
}

/// A cluster, and who the user is there.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Context {
    /// `HOST:PORT` of coordinators.
    pub addresses: Vec<String>,
    /// The CAs of the cluster.
    pub ca: PathBuf,
    /// Certificate and key of the user, in one file that is closed to others.
    pub identity: PathBuf,
}

impl Context {
    /// Reads who the user is.
    ///
    /// # Errors
    /// If the certificate, the key or the CAs cannot be read.
    pub fn load_identity(&self) -> Result<Identity, Error> {
        let fix = "log in again: an administrator creates a token with `yard user invite`";
        Identity::load_files(&self.ca, &self.identity).map_err(|error| Error::local(&error, fix))
    }

    /// Options for a client of its cluster. Cached members are tried before the addresses of the
    /// context, unless `addresses_only` is set. For `on_wait`, see [`Options::on_wait`].
    pub fn options(&self, identity: Identity, addresses_only: bool, on_wait: fn(&str)) -> Options {
        let roster = self.identity.parent().and_then(crate::members::load);
        // Whoever is named may be of a life that is over.
        let life = roster.as_ref().map_or(0, |roster| roster.life);
        let members_index = roster.as_ref().map_or(0, |roster| roster.index);
        let roster = roster.filter(|_| !addresses_only);
        let addresses = crate::members::merged(roster.as_ref(), &self.addresses);
        Options { members_index, life, on_wait, ..Options::new(addresses, identity) }
    }
}

/// The context that [`Contexts::choose`] selected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SelectedContext {
    /// Its name.
    pub name: String,
    /// The context, with the addresses that the caller or `YARD_ADDR` gave, if any.
    pub context: Context,
    /// Whether addresses were given, so that cached members are not tried.
    pub addresses_only: bool,
}

/// All contexts of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Contexts {
    /// The one that is used when nobody says otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub current: Option<String>,
    /// The contexts by name.
    pub contexts: BTreeMap<String, Context>,
}

impl Contexts {
    /// Reads the contexts below a folder; none when there is no file.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub fn load(folder: &Path) -> Result<Contexts, Error> {
        let path = folder.join("config.toml");
        if !path.exists() {
            return Ok(Contexts::default());
        }
        let read = |text: &mut config::Section<'_>| {
            let current = text.optional("current", "the name of a context, in quotes");
            let contexts = text.named("contexts", CONTEXTS_MAX, |name, section| {
                let addresses = section.list("addresses", VOTERS_MAX, "\"HOST:PORT\"");
                let ca = section.required("ca", "the path of the CA certificates");
                let identity = section.required("identity", "the path of the certificate and key");
                Some((name.to_string(), Context { addresses, ca: ca?, identity: identity? }))
            });
            let contexts: Option<BTreeMap<String, Context>> = contexts.into_iter().collect();
            Some(Contexts { current, contexts: contexts? })
        };
        config::read(&path, read).map_err(|error: ConfigError| {
            Error::new(
                ErrorKind::Invalid,
                crate::error::chain(&error),
                "edit the file, or remove it",
            )
        })
    }

    /// Writes the contexts below a folder.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn save(&self, folder: &Path) -> Result<(), Error> {
        let failed = |error: &dyn std::error::Error| Error::local(error, "");
        files::private_folder(folder).map_err(|error| failed(&error))?;
        let text = toml::to_string(self).map_err(|error| failed(&error))?;
        let path = folder.join("config.toml");
        files::write_durably(&path, text.as_bytes(), files::PRIVATE).map_err(|error| failed(&error))
    }

    /// The context that flags and environment ask for, with its name. Addresses that are given
    /// replace its own.
    ///
    /// # Errors
    /// If no context is selected, or the selected one does not exist.
    pub fn choose(
        &self,
        flag: Option<&str>,
        address_flag: Option<&str>,
        environment: &Environment,
    ) -> Result<SelectedContext, Error> {
        let name = flag.or(environment.context.as_deref()).or(self.current.as_deref());
        let fix = "log in with `yard login HOST:PORT TOKEN`, or start a cluster of your own with \
                    `yard dev`";
        let nowhere =
            || Error::new(ErrorKind::Unreachable, "no cluster is configured on this machine", fix);
        let name = name.ok_or_else(nowhere)?;
        let mut context = self.contexts.get(name).cloned().ok_or_else(|| self.unknown(name))?;
        let addresses = address_flag.or(environment.address.as_deref());
        if let Some(addresses) = addresses {
            context.addresses = split_addresses(addresses);
        }
        Ok(SelectedContext { name: name.into(), context, addresses_only: addresses.is_some() })
    }

    /// Adds or replaces a context, whose identity lies in its folder, and makes it the current
    /// one.
    pub fn add(&mut self, folder: &Path, name: &str, addresses: Vec<String>) -> PathBuf {
        let own = folder.join("contexts").join(name);
        crate::members::forget(&own);
        let ca = own.join(TRUST_FILE);
        let identity = own.join(IDENTITY_FILE);
        self.contexts.insert(name.to_string(), Context { addresses, ca, identity });
        self.current = Some(name.to_string());
        own
    }

    /// Forgets a context.
    pub fn remove(&mut self, name: &str) -> Option<Context> {
        if self.current.as_deref() == Some(name) {
            self.current = None;
        }
        self.contexts.remove(name)
    }

    /// Makes a context the current one.
    ///
    /// # Errors
    /// If there is no such context.
    pub fn switch(&mut self, name: &str) -> Result<(), Error> {
        if !self.contexts.contains_key(name) {
            return Err(self.unknown(name));
        }
        self.current = Some(name.to_string());
        Ok(())
    }

    fn unknown(&self, name: &str) -> Error {
        let known: Vec<&str> = self.contexts.keys().map(String::as_str).collect();
        let nearest = yard_common::spec::nearest(name, known.iter().copied());
        let fix = match (nearest, known.is_empty()) {
            (Some(nearest), _) => format!("did you mean {nearest}?"),
            (None, false) => format!("available contexts: {}", known.join(", ")),
            (None, true) => "log in with `yard login HOST:PORT TOKEN`".into(),
        };
        Error::new(ErrorKind::NotFound, format!("there is no context {name:?}"), fix)
    }
}

/// The addresses in `HOST:PORT,...`.
pub(crate) fn split_addresses(list: &str) -> Vec<String> {
    list.split(',').map(str::trim).filter(|one| !one.is_empty()).map(String::from).collect()
}

/// Checks the name of a new context: it becomes a folder.
///
/// # Errors
/// If the name is invalid.
pub fn check_name(name: &str) -> Result<(), Error> {
    if is_name(name) {
        return Ok(());
    }
    let fix = "use lower-case letters, digits, - and _, and begin with a letter or digit";
    Err(Error::invalid(format!("invalid context name {name:?}"), fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn environment(home: &Path) -> Environment {
        Environment { home: Some(home.to_path_buf()), ..Environment::default() }
    }

    fn contexts(folder: &Path) -> Contexts {
        let mut contexts = Contexts::default();
        contexts.add(folder, "prod", vec!["10.0.0.1:7100".into(), "10.0.0.2:7100".into()]);
        contexts.add(folder, "dev", vec!["127.0.0.1:7100".into()]);
        contexts
    }

    #[test]
    fn contexts_read_back_and_are_private() {
        let home = tempfile::tempdir().unwrap();
        let folder = environment(home.path()).folder().unwrap();
        assert_eq!(Contexts::load(&folder).unwrap(), Contexts::default());
        let written = contexts(&folder);
        written.save(&folder).unwrap();
        assert_eq!(Contexts::load(&folder).unwrap(), written);
        use std::os::unix::fs::PermissionsExt;
        let mode = std::fs::metadata(folder.join("config.toml")).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn flags_go_before_environment_and_file() {
        let folder = Path::new("/x");
        let contexts = contexts(folder);
        let mut environment = Environment::default();
        let name = |flag, environment: &Environment| {
            contexts.choose(flag, None, environment).unwrap().name
        };
        assert_eq!(name(None, &environment), "dev");
        environment.context = Some("prod".into());
        assert_eq!(name(None, &environment), "prod");
        assert_eq!(name(Some("dev"), &environment), "dev");
        environment.address = Some("a:1, b:2,".into());
        let context = contexts.choose(None, None, &environment).unwrap().context;
        assert_eq!(context.addresses, ["a:1", "b:2"]);
        assert_eq!(context.ca, folder.join("contexts/prod/ca.pem"));
        let context = contexts.choose(None, Some("c:3"), &environment).unwrap().context;
        assert_eq!(context.addresses, ["c:3"]);
    }

    #[test]
    fn what_is_not_there_gets_a_fix() {
        let contexts = contexts(Path::new("/x"));
        let error = contexts.choose(Some("prd"), None, &Environment::default()).unwrap_err();
        assert_eq!((error.kind, error.fix.as_str()), (ErrorKind::NotFound, "did you mean prod?"));
        let none = Contexts::default().choose(None, None, &Environment::default()).unwrap_err();
        assert_eq!(none.kind, ErrorKind::Unreachable);
        assert!(none.fix.contains("yard login"), "{none:?}");
        assert!(check_name("../x").is_err() && check_name("prod").is_ok());
    }

    #[test]
    fn a_slip_in_the_file_is_told() {
        let home = tempfile::tempdir().unwrap();
        let text = "curent = \"a\"\n[contexts.a]\naddresses = [\"h:1\"]\nca = \"/c\"\n";
        std::fs::write(home.path().join("config.toml"), text).unwrap();
        let error = Contexts::load(home.path()).unwrap_err();
        assert!(error.message.contains("did you mean current?"), "{}", error.message);
        assert!(error.message.contains("contexts.a.identity"), "{}", error.message);
    }
}
