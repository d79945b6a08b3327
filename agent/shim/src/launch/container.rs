//! What is other for processes that run in an image.

use super::Process;
use super::environment::Variables;
use super::sandbox::Sandbox;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use yard_agent_images::Config;
use yard_agent_images::root::Root;

/// `PATH` of an image that has none, as Docker has it.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The image of an assignment, once it is mounted.
#[derive(Debug)]
pub(crate) struct Container {
    pub(crate) root: Root,
    pub(crate) config: Config,
}

impl Container {
    /// Where the shim finds what the image has at a path without links. It looks there as the job's
    /// user alone.
    pub(super) fn place(&self, path: &Path) -> PathBuf {
        let root = format!("/proc/self/fd/{}/", self.root.directory.as_raw_fd());
        Path::new(&root).join(path.strip_prefix("/").unwrap_or(path))
    }
}

impl Sandbox {
    /// Puts what the image says over what an account has by itself.
    pub(super) fn set_image(&self, all: &mut Variables) {
        let (Some(Container { root, config }), Some(image)) = (&self.container, &self.launch.image)
        else {
            return;
        };
        let mut set = |name: &str, value: &str| drop(all.insert(name.into(), value.into()));
        let (name, home) =
            if image.root { ("root", "/root") } else { (&*self.account.name, &*self.account.home) };
        set("PATH", PATH);
        set("SHELL", &root.made.shell);
        config.env.iter().chain(&root.made.env).for_each(|(name, value)| set(name, value));
        set("USER", name);
        set("LOGNAME", name);
        // That of the image is its USER's, where nobody else writes.
        set("HOME", if image.home { &self.account.home } else { home });
    }

    /// Adds the libraries that the image has for an older driver: first, unless the job sets the
    /// path itself.
    pub(super) fn set_libraries(&self, all: &mut Variables) {
        let first = self.container.as_ref().and_then(|it| it.root.made.libraries.as_ref());
        let Some(first) = first else { return };
        let others = all.get("LD_LIBRARY_PATH").filter(|others| !others.is_empty());
        let is_own = self.launch.env.iter().any(|own| &*own.name == "LD_LIBRARY_PATH");
        let path = match others {
            Some(others) if is_own => format!("{others}:{first}"),
            Some(others) => format!("{first}:{others}"),
            None => first.clone(),
        };
        all.insert("LD_LIBRARY_PATH".into(), path);
    }

    /// What to add to the reason for which a process has not started.
    pub(crate) fn start_fix(&self, process: &Process, errno: i32) -> &'static str {
        let is_bash = process.words.first().is_some_and(|it| it.as_bytes().ends_with(b"bash"));
        match self.container.is_some() && errno == nix::libc::ENOENT {
            true if is_bash => {
                "; the image has no bash: set shell: [/bin/sh, -c], or write the command as \
                 a list"
            }
            true => " in the image",
            false => "",
        }
    }

    /// The words of a rank with these variables.
    pub(super) fn rank_words(&self, variables: &Variables) -> Vec<String> {
        let is_asked = self.launch.image.as_ref().is_some_and(|image| image.entrypoint);
        let front = self.container.iter().filter(|_| is_asked).flat_map(|it| &it.config.entrypoint);
        let words = front
            .cloned()
            .chain(self.tracker_wrapper())
            .chain(self.worker_wrapper())
            .chain(self.words(self.program(), variables));
        words.chain(self.resume_arguments().into_iter().flatten()).collect()
    }
}
