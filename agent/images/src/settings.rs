//! The `[images]` section of an agent's configuration.

use crate::devices::{self, DEFAULT_GPU_DEVICE_PATTERNS, DevicePattern};
use crate::helpers::{self, CredentialHelper};
use std::path::{Path, PathBuf};
use yard_common::image::{RegistryImage, registry_host};
use yard_common::spec::text::AbsPath;
use yard_runtime::config::Section;

/// The maximum number of entries in each list setting.
const LIST_LEN_MAX: usize = 64;
/// The directories in which Docker and podman keep a registry's CA certificates, in a subdirectory
/// per host.
const CA_CERTIFICATE_DIRECTORIES: [&str; 2] = ["/etc/docker/certs.d", "/etc/containers/certs.d"];
/// The default directories of CDI specs. The later one takes precedence.
const DEFAULT_CDI_DIRECTORIES: [&str; 2] = ["/etc/cdi", "/run/cdi"];

/// How a node pulls images, and which devices containers get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageSettings {
    /// A file with CA certificates for registries, in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// The proxy for registries. If `None`, the agent's `HTTPS_PROXY` variable applies.
    pub proxy: Option<String>,
    /// The hosts that bypass the proxy, as in `NO_PROXY`.
    pub no_proxy: Option<String>,
    /// The registries that are accessed without TLS.
    pub plain_http_hosts: Vec<String>,
    /// Directories with specs of the Container Device Interface (CDI).
    pub cdi_dirs: Vec<String>,
    /// Additional devices that containers get if the node has them.
    device_patterns: Vec<DevicePattern>,
    /// The programs that supply registry credentials.
    helpers: Vec<CredentialHelper>,
}

impl Default for ImageSettings {
    fn default() -> ImageSettings {
        ImageSettings {
            ca_file: None,
            proxy: None,
            no_proxy: None,
            plain_http_hosts: Vec::new(),
            cdi_dirs: DEFAULT_CDI_DIRECTORIES.map(String::from).into(),
            device_patterns: DEFAULT_GPU_DEVICE_PATTERNS
                .iter()
                .filter_map(|path| path.parse().ok())
                .collect(),
            helpers: Vec::new(),
        }
    }
}

impl ImageSettings {
    /// Reads the `[images]` section.
    pub fn read(section: &mut Section<'_>) -> ImageSettings {
        // In each call that reads a key, the last argument describes a valid value, for templates
        // and error messages.
        section.describe_next_key("CA certificates for registries, in addition to the system's");
        let ca_file = section.optional::<AbsPath>("ca", "an absolute path");
        section.describe_next_key("Proxy for registries; defaults to the agent's HTTPS_PROXY");
        let proxy: Option<String> =
            section.optional("proxy", "a URL such as \"http://proxy.example:3128\"");
        section.describe_next_key("Hosts that bypass the proxy");
        let no_proxy: Option<String> =
            section.optional("no_proxy", "hosts such as \".example.org,10.0.0.0/8\"");
        section.describe_next_key("Registries to access over plain HTTP, without TLS");
        let plain_http_hosts =
            section.list::<Host>("plain_http", LIST_LEN_MAX, "\"registry.example:5000\"");
        section.describe_next_key("Directories with Container Device Interface (CDI) specs");
        let default_cdi_dirs =
            DEFAULT_CDI_DIRECTORIES.iter().filter_map(|directory| directory.parse().ok()).collect();
        let cdi_dirs =
            section.list_or::<AbsPath>("cdi_dirs", default_cdi_dirs, LIST_LEN_MAX, "\"/etc/cdi\"");
        section.describe_next_key("Additional devices that containers get if the node has them");
        let default_devices = ImageSettings::default().device_patterns;
        let device_patterns =
            section.list_or("devices", default_devices, LIST_LEN_MAX, "\"/dev/nvidia-fs*\"");
        let helpers = section.named_sections("helpers", LIST_LEN_MAX, CredentialHelper::read);
        let mut helpers: Vec<CredentialHelper> = helpers.into_iter().flatten().collect();
        for (name, value) in [("HTTPS_PROXY", &proxy), ("NO_PROXY", &no_proxy)] {
            if let Some(value) = value {
                helpers.iter_mut().for_each(|helper| helper.set_default_variable(name, value));
            }
        }
        ImageSettings {
            ca_file: ca_file.map(|path| path.as_str().into()),
            proxy,
            no_proxy,
            plain_http_hosts: plain_http_hosts.into_iter().map(|Host(host)| host).collect(),
            cdi_dirs: cdi_dirs.iter().map(ToString::to_string).collect(),
            device_patterns,
            helpers,
        }
    }

    /// The credential helper for an image and a workspace. If `workspace` is `None`, only a helper
    /// that serves all workspaces is returned.
    #[must_use]
    pub fn helper_for(
        &self,
        image: &RegistryImage,
        workspace: Option<&str>,
    ) -> Option<&CredentialHelper> {
        helpers::select_helper(&self.helpers, image, workspace)
    }

    /// Whether some workspace has a credential helper for an image.
    #[must_use]
    pub fn has_helper(&self, image: &RegistryImage) -> bool {
        self.helpers.iter().any(|helper| helper.covers(image))
    }

    /// The paths of the additional devices that a container gets, among those that the node has
    /// now.
    #[must_use]
    pub fn matching_devices(&self, job_has_gpus: bool) -> Vec<String> {
        devices::matching_devices(&self.device_patterns, Path::new("/dev"), job_has_gpus)
    }

    /// Reads the additional CA certificates for a registry, as PEM texts. Does blocking I/O.
    pub(crate) fn read_ca_certificates(&self, host: &str) -> Result<Vec<String>, String> {
        let listings = CA_CERTIFICATE_DIRECTORIES
            .iter()
            .flat_map(|directory| Path::new(directory).join(host).read_dir());
        let files = listings.flatten().flatten().map(|entry| entry.path());
        let files =
            files.filter(|path| path.extension().is_some_and(|extension| extension == "crt"));
        let read = |path: PathBuf| {
            std::fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))
        };
        self.ca_file.clone().into_iter().chain(files).map(read).collect()
    }
}

/// The host of a registry.
struct Host(String);

impl std::str::FromStr for Host {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Host, &'static str> {
        registry_host(text.trim()).map(Host).map_err(|error| error.message)
    }
}
