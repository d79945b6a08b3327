//! XIDs: the error numbers of NVIDIA's GPU driver, and the consequences of each.
//!
//! The table follows NVIDIA's XID catalog and its "immediate action" for each XID
//! (docs.nvidia.com/deploy/xid-errors). The agent's configuration may override the action of
//! individual XIDs.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use thiserror::Error;
use yard_common::condition::ConditionKind;
use yard_common::limits::XID_RULES_MAX;

/// The agent's response to an XID, from the least to the most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum XidAction {
    /// The XID is logged. No attempt is killed, and the GPU stays in service.
    Note,
    /// Nothing is killed or reset, and the GPU stays in service. An attempt restarts only if the
    /// XID makes it fail. If the XID recurs on the same GPU within a day, the GPU is taken out of
    /// service.
    Restart,
    /// Running work continues. The GPU is out of service until it has been reset and passes a
    /// health check.
    Drain,
    /// The attempts on the GPU are killed. The GPU is out of service until it has been reset and
    /// passes a health check.
    Reset,
    /// The attempts on the GPU are killed. The GPU is out of service until the node reboots.
    Reboot,
}

/// Which party an XID is attributed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum XidBlame {
    /// The job's code.
    User,
    /// The node's hardware or driver.
    Node,
    /// The XID does not identify a cause.
    Undetermined,
}

/// How one XID is interpreted and handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct XidRule {
    /// The agent's response.
    pub action: XidAction,
    /// Which party the XID is attributed to.
    pub blame: XidBlame,
    /// A description for users.
    pub description: &'static str,
}

/// The consequences of one XID on one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct XidVerdict {
    /// Whether the XID is fatal to the attempts on the GPU, which must then be killed.
    pub is_fatal: bool,
    /// Whether a failure of an attempt on the GPU is attributed to the GPU.
    pub blames_gpu: bool,
    /// The condition to raise for the GPU.
    pub condition: Option<ConditionKind>,
    /// Whether only a reboot clears the condition.
    pub persists_until_reboot: bool,
}

/// The XID for GPU memory that was repaired (remapped). The repair takes effect at the next reset.
const XID_MEMORY_REPAIRED: u32 = 63;
/// The XID of a memory error that affects only one process.
const XID_CONTAINED_MEMORY_ERROR: u32 = 94;

/// A row of the table: inclusive ranges of XIDs, with their action, blame and description.
type TableRow = (&'static [(u32, u32)], XidAction, XidBlame, &'static str);

