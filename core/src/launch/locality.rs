//! Computes the locality keys of a job ([`crate::locality`]). Jobs with equal keys share a cache
//! entry.

use super::data::{DataSources, MountSpec, compile_mounts};
use super::remote_and_pool_volumes::normal_components;
use crate::locality::{LocalityKey, LocalityKeys};
use yard_common::spec::JobSpec;

/// The keys of a job's cache entries; `None` if it has no cached inputs, packages or image.
/// `account` is the Unix account that owns the private entries. `packages_sha256` is the hash of
/// the file that lists the job's packages, if known.
pub(crate) fn locality_keys(
    spec: &JobSpec,
    sources: &DataSources<'_>,
    account: &str,
    packages_sha256: Option<&[u8; 32]>,
) -> Option<Box<LocalityKeys>> {
    let mounts = compile_mounts(spec, sources).unwrap_or_default();
    let cached_inputs = spec.inputs.iter().filter(|(_, input)| input.cache);
    let inputs: Vec<LocalityKey> =
        cached_inputs.map(|(_, input)| input_key(input.path_text(), &mounts, account)).collect();
    let package_file = spec.python.as_ref().map(|python| &python.file).zip(packages_sha256);
    let packages = package_file.map(|(file, hash)| {
        // The file name is included because it determines the format.
        LocalityKey::from_parts(&("packages", account, file.as_str(), &hash[..]))
    });
    let reference = spec.container_image().and_then(|image| image.reference.as_str().parse().ok());
    let image = reference.map(|reference| LocalityKey::of_image(&reference, account));
    let keys = LocalityKeys { inputs, packages, image };
    (keys != LocalityKeys::default()).then(|| keys.into())
}

/// The key of a cached input. It depends on the path within the volume, not on the mount point.
fn input_key(path: &str, mounts: &[MountSpec], account: &str) -> LocalityKey {
    // The rest of `path` below a mount point; `None` if `path` is not below it.
    let path_below = |mount_point: &str| {
        let has_same_root = mount_point.starts_with('/') == path.starts_with('/');
        let mut path_components = normal_components(path);
        (has_same_root
            && normal_components(mount_point)
                .all(|component| path_components.next() == Some(component)))
        .then_some(path_components)
    };
    let containing_mount =
        mounts.iter().find_map(|mount| Some((mount, path_below(&mount.target)?)));
    let Some((mount, path_in_mount)) = containing_mount else {
        return LocalityKey::from_parts(&("input", account, path));
    };
    let subdirectory = normal_components(mount.subdirectory.as_deref().unwrap_or_default());
    let volume_path: Vec<&str> = subdirectory.chain(path_in_mount).collect();
    // All accounts share the cache entries of a public volume, so its keys name no account.
    let account = if mount.is_public { "" } else { account };
    LocalityKey::from_parts(&(
        "input",
        account,
        &mount.kind,
        &mount.source,
        &mount.options,
        volume_path,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the cache entries of a volume are shared between accounts.
    #[derive(Clone, Copy, PartialEq)]
    enum VolumeVisibility {
        Public,
        Private,
    }

    /// The keys of a job file. Every volume name resolves to an NFS volume with this visibility.
    fn keys_for(yaml: &str, account: &str, visibility: VolumeVisibility) -> LocalityKeys {
        let spec = JobSpec::from_yaml(yaml).unwrap_or_else(|problems| panic!("{problems}"));
        let is_public = visibility == VolumeVisibility::Public;
        let find_volume = |name: &str| {
            let nfs_job = JobSpec::from_yaml("command: a\nmounts: [{nfs: 'nas:/x', path: /x}]");
            let template = compile_mounts(&nfs_job.unwrap(), &DataSources::NONE).unwrap().remove(0);
            Some(MountSpec { source: format!("nas:/{name}").into(), is_public, ..template })
        };
        let sources = DataSources { find_volume: &find_volume, ..DataSources::NONE };
        let packages_sha256 = [7; 32];
        let computed_keys = locality_keys(&spec, &sources, account, Some(&packages_sha256));
        computed_keys.map_or_else(LocalityKeys::default, |keys| *keys)
    }

    fn job_with_cached_input(mount: &str, path: &str) -> String {
        format!("command: a\nmounts: [{mount}]\ninputs: {{sets: {{path: {path}, cache: true}}}}")
    }

    #[test]
    fn the_same_data_has_one_key_whatever_its_mount_point() {
        let original_keys = keys_for(
            &job_with_cached_input("{name: sets, path: /data}", "/data/images/train"),
            "ann",
            VolumeVisibility::Private,
        );
        assert_eq!((original_keys.inputs.len(), original_keys.packages), (1, None));
        for (mount, path) in [
            ("{name: sets, path: /mnt/x}", "/mnt/x//images/train/"),
            ("{name: sets, path: sets, sub: images}", "sets/train"),
            ("{name: sets, path: /data}, {name: other, path: /mnt/x}", "/data/images/train"),
        ] {
            assert_eq!(
                keys_for(&job_with_cached_input(mount, path), "ann", VolumeVisibility::Private),
                original_keys,
                "{mount}"
            );
        }
        for (mount, path) in [
            ("{name: sets, path: /data}", "/data/images/test"),
            ("{name: other, path: /data}", "/data/images/train"),
            ("{name: sets, path: /mnt/x}", "/data/images/train"),
        ] {
            assert_ne!(
                keys_for(&job_with_cached_input(mount, path), "ann", VolumeVisibility::Private),
                original_keys,
                "{mount}"
            );
        }
    }

    #[test]
    fn private_data_has_a_key_per_account() {
        let job = job_with_cached_input("{name: sets, path: /data}", "/data/images");
        assert_ne!(
            keys_for(&job, "ann", VolumeVisibility::Private),
            keys_for(&job, "bob", VolumeVisibility::Private)
        );
        assert_eq!(
            keys_for(&job, "ann", VolumeVisibility::Public),
            keys_for(&job, "bob", VolumeVisibility::Public)
        );
        let python_job = "command: a\ncode: .\npython: requirements.txt\ninputs: {a: /x}";
        let keys_of = |account| keys_for(python_job, account, VolumeVisibility::Public);
        assert!(keys_of("ann").packages.is_some() && keys_of("ann").inputs.is_empty());
        assert_ne!(keys_of("ann"), keys_of("bob"));
        assert_eq!(
            keys_for("command: a", "ann", VolumeVisibility::Private),
            LocalityKeys::default()
        );
    }
}
