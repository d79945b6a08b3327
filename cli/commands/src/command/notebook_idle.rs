//! The idle limit of `yard notebook`, which keeps a forgotten notebook from holding a paid VM.
//!
//! The job enforces the limit itself, with `notebook_idle.py`, so no client has to stay connected.

use crate::args::IdleLimit;
use yard_common::spec::time::DurationMs;
use yard_proto::v1;

/// The idle limit in managed pools, unless `--idle-limit` sets another.
const IDLE_LIMIT_MS_DEFAULT: u64 = 3_600_000;

/// A shell script that installs `notebook_idle.py` as Jupyter's configuration file, if the limit
/// applies on this node. Its arguments come from [`IdlePolicy::script_arguments`].
pub(super) const INSTALL_SCRIPT: &str = r#"if [ "$2" = all ] || [ -n "$YARD_MANAGED_NODE" ]; then
  config="$YARD_JOB_TEMP/jupyter-config"
  mkdir -p "$config" && printf %s "$3" >"$config/jupyter_server_config.py" || exit
  export NOTEBOOK_IDLE_LIMIT_S="$1"
  export JUPYTER_CONFIG_PATH="$config${JUPYTER_CONFIG_PATH:+:$JUPYTER_CONFIG_PATH}"
fi
"#;

/// A notebook's idle limit, and where it applies.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct IdlePolicy {
    limit: DurationMs,
    /// Whether the limit applies only on the nodes of managed pools. True for the default limit if
    /// the job could also run on a node of an unmanaged pool.
    is_only_on_managed_nodes: bool,
}

impl IdlePolicy {
    /// Chooses the policy from `--idle-limit` and the pools in which the job may run. Returns
    /// `None` if the notebook has no idle limit.
    pub(super) fn choose(flag: Option<IdleLimit>, pools: &[v1::Pool]) -> Option<IdlePolicy> {
        match flag {
            Some(IdleLimit(None)) => None,
            Some(IdleLimit(Some(limit))) => {
                Some(IdlePolicy { limit, is_only_on_managed_nodes: false })
            }
            None if pools.iter().all(|pool| pool.managed.is_none()) => None,
            None => Some(IdlePolicy {
                limit: DurationMs::new(IDLE_LIMIT_MS_DEFAULT)?,
                is_only_on_managed_nodes: pools
                    .iter()
                    .any(|pool| pool.managed.is_none() && pool.nodes > 0),
            }),
        }
    }

    /// Returns the arguments of [`INSTALL_SCRIPT`]: `$0`, the limit in seconds, the nodes on which
    /// it applies, and the configuration file's content.
    pub(super) fn script_arguments(&self) -> [String; 4] {
        let seconds = (self.limit.ms() / 1_000).to_string();
        let node_scope = if self.is_only_on_managed_nodes { "managed" } else { "all" };
        ["notebook", &seconds, node_scope, include_str!("notebook_idle.py")].map(String::from)
    }

    /// Returns the message that explains the limit to the user.
    pub(super) fn describe(&self) -> String {
        let scope_prefix = if self.is_only_on_managed_nodes { "in a managed pool, " } else { "" };
        format!(
            "idle limit: {scope_prefix}the notebook stops after {} without running code or an open \
             browser tab; change that with --idle-limit DURATION, or --idle-limit none",
            self.limit
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns two of the script's arguments, joined by a space: the limit in seconds, and the
    /// nodes on which it applies. `pool_is_managed` has one entry for each pool in which the job
    /// may run.
    fn limit_and_scope(flag: Option<&str>, pool_is_managed: &[bool]) -> Option<String> {
        let flag = flag.map(|text| text.parse().unwrap());
        let pool = |is_managed: &bool| v1::Pool {
            managed: is_managed.then(Default::default),
            nodes: 1,
            ..v1::Pool::default()
        };
        let pools: Vec<v1::Pool> = pool_is_managed.iter().map(pool).collect();
        let [_, seconds, node_scope, _] = IdlePolicy::choose(flag, &pools)?.script_arguments();
        Some(format!("{seconds} {node_scope}"))
    }

    const MANAGED: bool = true;
    const UNMANAGED: bool = false;

    #[test]
    fn the_default_applies_only_in_managed_pools_and_the_flag_everywhere() {
        assert_eq!(limit_and_scope(None, &[UNMANAGED]), None);
        assert_eq!(limit_and_scope(None, &[MANAGED]).unwrap(), "3600 all");
        assert_eq!(limit_and_scope(None, &[UNMANAGED, MANAGED]).unwrap(), "3600 managed");
        assert_eq!(limit_and_scope(Some("90m"), &[UNMANAGED]).unwrap(), "5400 all");
        for no_limit_value in ["none", "Off", "0", "0s"] {
            assert_eq!(limit_and_scope(Some(no_limit_value), &[MANAGED]), None, "{no_limit_value}");
        }
        assert!("4s".parse::<IdleLimit>().unwrap_err().contains("minimum is 5s"));
    }
}
