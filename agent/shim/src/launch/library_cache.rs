//! Points Hugging Face, TorchInductor and Triton to the user's entry in the node's cache, where
//! their default directories would be deleted with the attempt.
//!
//! Inductor's default is in the job's private `/tmp`. The other two default to the home directory,
//! which is kept unless the job has an image, or the account has no writable home. In an image,
//! `yard image-root` links Hugging Face's default path to the entry. A variable would take
//! precedence over those that a script sets, and would hide files that the job puts there.

use super::Sandbox;
use super::environment::Variables;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use yard_agent_base::account::Account;
use yard_agent_base::cache::{compute_key, libraries};
use yard_agent_base::paths::Paths;
use yard_agent_images::root::{HUB_CACHE_DIRECTORY, LIBRARY_CACHE_MOUNT_POINT};

/// The subdirectory for `HF_HOME`.
const HUGGING_FACE_HOME: &str = "huggingface";
/// The variables with which a job or its image moves these caches elsewhere.
pub(crate) const CACHE_VARIABLES: [&str; 5] =
    ["TRITON_CACHE_DIR", "TRITON_HOME", "TORCHINDUCTOR_CACHE_DIR", "HF_HOME", "XDG_CACHE_HOME"];

/// The user's entry, as one assignment uses it.
#[derive(Debug)]
pub(crate) struct LibraryCache {
    pub(crate) entry: PathBuf,
    /// The subdirectory for compiled kernels. Each image has its own, since the kernels are linked
    /// against its libraries.
    kernels: String,
    /// Whether files in the home directory outlive the attempt.
    has_lasting_home: bool,
}

impl Sandbox {
    /// Opens the entry. `image_digest` identifies the job's image, if it has one.
    pub(crate) fn open_library_cache(&mut self, image_digest: Option<&[u8]>) -> io::Result<()> {
        // Job steps pass their variables on to other nodes and images, which lack these paths.
        if self.launch.has_steps() {
            return Ok(());
        }
        let kernels = format!("kernels-{}", compute_key(image_digest));
        let has_lasting_home = image_digest.is_none() && has_writable_home(&self.account);
        let models = if image_digest.is_some() { HUB_CACHE_DIRECTORY } else { HUGGING_FACE_HOME };
        let subdirectories = [&*kernels, models];
        let entry = libraries::open_entry(
            &Paths::new(&self.shim_input.settings.data_directory),
            &self.shim_dir,
            (&self.shim_input.assignment.owner, &self.account),
            &subdirectories[..if has_lasting_home { 1 } else { 2 }],
        )?;
        self.library_cache = Some(LibraryCache { entry, kernels, has_lasting_home });
        Ok(())
    }

    /// Sets the variables for the caches, except those that the job or its image has configured.
    pub(super) fn add_library_cache_variables(&self, env: &mut Variables) {
        let Some(cache) = &self.library_cache else { return };
        let home = PathBuf::from(env.get("HOME").cloned().unwrap_or_default());
        let has_own_home = self.launch.env.iter().any(|variable| *variable.name == *"HOME");
        let keeps_home = cache.has_lasting_home || has_own_home;
        let mount_point = Path::new(LIBRARY_CACHE_MOUNT_POINT);
        match (&self.container, &self.launch.image) {
            (Some(container), Some(image)) if container.has_directory(mount_point) => {
                let has_triton_cache = keeps_home
                    || image.mounts_home
                    || container.has_directory(&home.join(".triton"));
                add_kernel_variables(&mount_point.join(&cache.kernels), has_triton_cache, env);
            }
            (None, None) => {
                add_kernel_variables(&cache.entry.join(&cache.kernels), keeps_home, env);
                if !keeps_home {
                    let path = cache.entry.join(HUGGING_FACE_HOME);
                    set_unless_configured(env, &["HF_HOME", "XDG_CACHE_HOME"], &path);
                }
            }
            // The image is not mounted yet, or has no cache.
            (Some(_) | None, _) => {}
        }
    }
}

fn add_kernel_variables(directory: &Path, has_triton_cache: bool, env: &mut Variables) {
    // Inductor keeps its Triton kernels in its own directory, unless Triton's variable is set.
    let names = ["TRITON_CACHE_DIR", "TRITON_HOME", "TORCHINDUCTOR_CACHE_DIR"];
    if !has_triton_cache {
        set_unless_configured(env, &names, &directory.join("triton"));
    }
    set_unless_configured(env, &["TORCHINDUCTOR_CACHE_DIR"], &directory.join("inductor"));
}

/// Sets the first of `names`, unless any of them is set.
fn set_unless_configured(env: &mut Variables, names: &[&str], path: &Path) {
    if !names.iter().any(|name| env.contains_key(*name)) {
        env.insert(names[0].into(), path.to_string_lossy().into());
    }
}

/// Root may be denied access to a home directory on NFS, which then counts as writable.
fn has_writable_home(account: &Account) -> bool {
    const GROUP_OR_OTHERS_WRITE: u32 = 0o022;
    match Path::new(&account.home).metadata() {
        Ok(metadata) => {
            metadata.is_dir()
                && (metadata.uid() == account.uid || metadata.mode() & GROUP_OR_OTHERS_WRITE != 0)
        }
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_of_the_user_or_a_cache_in_the_home_takes_precedence() {
        let (inductor, triton) = ("TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR");
        for (own_name, has_triton_cache, expected) in [
            ("PATH", false, [Some("/c/inductor"), Some("/c/triton")]),
            ("PATH", true, [Some("/c/inductor"), None]),
            ("TRITON_HOME", false, [Some("/c/inductor"), None]),
            (inductor, false, [Some("own"), None]),
        ] {
            let mut env = Variables::from([(own_name.into(), "own".into())]);
            add_kernel_variables(Path::new("/c"), has_triton_cache, &mut env);
            assert_eq!([inductor, triton].map(|name| env.get(name).map(String::as_str)), expected);
        }
    }

    #[test]
    fn a_missing_or_foreign_home_is_not_writable() {
        let home = tempfile::tempdir().unwrap();
        let uid = home.path().metadata().unwrap().uid();
        std::fs::set_permissions(&home, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
        let is_writable = |path: &Path, uid| {
            has_writable_home(&Account {
                home: path.display().to_string(),
                uid,
                ..Account::nobody()
            })
        };
        assert!(is_writable(home.path(), uid));
        assert!(!is_writable(home.path(), uid + 1) && !is_writable(&home.path().join("no"), uid));
    }
}