/// The default rules. The first row that includes an XID applies.
///
/// If NVIDIA's catalog recommends a reset, but the driver isolates running work from the error, the
/// action is `Drain`, so that this work may finish. For some XIDs, the catalog names only a
/// diagnostic procedure. Such an XID gets the action for the mildest outcome of that procedure. The
/// driver's [`RecoveryAction`](super::RecoveryAction) may then call for a more severe action.
const DEFAULT_RULES: &[TableRow] = {
    use XidAction::{Drain, Note, Reboot, Reset, Restart};
    use XidBlame::{Node, Undetermined, User};
    &[
        (
            &[(11, 11), (13, 13), (25, 25), (31, 32), (69, 69), (80, 80)],
            Note,
            User,
            "application error, such as an illegal memory access",
        ),
        (&[(43, 43)], Note, User, "the GPU stopped the work of a process"),
        (&[(45, 45)], Note, Undetermined, "cleanup after a terminated process"),
        (&[(94, 94)], Restart, Node, "contained memory error, affecting one process"),
        (&[(48, 48)], Reset, Node, "double-bit ECC error"),
        (
            &[(95, 95), (140, 140)],
            Reset,
            Node,
            "uncontained memory error, affecting several processes",
        ),
        (
            &[(171, 172)],
            Note,
            Undetermined,
            "location of a memory error; another XID reports its effect",
        ),
        (&[(63, 63)], Note, Undetermined, "memory was repaired; the repair needs a reset"),
        (&[(64, 64)], Drain, Node, "memory could not be repaired"),
        (&[(156, 156)], Drain, Node, "a part of the GPU was retired; that needs a reset"),
        (&[(157, 157)], Note, Undetermined, "a part of the GPU could not be retired"),
        (&[(92, 92)], Note, Undetermined, "high rate of corrected single-bit ECC errors"),
        (&[(162, 165)], Note, Undetermined, "power smoothing event"),
        (
            &[
                (14, 14),
                (37, 38),
                (44, 44),
                (66, 67),
                (93, 93),
                (106, 108),
                (121, 121),
                (137, 137),
                (141, 141),
                (152, 153),
                (160, 161),
            ],
            Note,
            Undetermined,
            "informational event",
        ),
        (&[(46, 46), (62, 62), (109, 109), (158, 158)], Reset, Node, "the GPU hangs"),
        (&[(110, 110)], Reset, Node, "GPU security fault"),
        (&[(143, 143)], Reset, Node, "the GPU failed to initialize"),
        (&[(119, 120)], Reset, Node, "the GPU's internal processor does not respond"),
        (&[(79, 79)], Reboot, Node, "the GPU has fallen off the bus"),
        (&[(151, 151)], Reboot, Node, "the GPU's keys must be regenerated"),
        (&[(54, 54)], Drain, Node, "the power cable of the GPU is not connected"),
        (&[(136, 136)], Reset, Node, "GPU interconnect link training failed"),
        (&[(155, 155)], Drain, Node, "a GPU interconnect link was taken down by software"),
        (&[(74, 74), (144, 146), (149, 149)], Restart, Node, "GPU interconnect error"),
        (&[(147, 148)], Note, Undetermined, "corrected GPU interconnect error"),
        (&[(150, 150)], Drain, Node, "GPU interconnect management error"),
        (&[(166, 166), (170, 170)], Drain, Node, "GPU interconnect encryption error"),
        (&[(78, 78)], Note, Undetermined, "a virtual GPU did not start: update the software"),
        (&[(159, 159)], Drain, Node, "error on the link between GPU and CPU"),
        (
            &[(154, 154)],
            Note,
            Undetermined,
            "the driver recommends a different recovery action; see its log",
        ),
        (&[(59, 59), (61, 61)], Drain, Node, "the GPU's power controller stopped"),
        (&[(122, 125)], Drain, Node, "error in the GPU's configuration memory"),
        (&[(167, 167)], Drain, Node, "the GPU's PCI link does not respond"),
        (&[(168, 168)], Drain, Node, "the GPU has less memory than it was built with"),
        (&[(169, 169)], Drain, Node, "the GPU's security processor stopped"),
        (
            &[
                (8, 8),
                (39, 42),
                (47, 47),
                (60, 60),
                (65, 65),
                (68, 68),
                (70, 73),
                (75, 77),
                (82, 86),
                (88, 89),
                (96, 105),
                (126, 135),
                (139, 139),
                (142, 142),
            ],
            Restart,
            Node,
            "GPU channel or engine error",
        ),
    ]
};

/// The rule for XIDs that are not in the table: the GPU is drained and checked, and no attempt is
/// killed.
const UNKNOWN_XID_RULE: XidRule =
    XidRule { action: XidAction::Drain, blame: XidBlame::Undetermined, description: "unknown XID" };

/// The actions that the agent's configuration sets for individual XIDs, instead of the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct XidOverrides(BTreeMap<u32, XidAction>);

/// Why configured overrides are invalid.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum XidOverridesError {
    /// There are this many overrides, which exceeds the limit.
    #[error("{0} XID rules, and the limit is {XID_RULES_MAX}")]
    TooMany(usize),
    /// This XID has two overrides.
    #[error("XID {0} has two rules")]
    Duplicate(u32),
}

impl XidOverrides {
    pub(crate) fn has_override(&self, xid: u32) -> bool {
        self.0.contains_key(&xid)
    }

    /// Validates the overrides from a configuration.
    ///
    /// # Errors
    /// If there are too many, or two for the same XID.
    pub fn new(
        entries: impl IntoIterator<Item = (u32, XidAction)>,
    ) -> Result<XidOverrides, XidOverridesError> {
        let mut actions = BTreeMap::new();
        for (xid, action) in entries {
            if actions.insert(xid, action).is_some() {
                return Err(XidOverridesError::Duplicate(xid));
            }
        }
        if actions.len() > XID_RULES_MAX {
            return Err(XidOverridesError::TooMany(actions.len()));
        }
        Ok(XidOverrides(actions))
    }
}

/// Whether one of the inclusive `ranges` contains `xid`.
fn ranges_contain(ranges: &[(u32, u32)], xid: u32) -> bool {
    ranges.iter().any(|(first, last)| (*first..=*last).contains(&xid))
}

/// The rule for an XID: the default, with any configured override applied.
#[must_use]
pub fn xid_rule(xid: u32, overrides: &XidOverrides) -> XidRule {
    let row = DEFAULT_RULES.iter().find(|(ranges, ..)| ranges_contain(ranges, xid));
    let rule = row.map_or(UNKNOWN_XID_RULE, |(_, action, blame, description)| XidRule {
        action: *action,
        blame: *blame,
        description,
    });
    match overrides.0.get(&xid) {
        None => rule,
        // If an operator configures an action above `Note` for an application error, that error is
        // attributed to the node.
        Some(action) if *action > XidAction::Note && rule.blame == XidBlame::User => {
            XidRule { action: *action, blame: XidBlame::Node, ..rule }
        }
        Some(action) => XidRule { action: *action, ..rule },
    }
}

