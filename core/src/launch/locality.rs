//! The locality keys of a job ([`crate::locality`]): what makes two jobs find the same on a node.

use super::data::{MountSpec, Sources, mounts};
use super::served::parts;
use crate::locality::{LocalityKey, LocalityKeys};
use yard_common::spec::JobSpec;

/// Names what nodes keep of a job; none: nothing that has to be copied or installed. `account`: who
/// finds it again. `packages`: the hash of the file that lists its packages, where that is known.
pub(crate) fn locality_keys(
    spec: &JobSpec,
    sources: &Sources<'_>,
    account: &str,
    packages: Option<&[u8; 32]>,
) -> Option<Box<LocalityKeys>> {
    let mounts = mounts(spec, sources).unwrap_or_default();
    let copied = spec.inputs.iter().filter(|(_, input)| input.cache);
    let inputs: Vec<LocalityKey> =
        copied.map(|(_, input)| of_input(input.path.as_str(), &mounts, account)).collect();
    let file = spec.python.as_ref().map(|python| &python.file).zip(packages);
    let packages = file.map(|(file, hash)| {
        // The kind of a file shows in its name.
        LocalityKey::of(&("packages", account, file.as_str(), &hash[..]))
    });
    let reference = spec.container().and_then(|image| image.reference.as_str().parse().ok());
    let image = reference.map(|reference| LocalityKey::of_image(&reference, account));
    let keys = LocalityKeys { inputs, packages, image };
    (keys != LocalityKeys::default()).then(|| keys.into())
}

/// The copy of an input: by where it lies on its volume, wherever the job finds that.
fn of_input(path: &str, mounts: &[MountSpec], account: &str) -> LocalityKey {
    let below = |target: &str| {
        let is_alike = target.starts_with('/') == path.starts_with('/');
        let mut rest = parts(path);
        (is_alike && parts(target).all(|part| rest.next() == Some(part))).then_some(rest)
    };
    let found = mounts.iter().find_map(|mount| Some((mount, below(&mount.target)?)));
    let Some((mount, rest)) = found else {
        return LocalityKey::of(&("input", account, path));
    };
    let sub = parts(mount.sub.as_deref().unwrap_or_default());
    let place: Vec<&str> = sub.chain(rest).collect();
    let account = if mount.public { "" } else { account };
    LocalityKey::of(&("input", account, &mount.kind, &mount.source, &mount.options, place))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(yaml: &str, account: &str, public: bool) -> LocalityKeys {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let volume = |name: &str| {
            let mount = JobSpec::from_yaml("command: a\nmounts: [{nfs: 'nas:/x', path: /x}]");
            let found = mounts(&mount.unwrap(), &Sources::NONE).unwrap().remove(0);
            Some(MountSpec { source: format!("nas:/{name}").into(), public, ..found })
        };
        let sources = Sources { volume: &volume, ..Sources::NONE };
        let found = locality_keys(&spec, &sources, account, Some(&[7; 32]));
        found.map_or_else(LocalityKeys::default, |keys| *keys)
    }

    fn input(mount: &str, path: &str) -> String {
        format!("command: a\nmounts: [{mount}]\ninputs: {{sets: {{path: {path}, cache: true}}}}")
    }

    #[test]
    fn the_same_data_has_one_name_wherever_a_job_finds_it() {
        let first = keys(&input("{name: sets, path: /data}", "/data/images/train"), "ann", false);
        assert_eq!((first.inputs.len(), first.packages), (1, None));
        for (mount, path) in [
            ("{name: sets, path: /mnt/x}", "/mnt/x//images/train/"),
            ("{name: sets, path: sets, sub: images}", "sets/train"),
            ("{name: sets, path: /data}, {name: other, path: /mnt/x}", "/data/images/train"),
        ] {
            assert_eq!(keys(&input(mount, path), "ann", false), first, "{mount}");
        }
        for (mount, path) in [
            ("{name: sets, path: /data}", "/data/images/test"),
            ("{name: other, path: /data}", "/data/images/train"),
            ("{name: sets, path: /mnt/x}", "/data/images/train"),
        ] {
            assert_ne!(keys(&input(mount, path), "ann", false), first, "{mount}");
        }
    }

    #[test]
    fn what_is_private_has_a_name_for_each_account() {
        let job = input("{name: sets, path: /data}", "/data/images");
        assert_ne!(keys(&job, "ann", false), keys(&job, "bob", false));
        assert_eq!(keys(&job, "ann", true), keys(&job, "bob", true));
        let python = "command: a\ncode: .\npython: requirements.txt\ninputs: {a: /x}";
        let of = |account| keys(python, account, true);
        assert!(of("ann").packages.is_some() && of("ann").inputs.is_empty());
        assert_ne!(of("ann"), of("bob"));
        assert_eq!(keys("command: a", "ann", false), LocalityKeys::default());
    }
}