/// The consequences of an XID on a GPU. `earlier_count` is how often the same XID occurred on that
/// GPU within the last day.
pub fn evaluate_xid(xid: u32, earlier_count: usize, overrides: &XidOverrides) -> XidVerdict {
    let rule = xid_rule(xid, overrides);
    let (is_fatal, condition) = match rule.action {
        // After a memory repair or a first contained memory error, the GPU is not faulty, but
        // eventually needs a reset.
        XidAction::Note if xid == XID_MEMORY_REPAIRED => (false, Some(ConditionKind::GpuResetDue)),
        XidAction::Note => (false, None),
        XidAction::Restart if earlier_count > 0 => (false, Some(ConditionKind::GpuFault)),
        XidAction::Restart if xid == XID_CONTAINED_MEMORY_ERROR => {
            (false, Some(ConditionKind::GpuResetDue))
        }
        XidAction::Restart => (false, None),
        XidAction::Drain => (false, Some(ConditionKind::GpuFault)),
        XidAction::Reset | XidAction::Reboot => (true, Some(ConditionKind::GpuFault)),
    };
    let blames_gpu = is_fatal || rule.blame == XidBlame::Node;
    XidVerdict {
        is_fatal,
        blames_gpu,
        condition,
        persists_until_reboot: rule.action == XidAction::Reboot,
    }
}

impl FromStr for XidAction {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<XidAction, &'static str> {
        match text {
            "note" => Ok(XidAction::Note),
            "restart" => Ok(XidAction::Restart),
            "drain" => Ok(XidAction::Drain),
            "reset" => Ok(XidAction::Reset),
            "reboot" => Ok(XidAction::Reboot),
            _ => Err("valid actions are note, restart, drain, reset and reboot"),
        }
    }
}

impl fmt::Display for XidAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            XidAction::Note => "note",
            XidAction::Restart => "restart",
            XidAction::Drain => "drain",
            XidAction::Reset => "reset",
            XidAction::Reboot => "reboot",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `earlier_count` of an XID that occurs for the first time.
    const NO_EARLIER_XIDS: usize = 0;

    fn default_action_and_blame(xid: u32) -> (XidAction, XidBlame) {
        let rule = xid_rule(xid, &XidOverrides::default());
        (rule.action, rule.blame)
    }

    #[test]
    fn application_errors_are_not_blamed_on_the_gpu() {
        for xid in [11, 13, 25, 31, 32, 43, 69, 80] {
            assert_eq!(default_action_and_blame(xid), (XidAction::Note, XidBlame::User), "{xid}");
            let earlier_count = 5;
            let verdict = evaluate_xid(xid, earlier_count, &XidOverrides::default());
            assert!(
                !verdict.is_fatal && !verdict.blames_gpu && verdict.condition.is_none(),
                "{xid}"
            );
        }
    }

    #[test]
    fn a_gpu_that_fell_off_the_bus_is_fatal_and_needs_a_reboot() {
        let verdict = evaluate_xid(79, NO_EARLIER_XIDS, &XidOverrides::default());
        assert!(verdict.is_fatal && verdict.blames_gpu && verdict.persists_until_reboot);
        assert_eq!(verdict.condition, Some(ConditionKind::GpuFault));
        let verdict = evaluate_xid(119, NO_EARLIER_XIDS, &XidOverrides::default());
        assert!(verdict.is_fatal && !verdict.persists_until_reboot);
    }

    #[test]
    fn a_contained_memory_error_is_a_gpu_fault_only_if_it_repeats() {
        let verdict =
            evaluate_xid(XID_CONTAINED_MEMORY_ERROR, NO_EARLIER_XIDS, &XidOverrides::default());
        assert!(!verdict.is_fatal && verdict.blames_gpu);
        assert_eq!(verdict.condition, Some(ConditionKind::GpuResetDue));
        let earlier_count = 1;
        let repeat_verdict =
            evaluate_xid(XID_CONTAINED_MEMORY_ERROR, earlier_count, &XidOverrides::default());
        assert_eq!(repeat_verdict.condition, Some(ConditionKind::GpuFault));
    }

    #[test]
    fn an_unknown_xid_drains_the_gpu_and_kills_no_attempt() {
        for xid in [1, 7, 200, u32::MAX] {
            let earlier_count = 9;
            let verdict = evaluate_xid(xid, earlier_count, &XidOverrides::default());
            assert!(!verdict.is_fatal && !verdict.blames_gpu, "{xid}");
            assert_eq!(verdict.condition, Some(ConditionKind::GpuFault), "{xid}");
        }
    }

    #[test]
    fn overrides_replace_the_action_of_individual_xids() {
        let overrides =
            XidOverrides::new([(13, XidAction::Restart), (79, XidAction::Note)]).unwrap();
        assert!(evaluate_xid(13, NO_EARLIER_XIDS, &overrides).blames_gpu);
        assert_eq!(evaluate_xid(79, NO_EARLIER_XIDS, &overrides).condition, None);
        assert_eq!(
            evaluate_xid(48, NO_EARLIER_XIDS, &overrides),
            evaluate_xid(48, NO_EARLIER_XIDS, &XidOverrides::default())
        );
        let duplicate_result = XidOverrides::new([(1, XidAction::Note), (1, XidAction::Drain)]);
        assert_eq!(duplicate_result, Err(XidOverridesError::Duplicate(1)));
        let too_many_result =
            XidOverrides::new((0..=XID_RULES_MAX as u32).map(|xid| (xid, XidAction::Note)));
        assert_eq!(too_many_result, Err(XidOverridesError::TooMany(XID_RULES_MAX + 1)));
    }

    /// Compares the rules with the column "immediate action" of NVIDIA's catalog for Ampere and
    /// later; each constant lists the XID ranges with one such action. XIDs that the catalog lists
    /// as unused, or for which it names a procedure, are left out.
    #[test]
    fn the_default_rules_follow_nvidias_catalog() {
        const IGNORE: &[(u32, u32)] = &[
            (14, 14),
            (37, 38),
            (43, 44),
            (63, 63),
            (66, 67),
            (92, 93),
            (106, 108),
            (121, 121),
            (137, 137),
            (141, 141),
            (152, 153),
            (157, 157),
            (160, 161),
        ];
        const RESTART_APP: &[(u32, u32)] = &[
            (8, 8),
            (11, 11),
            (13, 13),
            (25, 25),
            (31, 32),
            (39, 41),
            (60, 60),
            (68, 72),
            (75, 77),
            (80, 80),
            (82, 86),
            (88, 89),
            (94, 94),
            (96, 105),
            (126, 135),
            (139, 139),
        ];
        const RESET_GPU: &[(u32, u32)] = &[
            (46, 46),
            (62, 62),
            (64, 64),
            (95, 95),
            (109, 110),
            (119, 120),
            (136, 136),
            (140, 140),
            (143, 143),
            (155, 156),
            (158, 158),
        ];
        // The catalog names no action for these XIDs, which only add detail to another XID.
        const NO_ACTION: &[(u32, u32)] = &[(162, 165), (171, 172)];
        const RESTART_MACHINE: &[(u32, u32)] = &[(79, 79), (151, 151)];
        for (ranges, acceptable_actions) in [
            (IGNORE, &[XidAction::Note][..]),
            (NO_ACTION, &[XidAction::Note]),
            (RESET_GPU, &[XidAction::Drain, XidAction::Reset]),
            (RESTART_MACHINE, &[XidAction::Reboot]),
        ] {
            for xid in ranges.iter().flat_map(|(first, last)| *first..=*last) {
                let (action, blame) = default_action_and_blame(xid);
                assert!(acceptable_actions.contains(&action), "{xid}: {action:?}, {blame:?}");
            }
        }
        for xid in RESTART_APP.iter().flat_map(|(first, last)| *first..=*last) {
            let acceptable_rules =
                [(XidAction::Note, XidBlame::User), (XidAction::Restart, XidBlame::Node)];
            assert!(
                acceptable_rules.contains(&default_action_and_blame(xid)),
                "{xid}: {:?}",
                default_action_and_blame(xid)
            );
        }
    }

    #[test]
    fn descriptions_match_the_meaning_of_their_xids() {
        let description = |xid| xid_rule(xid, &XidOverrides::default()).description;
        for (xid, word) in [
            (136, "training"),
            (155, "taken down"),
            (156, "retired"),
            (158, "hangs"),
            (143, "initialize"),
            (168, "memory"),
        ] {
            assert!(description(xid).contains(word), "{xid}: {}", description(xid));
        }
    }

    #[test]
    fn no_xid_is_in_two_rows_and_action_names_round_trip() {
        for xid in 0..400 {
            let rows = DEFAULT_RULES.iter().filter(|(ranges, ..)| ranges_contain(ranges, xid));
            assert!(rows.count() <= 1, "{xid}");
        }
        for action in ["note", "restart", "drain", "reset", "reboot"] {
            assert_eq!(action.parse::<XidAction>().unwrap().to_string(), action);
        }
        assert!("kill".parse::<XidAction>().is_err());
    }
}
